"""No event makes an answer of vllm-ascend 0.13 wrong. Without the guard a crash does, and kvtierd heals that.

The tests of a class share one lab, because its start takes longer than most of them.
"""

import asyncio
import dataclasses
from typing import ClassVar

import pytest

from kvtierd.endpoint.control import EndpointControl
from tests.guide import events
from tests.guide.guide_lab import WITHOUT_GUARD, GuideLab
from tests.guide.outcomes import Outcome
from tests.guide.traffic import EVICTING_POOL, RACING_ENGINE, Traffic
from tests.support.rounds import once_and_repeated
from tests.support.waiting import wait_until

ROUNDS = 20
FEW_ROUNDS = 3
MAX_CONTROL_ROUNDS = 10
LOADS_IGNORED = "engine.loads-ignored"
# There is no guard and no endpoint, and nothing heals.
BY_HAND = WITHOUT_GUARD | {"meta": {"endpoint": "direct"}, "policy": {"dry_run": True}}

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1800)]


class Trial:
    """Makes events happen to a lab under load, and adds their outcomes to the table."""

    def __init__(self, set_up, lab, reference, record_property):
        self.set_up = set_up
        self.lab = lab
        self.reference = reference
        self.record_property = record_property

    def traffic(self):
        self.lab.wait_ready()
        return Traffic(self.lab, self.reference)

    def repeat(self, event, rounds, *, until=lambda _traffic: True):
        """Engines load from the pool before and after each round. Wider races follow until the harm has shown."""
        done = 0
        with self.traffic() as traffic:
            traffic.wait_for_hits()
            while done < rounds or (done < MAX_CONTROL_ROUNDS and not until(traffic)):
                if done >= rounds:
                    traffic.widen_race()
                event(self.lab)
                self.lab.wait_ready()
                traffic.wait_for_hits()
                done += 1
        return self.record(event.__name__, done, traffic)

    def provoke_wrong_answer(self, event):
        return self.repeat(event, 0, until=Traffic.had_wrong_answer)

    def evict(self):
        """Also the documents that are about to be evicted are asked for."""
        used_bytes = []

        def has_evicted():
            used_bytes.append(self.lab.pool().used_bytes)
            return 0 < used_bytes[-1] < 0.9 * max(used_bytes)

        with self.traffic() as traffic:
            traffic.new_share = 0.7
            traffic.reach = 120
            self.lab.wait_until(has_evicted, "the pool evicts")
            traffic.wait_for_hits()
        return self.record("eviction alone", 1, traffic)

    def record(self, event, rounds, traffic):
        later = traffic.ask_again()
        errors = [reply.error for reply in traffic.replies + later if reply.error]
        outcome = Outcome(
            event=event.replace("_", " "),
            set_up=self.set_up,
            memcache=self.lab.memcache,
            rounds=rounds,
            requests=len(traffic.replies) + len(later),
            pool_hits=traffic.pool_hits(),
            a_load_failed=traffic.had_failed_load(),
            wrong=len(traffic.wrong(traffic.replies)),
            failed=len(errors),
            wrong_later=len(traffic.wrong(later)),
        )
        self.record_property("outcome", dataclasses.astuple(outcome))
        print(outcome, *errors[:5], self.lab.cluster.told(), sep="\n")  # shown with a failure
        return outcome


@pytest.fixture(scope="class")
def lab(request):
    options = {"neighbour": True, "engine": RACING_ENGINE, **request.cls.lab_options}
    with GuideLab(EVICTING_POOL, getattr(request.cls, "settings", {}), **options) as running:
        yield running


@pytest.fixture
def trial(request, lab, reference, record_property):
    return Trial(request.cls.set_up, lab, reference, record_property)


def assert_harmless(outcome):
    assert (outcome.wrong, outcome.failed, outcome.wrong_later) == (0, 0, 0)


def assert_needs_no_healing(trial, event, rounds):
    """With the guard a load may fail: the endpoint answers it with a miss while a rank's memory is replaced."""
    reported = trial.lab.events(LOADS_IGNORED)
    outcome = trial.repeat(event, rounds)
    assert_harmless(outcome)
    assert trial.lab.events(LOADS_IGNORED) == reported
    return outcome


def assert_no_load_fails(trial, event, rounds):
    assert not assert_needs_no_healing(trial, event, rounds).a_load_failed


class TestDefaults:
    set_up = "defaults"
    lab_options: ClassVar = {}

    def test_eviction_is_harmless(self, trial):
        assert_harmless(trial.evict())

    @pytest.mark.parametrize("event", [events.purge, events.restart_of_neighbour])
    @once_and_repeated(ROUNDS)
    def test_a_planned_action_is_harmless(self, trial, event, rounds):
        assert_needs_no_healing(trial, event, rounds)

    @pytest.mark.parametrize("event", [events.stall, events.kill_of_neighbour, events.kill_of_metaservice])
    @once_and_repeated(FEW_ROUNDS)
    def test_a_failed_load_is_harmless_and_needs_no_healing(self, trial, lab, event, rounds):
        outcome = trial.repeat(event, rounds, until=Traffic.had_failed_load)
        assert outcome.a_load_failed
        assert_harmless(outcome)
        assert lab.events(LOADS_IGNORED) == []


