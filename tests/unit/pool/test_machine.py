"""Transcripts of the tier's life: one rule, one test."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtierd.memcache.health import ExpectedPool, PoolState, ranks_with_orphaned_keys
from kvtierd.memcache.rest_replies import Capacity, ClusterStatus, MediumUsage, Rank, Segment
from kvtierd.pool import state_machine as m
from tests.support.mentions import InOrder

GIB = 1024**3
EXPECTED = ExpectedPool(capacity_bytes=GIB, providers=1, alignment_bytes=2 * 1024**2)


def pool(roles=None, total=GIB):
    roles = {0: "provider", 1: "proxy"} if roles is None else roles
    usage = MediumUsage(total_bytes=total, used_bytes=0, free_bytes=total)
    none = MediumUsage(total_bytes=0, used_bytes=0, free_bytes=0)
    return PoolState(
        capacity=Capacity(cpu=usage, npu=none),
        segments=tuple(
            Segment(
                segment_name=f"rank-{r}-dram",
                medium="dram",
                total_bytes=GIB,
                used_bytes=0,
                remaining_bytes=GIB,
            )
            for r, role in roles.items()
            if role == "provider"
        ),
        cluster=ClusterStatus(
            ranks=tuple(Rank(rank=r, role=role, state="RANK_ACTIVE") for r, role in roles.items()),
            alive=frozenset(roles),
        ),
    )


class Story:
    """Drives a machine through looks; time goes on by half a second a sample."""

    def __init__(self):
        self.machine = m.PoolStateMachine(EXPECTED)
        self.now = 100.0
        self.seen = m.PoolInputs(
            now_seconds=self.now, instance="run-1", meta_up=True, meta_problem="", pool=pool(),
            endpoint_mode="serve", endpoint_admission="all",
        )  # fmt: skip

    def sample(self, after=0.5, **changes):
        self.now += after
        self.seen = dataclasses.replace(self.seen, now_seconds=self.now, **changes)
        actions = self.machine.step(self.seen)
        if "serve" in actions:
            self.seen = dataclasses.replace(self.seen, endpoint_mode="serve")
        if "admit-all" in actions:
            self.seen = dataclasses.replace(self.seen, endpoint_admission="all")
        if "recover" in actions:
            self.seen = dataclasses.replace(self.seen, endpoint_mode="recover")
        return actions

    @property
    def state(self):
        return self.machine.view.state

    def killed_and_back(self, **changes):
        """The MetaService dies uncleanly and a new run answers, with nobody back yet."""
        self.sample()
        self.sample(instance=None, pool=None, endpoint_mode="recover", endpoint_admission="survivors")
        assert self.state == "down"
        return self.sample(instance="run-2", pool=pool({}, total=0), **changes)


def test_the_first_run_is_served_at_once():
    story = Story()
    assert story.sample() == ()
    assert story.state == "joinable"


def test_a_healthy_meta_service_without_memory_is_not_a_tier():
    story = Story()
    story.sample(pool=pool({}, total=0))
    assert story.state == "meta_up"
    assert "no DRAM" in story.machine.view.reasons[0]


def test_not_up_means_down_with_the_reason():
    story = Story()
    story.sample(meta_up=False, meta_problem="the MetaService is starting: hold-off")
    assert (story.state, story.machine.view.reasons) == (
        "down",
        (InOrder("MetaService", "starting", "hold-off"),),
    )


def test_a_ready_metaservice_that_does_not_answer_is_not_called_ready():
    story = Story()
    story.sample(pool=None, meta_problem="the MetaService is ready: ")
    assert story.machine.view.reasons == (InOrder("does not answer"),)


def test_after_an_unclean_end_the_pool_is_purged_before_anybody_reads():
    story = Story()
    assert story.killed_and_back() == ()
    assert story.state == "meta_up"
    assert story.sample(pool=pool()) == ("purge",)
    assert story.machine.view.purge_due
    assert story.state == "meta_up"
    assert story.sample() == (), "one purge at a time"
    story.machine.record_purge_end(ok=True, now_seconds=story.now)
    assert story.sample() == ("serve", "admit-all")
    assert story.state == "joinable"


def test_the_purge_waits_for_every_survivor():
    story = Story()
    story.killed_and_back()
    assert story.sample(pool=pool({0: "provider"})) == ()
    assert story.sample(pool=pool()) == ("purge",)


def test_clients_without_a_rank_are_waited_for_too():
    story = Story()
    story.killed_and_back()
    assert story.sample(pool=pool(), survivors_missing=1) == ()
    assert story.sample(survivors_missing=0) == ("purge",)


def test_survivors_that_never_come_are_given_up():
    story = Story()
    story.killed_and_back()
    assert story.sample(after=m.SURVIVORS_SECONDS - 1) == ()
    assert story.sample(after=2) == ("purge",)
    story.machine.record_purge_end(ok=True, now_seconds=story.now)
    story.sample(pool=pool({5: "provider"}))
    assert story.state == "joinable"
    assert story.machine.view.reasons[0] == InOrder("back", "0, 1")
    story.sample(pool=pool({5: "provider"}))
    assert story.machine.view.reasons == ()


def test_a_failed_purge_is_tried_again_after_a_pause_and_nothing_is_served_meanwhile():
    story = Story()
    story.killed_and_back()
    story.sample(pool=pool())
    story.machine.record_purge_end(ok=False, now_seconds=story.now)
    assert story.sample() == ()
    assert story.sample(after=m.PURGE_PAUSE_SECONDS) == ("purge",)
    assert story.seen.endpoint_mode == "recover"


def test_a_purge_of_an_earlier_run_does_not_clear_the_next_one_s():
    story = Story()
    story.killed_and_back()
    assert story.sample(pool=pool()) == ("purge",)
    story.sample(instance=None, pool=None, endpoint_mode="recover", endpoint_admission="survivors")
    story.sample(instance="run-3", pool=pool({}, total=0))
    story.machine.record_purge_end(ok=True, now_seconds=story.now)  # of run-2, too late
    assert story.sample(pool=pool()) == ("purge",)
    assert story.machine.view.purge_due


def test_a_clean_stop_that_the_endpoint_saw_die_is_not_clean():
    story = Story()
    story.sample()
    story.sample(instance=None, pool=None, endpoint_mode="recover", endpoint_admission="survivors")
    assert "purge" in story.sample(instance="run-2", pool=pool(), clean_stop=True)


def test_after_a_restart_of_the_endpoint_survivors_come_before_newcomers():
    story = Story()
    story.sample()
    assert story.sample(endpoint_admission="survivors", survivors_missing=2, pool=pool({})) == ()
    assert story.sample(survivors_missing=0, pool=pool()) == ("admit-all",)
    assert not story.machine.view.purge_due


def test_a_planned_stop_needs_no_purge():
    story = Story()
    story.sample()
    story.sample(instance=None, pool=None, endpoint_mode="quiesce", endpoint_admission="survivors")
    story.sample(instance="run-2", pool=pool({}, total=0), clean_stop=True)
    assert story.sample(pool=pool()) == ("serve", "admit-all")
    assert not story.machine.view.purge_due


def test_a_quiesce_under_way_is_not_undone():
    story = Story()
    story.sample()
    assert story.sample(endpoint_mode="quiesce") == ()


def test_the_quiesce_of_a_killed_daemon_is_ended_even_if_it_takes_effect_late():
    story = Story()
    story.sample(has_quiesced=False)
    assert story.sample(endpoint_mode="quiesce") == ("serve",)


def test_an_endpoint_that_serves_while_a_purge_is_due_is_told_to_recover():
    story = Story()
    story.sample()
    story.sample(instance=None, pool=None, endpoint_admission="survivors")
    assert "recover" in story.sample(instance="run-2", pool=pool({}, total=0))


def test_without_any_client_alive_there_is_nobody_to_wait_for():
    story = Story()
    story.killed_and_back(clients_alive=False)
    story.machine.record_purge_end(ok=True, now_seconds=story.now)
    assert story.sample() == ("serve", "admit-all")


def test_an_endpoint_that_withholds_while_the_run_is_the_same_is_opened_again():
    story = Story()
    story.sample()
    assert story.sample(endpoint_mode="recover", endpoint_admission="survivors") == ("serve", "admit-all")


def test_a_lost_role_is_cured_by_cutting_not_too_often_not_for_ever():
    story = Story()
    story.sample()
    lost = pool({0: "unknown", 1: "proxy"})
    assert story.sample(pool=lost) == ()
    assert story.state == "pool_ready"
    cuts = sum("cut" in story.sample() for _ in range(200))
    assert cuts == m.MAX_CUTS
    assert any(r == InOrder("not", "roles", "back") for r in story.machine.view.reasons)
    story.sample(pool=pool())
    assert story.state == "joinable"


def cuts_within(story, seconds, *pools):
    """How often the machine cuts while the pool goes through these states again and again, each for 3 s."""
    return sum("cut" in story.sample(pool=pools[step // 6 % len(pools)]) for step in range(int(2 * seconds)))


def test_nobody_is_cut_for_a_rank_that_never_had_a_role_until_no_join_lasts_so_long():
    story = Story()
    story.sample()
    joining = pool({0: "provider", 1: "proxy", 2: "unknown"})
    assert cuts_within(story, m.MAX_JOIN_SECONDS - 1, joining) == 0
    assert story.machine.view.reasons[-1] == InOrder("rank 2", "cut off while it joined")
    assert cuts_within(story, 200, joining) == m.MAX_CUTS


def test_the_role_that_a_joining_rank_has_erased_is_cured_when_that_rank_has_left():
    story = Story()
    story.sample()
    assert cuts_within(story, 100, pool({0: "unknown", 1: "proxy", 2: "unknown"})) == 0
    assert story.sample(pool=pool({0: "unknown", 1: "proxy"})) == ("cut",)


@pytest.mark.parametrize("evidence", ["link", "memory"])
def test_a_new_master_cures_the_lost_role_of_a_rank_that_has_joined(evidence):
    story = Story()
    lost = pool({0: "unknown"})
    if evidence == "memory":
        lost = dataclasses.replace(lost, segments=pool().segments)
    story.sample(pool=lost, many_nodes=True, joined_ranks=frozenset([0] if evidence == "link" else []))
    assert story.sample(after=m.UNKNOWN_ROLE_SECONDS) == ("cut",)


@pytest.mark.parametrize(
    ("next_roles", "lost_ranks"),
    [({1: "proxy"}, 1), ({0: "provider", 1: "unknown"}, 2)],
    ids=["absent-after-each-cut", "each-cut-costs-another-role"],
)
def test_the_cuts_for_each_rank_are_bounded_until_it_has_kept_its_role(next_roles, lost_ranks):
    story = Story()
    story.sample(joined_ranks=frozenset({0, 1}))
    lost = pool({0: "unknown", 1: "proxy"})
    assert cuts_within(story, 90, lost, pool(next_roles)) == lost_ranks * m.MAX_CUTS
    assert cuts_within(story, 2 * m.CURED_SECONDS, pool()) == 0
    assert cuts_within(story, 3, lost) == 1


def test_without_an_endpoint_nothing_can_be_cut_and_the_remedy_is_named():
    story = Story()
    story.sample(endpoint_mode=None, endpoint_admission=None)
    story.sample(pool=pool({0: "provider", 1: "unknown"}))
    assert m.LOST_ROLE_REMEDY not in story.machine.view.reasons
    assert not any(story.sample() for _ in range(200))
    assert story.machine.view.reasons[-1] == m.LOST_ROLE_REMEDY


def test_a_role_that_comes_by_itself_is_left_alone():
    story = Story()
    story.sample()
    for _ in range(20):
        assert "cut" not in story.sample(pool=pool({0: "unknown"}))
        assert "cut" not in story.sample(pool=pool())


def test_a_restarted_daemon_still_owes_the_purge():
    story = Story()
    story.killed_and_back()
    again = Story()
    again.machine.restore(story.machine.dump_state())
    assert again.sample(instance="run-2", pool=pool(), endpoint_mode="recover") == ("purge",)


def test_a_restarted_daemon_does_not_purge_a_healthy_pool():
    story = Story()
    story.sample()
    again = Story()
    again.machine.restore(story.machine.dump_state())
    assert again.sample() == ()
    assert again.state == "joinable"


def test_a_daemon_that_missed_the_death_purges():
    story = Story()
    story.sample()
    again = Story()
    again.machine.restore(story.machine.dump_state())
    assert "purge" in again.sample(instance="run-2")


@pytest.mark.parametrize("kept", [{}, {"instance": 1}, {"members": 5, "instance": None, "purge_due": 0}])
def test_a_damaged_memory_counts_as_unclean(kept):
    story = Story()
    story.machine.restore(kept)
    assert "purge" in story.sample()


LOOKS = st.fixed_dictionaries(
    {
        "after": st.sampled_from([0.5, 3.0, 20.0]),
        "instance": st.sampled_from([None, "a", "b", "c"]),
        "pool": st.sampled_from(
            [None, pool(), pool({}, total=0), pool({0: "unknown"}), pool({0: "provider"})]
        ),
        "meta_up": st.booleans(),
        "clean_stop": st.booleans(),
        "die": st.booleans(),
        "purge": st.sampled_from([None, True, False]),
    }
)


@pytest.mark.slow
@given(st.lists(LOOKS, max_size=40))
def test_whatever_happens_nothing_is_served_while_a_purge_is_due(looks):
    story = Story()
    for sample in looks:
        purge, die = sample.pop("purge"), sample.pop("die")
        if die:
            sample |= {
                "instance": None,
                "pool": None,
                "endpoint_mode": "recover",
                "endpoint_admission": "survivors",
            }
        actions = story.sample(**sample)
        assert not ({"serve", "admit-all"} & set(actions) and story.machine.view.purge_due)
        assert not (story.state in {"pool_ready", "joinable"} and story.machine.view.purge_due)
        if purge is not None:
            story.machine.record_purge_end(ok=purge, now_seconds=story.now)


def test_founding_a_cluster_purges_nothing_but_a_death_after_it_does():
    story = Story()
    recovering = {"endpoint_mode": "recover", "endpoint_admission": "survivors"}
    assert story.sample(first_start=True, **recovering) == ("serve", "admit-all")
    assert not story.machine.view.purge_due
    story.sample(instance="run-2", pool=None, **recovering)
    assert story.sample(pool=pool()) == ("purge",), "the same epoch still, but not the first MetaService"


def test_a_first_look_at_a_recovering_endpoint_purges_when_it_is_not_the_founding():
    story = Story()
    assert story.sample(endpoint_mode="recover", endpoint_admission="survivors") == ("purge",)


def test_with_many_nodes_a_lost_host_s_rank_is_not_waited_for_and_costs_nobody_a_restart():
    story = Story()
    story.sample(pool=pool({0: "provider", 1: "provider", 2: "proxy"}))
    recovering = {"endpoint_mode": "recover", "endpoint_admission": "survivors", "many_nodes": True}
    left = pool({1: "provider", 2: "proxy"})
    story.sample(instance="run-2", pool=None, survivors_missing=1, **recovering)
    assert story.sample(pool=left) == (), "those that the endpoints know of are waited for"
    assert story.sample(survivors_missing=0) == ("purge",)
    story.machine.record_purge_end(ok=True, now_seconds=story.now)
    assert story.sample() == ("serve", "admit-all")


def test_what_comes_from_another_master_without_an_endpoint_to_tell_of_it_is_purged():
    machine = m.PoolStateMachine(EXPECTED)
    inherited = m.PoolInputs(
        now_seconds=0.0, instance="run-1", meta_up=True, meta_problem="", pool=pool(), endpoint_mode=None,
        endpoint_admission=None, many_nodes=True, inherited=True, survivors_missing=1, survivors_seconds=30.0,
    )  # fmt: skip
    assert machine.step(inherited) == ()
    assert machine.view.phase == "recovering", "survivors first"
    assert machine.step(dataclasses.replace(inherited, now_seconds=29.0)) == (), (
        "longer than behind an endpoint"
    )
    assert machine.step(dataclasses.replace(inherited, now_seconds=29.0, survivors_missing=0)) == ("purge",)
    machine.record_purge_end(ok=True, now_seconds=30.0)
    machine.step(dataclasses.replace(inherited, now_seconds=30.0, survivors_missing=0))
    assert machine.view.phase == "serving"


def test_a_clean_end_of_long_ago_says_nothing_of_the_masters_since():
    machine = m.PoolStateMachine(EXPECTED)
    mine = m.PoolInputs(
        now_seconds=0.0, instance="run-1", meta_up=True, meta_problem="", pool=pool(), endpoint_mode=None,
        endpoint_admission=None,
    )  # fmt: skip
    machine.step(mine)
    again = dataclasses.replace(mine, instance="run-2", clean_stop=True, inherited=True, many_nodes=True)
    assert "purge" in machine.step(again)


@pytest.mark.parametrize(("why_purge", "decision"), [(None, "keep"), ("a reason", "purge")])
def test_a_long_replay_is_waited_for_and_shown_and_nothing_flaps(why_purge, decision):
    story = Story()
    story.killed_and_back(why_purge=why_purge)
    for step in range(1, 30):
        answer = pool({0: "unknown"}) if step % 2 else None
        assert story.sample(after=8, pool=answer, replaying=1, replayed_keys=step * 10_240) == ()
        assert story.state == "meta_up"
        assert f"{step * 10_240:,} so far" in story.machine.view.describe()

    assert story.sample(pool=pool(), replaying=0)[0] == decision


def test_a_replay_is_given_up_when_it_stands_still_or_never_ends():
    stalled = Story()
    stalled.killed_and_back(replaying=1, replayed_keys=1)
    assert stalled.sample(after=m.SURVIVORS_SECONDS, pool=pool()) == ("purge",)

    endless = Story()
    endless.killed_and_back(replaying=1)
    began = endless.now
    while not endless.sample(after=5, replayed_keys=endless.seen.replayed_keys + 1):
        assert endless.now < began + m.MAX_REPLAY_SECONDS


def test_a_pool_in_doubt_is_purged_without_a_crash():
    story = Story()
    story.sample(why_purge=None)
    assert story.sample(endpoint_mode="recover", doubt="an overlap") == ("purge",)
    assert story.machine.view.reasons == (InOrder("purged", "an overlap"),)


def test_a_doubt_outlasts_a_failed_purge_a_new_daemon_and_an_endpoint_that_has_forgotten_it():
    story = Story()
    story.sample(why_purge=None)
    assert story.sample(doubt="a late save") == ("recover", "purge")
    story.machine.record_purge_end(ok=False, now_seconds=story.now)
    assert story.sample(after=m.PURGE_PAUSE_SECONDS, doubt="") == ("purge",)

    again = Story()
    again.machine.restore(story.machine.dump_state())
    assert again.sample(why_purge=None) == ("recover", "purge")
    again.machine.record_purge_end(ok=True, now_seconds=again.now)
    assert again.sample() == ("serve",)


@pytest.mark.parametrize("closed", [{"endpoint_mode": "recover"}, {"endpoint_admission": "survivors"}])
def test_orphaned_keys_are_dropped_before_the_pool_opens(closed):
    story = Story()
    story.sample()
    first, _opens = story.sample(orphaned_ranks=(2,), **closed)
    assert first == m.PoolAction.UNMOUNT
    assert story.sample() == ()


@pytest.mark.parametrize(("sees_all_links", "orphaned"), [(True, [1, 2]), (False, [2])])
def test_keys_are_orphaned_if_their_rank_has_no_link(sees_all_links, orphaned):
    state = pool(dict.fromkeys(range(4), "provider"))
    segments = [
        s.model_copy(update={"medium": "DRAM", "used_bytes": 4096 * (s.rank != 3)}) for s in state.segments
    ]
    state = dataclasses.replace(pool({0: "provider", 1: "provider"}), segments=tuple(segments))
    assert ranks_with_orphaned_keys(state, {0}, sees_all_links=sees_all_links) == orphaned