class TestDefaultsOnMemcache13:
    """With 1.0.0, a switchover empties the pool and a resize needs a full restart."""

    set_up = "defaults"
    lab_options: ClassVar = {"memcache": "1.3.0"}

    @pytest.mark.parametrize("event", [events.resize_of_neighbour, events.switchover])
    @once_and_repeated(ROUNDS)
    def test_a_planned_action_is_harmless(self, trial, event, rounds):
        assert_needs_no_healing(trial, event, rounds)

    def test_a_restart_of_the_vllms_in_turn_is_harmless(self, trial):
        assert_needs_no_healing(trial, events.resize_of_both_vllms, 1)


class TestWithoutGuardOnMemcache13:
    set_up = "no guard"
    settings: ClassVar = WITHOUT_GUARD
    lab_options: ClassVar = {"memcache": "1.3.0"}

    @pytest.mark.parametrize("event", [events.resize_of_neighbour, events.switchover])
    @once_and_repeated(ROUNDS)
    def test_no_load_fails(self, trial, event, rounds):
        assert_no_load_fails(trial, event, rounds)

    def test_no_load_fails_while_the_vllms_restart_in_turn(self, trial):
        assert_no_load_fails(trial, events.resize_of_both_vllms, 1)


class TestWithoutGuard:
    set_up = "no guard"
    settings: ClassVar = WITHOUT_GUARD
    lab_options: ClassVar = {}

    @pytest.mark.parametrize("event", [events.purge, events.restart_of_neighbour])
    @once_and_repeated(ROUNDS)
    def test_no_load_fails(self, trial, event, rounds):
        assert_no_load_fails(trial, event, rounds)

    def test_a_crash_gives_wrong_answers_until_it_is_healed(self, trial, lab):
        healed_before = lab.events("tier.healed")
        rounds = 0
        with trial.traffic() as traffic:
            traffic.new_share = 0  # or eviction would remove the wrong blocks
            traffic.wait_for_hits()
            while not traffic.had_wrong_answer():
                assert rounds < MAX_CONTROL_ROUNDS, "no crash did harm"
                if rounds:
                    traffic.widen_race()
                events.kill_of_metaservice(lab)
                traffic.wait_for_hits()
                rounds += 1
            wait_until(lambda: lab.events(LOADS_IGNORED), 60, "kvtierd reports the failed loads")
            lab.wait_until(lambda: lab.events("tier.healed") != healed_before, "kvtierd has healed the pool")
            first_healed_reply = len(traffic.replies)
            lab.wait_ready()
            traffic.wait_for_hits(20)
        outcome = trial.record("kill of metaservice", rounds, traffic)
        assert traffic.wrong(traffic.replies[first_healed_reply:]) == []
        assert (outcome.failed, outcome.wrong_later) == (0, 0)


class TestStallWithoutGuard:
    """The endpoint answers calls with misses when the MetaService is silent, except loads that must not fail."""

    set_up = "no guard"
    settings: ClassVar = WITHOUT_GUARD
    lab_options: ClassVar = {"neighbour": False}

    @once_and_repeated(ROUNDS)
    def test_loads_wait(self, trial, rounds):
        assert_no_load_fails(trial, events.stall, rounds)

    def test_control_answers_go_wrong_if_they_do_not(self, trial, lab):
        """It comes last, since it stops the daemon."""
        trial.set_up = "loads do not wait"
        rounds = 0
        with trial.traffic() as traffic:
            lab.node.stop_daemon()  # or it would correct the endpoint, and heal
            asyncio.run(declare_that_all_recompute(lab.node))
            while rounds < MAX_CONTROL_ROUNDS and not traffic.had_wrong_answer():
                traffic.wait_for_hits()
                events.stall(lab)
                traffic.wait_for_hits()
                rounds += 1
        outcome = trial.record("stall", rounds, traffic)
        assert outcome.a_load_failed
        assert outcome.wrong


async def declare_that_all_recompute(node):
    """Tells the endpoint that every client survives a failed load, so that no load waits."""
    control = EndpointControl(node.directory / "run" / "endpoint.sock")
    try:
        status = await control.status()
        await control.set_recomputing([client["pid"] for client in status["clients"]])
    finally:
        await control.close()


@pytest.mark.search
class TestDirect:
    set_up = "by hand"
    settings: ClassVar = BY_HAND
    lab_options: ClassVar = {}

    def test_eviction_is_harmless(self, trial):
        assert_harmless(trial.evict())

    def test_a_stall_is_harmless(self, trial):
        """MemCache's client waits for a minute. This is no control: see ``TestStallWithoutGuard``."""
        assert_harmless(trial.repeat(events.stall, FEW_ROUNDS))

    @pytest.mark.parametrize("event", [events.purge, events.restart_of_neighbour])
    def test_control_answers_go_wrong(self, trial, event):
        assert trial.provoke_wrong_answer(event).wrong


@pytest.mark.search
class TestDirectOnMemcache13:
    set_up = "by hand"
    settings: ClassVar = BY_HAND | {"pool": {"max_rank_dram": "2GiB"}}
    lab_options: ClassVar = {"memcache": "1.3.0"}

    @pytest.mark.parametrize("event", [events.resize_of_neighbour, events.switchover])
    def test_control_answers_go_wrong(self, trial, event):
        assert trial.provoke_wrong_answer(event).wrong
