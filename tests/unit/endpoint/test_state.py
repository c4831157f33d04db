import asyncio
import dataclasses
import json
import random
import threading
from pathlib import Path

import pytest

from kvtierd.base.state_file import StateFile, as_stored
from kvtierd.base.state_formats import ENDPOINT
from kvtierd.endpoint.clients import ClientProcess, ProcessIdentity
from kvtierd.endpoint.relay.actions import Mode
from kvtierd.endpoint.state.machine import Admission, EndpointState
from kvtierd.endpoint.state.saver import StateSaver, is_of_this_boot, save_state
from kvtierd.endpoint.targets import Address, AnyTarget, DirectTarget, PeerTarget
from kvtierd.errors import EndpointError
from kvtierd.memcache import framing
from tests.support.waiting import PATIENCE_SECONDS

TARGET = DirectTarget(Address("127.0.0.1", 15000), Address("127.0.0.1", 16000))
ELSEWHERE = DirectTarget(Address("10.0.0.7", 15000), Address("10.0.0.7", 16000))


def make() -> EndpointState:
    state = EndpointState(TARGET)
    state.record_meta_found(100.0)
    return state


def test_a_death_means_recover_and_survivors_first() -> None:
    state = make()
    state.record_meta_gone("refused")
    assert (state.ordered_mode, state.admission, state.meta.deaths) == (
        Mode.RECOVER,
        Admission.SURVIVORS,
        1,
    )
    state.record_meta_gone("refused")
    assert state.meta.deaths == 1
    state.record_meta_found(101.0)
    assert state.ordered_mode is Mode.RECOVER  # only the daemon ends it
    state.serve()
    assert (state.ordered_mode, state.admission) == (Mode.SERVE, Admission.SURVIVORS)


def test_a_quiesced_stop_is_no_death_to_recover_from() -> None:
    state = make()
    state.quiesce(1.0)
    state.mark_quiesced(1.0)
    state.record_meta_gone("refused")
    assert (state.ordered_mode, state.quiesced, state.admission) == (Mode.QUIESCE, True, Admission.SURVIVORS)


def test_a_death_before_it_was_quiet_is_a_death() -> None:
    state = make()
    state.quiesce(1.0)
    state.record_meta_gone("refused")
    assert state.ordered_mode is Mode.RECOVER


def test_a_silent_server_is_not_a_dead_one() -> None:
    state = make()
    state.record_meta_silent("no answer")
    assert (state.ordered_mode, state.admission, state.meta.reachable) == (
        Mode.SERVE,
        Admission.ALL,
        False,
    )


def test_a_server_that_was_never_there_has_not_died() -> None:
    state = EndpointState(TARGET)
    state.record_meta_gone("refused")
    assert (state.ordered_mode, state.admission, state.meta.deaths) == (Mode.SERVE, Admission.ALL, 0)


def test_a_forgotten_quiesce_ends_itself() -> None:
    state = make()
    state.quiesce(1.0)
    state.mark_quiesced(1.0)
    assert not state.expire(60.0)
    assert state.expire(61.5)
    assert (state.ordered_mode, state.quiesced) == (Mode.SERVE, False)


def test_only_joined_clients_pass_a_closed_door() -> None:
    state = make()
    old = state.clients.get_or_create(ProcessIdentity(1, 5), "old", 0.0)
    new = state.clients.get_or_create(ProcessIdentity(1, 6), "the same pid, later", 0.0)
    state.record_join(old)
    state.record_meta_gone("refused")
    assert state.admits(old)
    assert not state.admits(new)
    state.set_admission(Admission.ALL)
    assert state.admits(new)


def test_a_new_target_is_a_stranger() -> None:
    state = make()
    state.set_target(ELSEWHERE)
    assert not state.meta.reachable
    state.record_meta_gone("refused")
    assert state.meta.deaths == 0


def test_a_client_that_has_left_is_a_newcomer_until_it_joins_again() -> None:
    state = make()
    client = state.clients.get_or_create(ProcessIdentity(7, 70), "engine", 0.0)
    state.record_join(client)
    client.left, client.joins = True, 2
    state.record_meta_gone("refused")
    assert (state.admits(client), state.clients.survivors()) == (False, [])
    restarted = make()
    restarted.restore(json.loads(json.dumps(state.as_saved_dict())), 1.0, 200.0)
    assert [(c.left, c.joins) for c in restarted.clients] == [(True, 2)]
    state.record_join(client)
    assert (state.admits(client), state.clients.survivors()) == (True, [client])


def test_a_restarted_endpoint_knows_its_survivors() -> None:
    state = make()
    client = state.clients.get_or_create(ProcessIdentity(7, 70), "engine", 0.0)
    client.has_rank = True
    state.record_join(client)
    state.set_target(ELSEWHERE)
    saved = json.loads(json.dumps(state.as_saved_dict()))
    again = EndpointState(TARGET)
    again.restore(saved, 1.0, 200.0)
    assert again.target == ELSEWHERE
    assert again.admission is Admission.SURVIVORS  # the restart broke every link
    restored = again.clients.get(ProcessIdentity(7, 70))
    assert restored is not None
    assert (restored.joined, restored.kind, restored.name) == (True, "P", "engine")
    again.record_meta_gone("refused")  # it died while nobody looked
    assert again.mode is Mode.RECOVER


def test_a_changed_configuration_beats_a_saved_target() -> None:
    state = make()
    state.set_target(ELSEWHERE)
    other = dataclasses.replace(TARGET, meta=Address("127.0.0.1", 15555))
    again = EndpointState(other)
    again.restore(state.as_saved_dict(), 1.0, 200.0)
    assert again.target == other


PEER, OTHER = PeerTarget("node-a"), PeerTarget("node-c")


def assigned(state: EndpointState, epoch: int, target: AnyTarget | None) -> bool:
    return state.set_target(target, state.epochs.assign(epoch, target))


def behind_a_hop(*, instance_id: int = 11) -> EndpointState:
    state = EndpointState(None, cluster="prod")
    assert assigned(state, 1, PEER)
    state.record_meta_found(100.0, instance_id=instance_id, connection_generation=1)
    state.serve()
    state.set_admission(Admission.ALL)
    return state


def test_a_change_of_master_counts_like_a_death() -> None:
    state = behind_a_hop()
    target_generation = state.target_generation
    assert assigned(state, 2, OTHER)
    assert (state.ordered_mode, state.admission, state.target_generation > target_generation) == (
        Mode.RECOVER,
        Admission.SURVIVORS,
        True,
    )
    assert (state.route, state.meta.reachable, state.meta.deaths) == (OTHER, False, 0)


def test_a_planned_change_of_master_needs_no_purge() -> None:
    state = make()
    state.quiesce(1.0)
    state.mark_quiesced(1.0)
    assert assigned(state, 1, PEER)
    assert (state.ordered_mode, state.quiesced) == (Mode.QUIESCE, True)


def test_the_same_master_under_a_higher_epoch_changes_nothing() -> None:
    state = behind_a_hop()
    assert not assigned(state, 2, PEER)
    assert (state.ordered_mode, state.meta.reachable, state.epochs.assigned) == (Mode.SERVE, True, 2)


def test_a_master_that_is_away_suspends() -> None:
    state = behind_a_hop()
    assert not assigned(state, 1, None)
    assert (state.route, state.mode, state.ordered_mode) == (None, Mode.RECOVER, Mode.SERVE)
    assert not assigned(state, 1, PEER)
    assert (state.route, state.mode) == (PEER, Mode.SERVE)
    state.record_meta_found(101.0, instance_id=11, connection_generation=1)
    assert state.meta.deaths == 0
    assert not assigned(state, 2, None)  # an election without a result
    assert (state.route, state.suspended) == (None, True)
    assert not assigned(state, 2, PEER)
    assert not assigned(state, 3, None)
    assert assigned(state, 3, OTHER)  # only now are the links of before of no use
    assert (state.route, state.ordered_mode) == (OTHER, Mode.RECOVER)


def test_a_higher_epoch_that_was_only_seen_ends_the_old_one() -> None:
    state = behind_a_hop()
    state.record_seen_epoch(state.epochs.with_seen_epoch(5))
    assert (state.route, state.mode, state.meta.reachable) == (None, Mode.RECOVER, False)
    assert not assigned(state, 5, PEER)  # the same master, elected again: its links are good
    assert (state.route, state.mode) == (PEER, Mode.SERVE)
    state.record_seen_epoch(state.epochs.with_seen_epoch(6))
    assert assigned(state, 6, OTHER)
    assert (state.route, state.ordered_mode) == (OTHER, Mode.RECOVER)


def test_another_life_behind_the_hop_is_a_death() -> None:
    state = behind_a_hop(instance_id=11)
    state.record_meta_silent("unreachable")
    state.record_meta_found(101.0, instance_id=11, connection_generation=2)
    assert (state.meta.deaths, state.ordered_mode, state.meta.connection_generation) == (
        0,
        Mode.SERVE,
        2,
    )
    state.record_meta_found(102.0, instance_id=12, connection_generation=3)
    assert (state.meta.deaths, state.ordered_mode, state.meta.instance_id) == (1, Mode.RECOVER, 12)


def test_a_metaservice_that_was_replaced_while_nobody_looked_has_died() -> None:
    state = EndpointState(TARGET)
    state.record_meta_found(100.0, process=ProcessIdentity(5, 50), instance_id=1, connection_generation=1)
    state.record_meta_found(101.0, process=ProcessIdentity(5, 50), instance_id=2, connection_generation=2)
    state.record_meta_found(
        102.0, process=None, instance_id=3, connection_generation=3
    )  # it could not be found out
    assert (state.meta.deaths, state.meta.instance_id, state.meta.connection_generation) == (0, 1, 1)
    state.record_meta_found(103.0, process=ProcessIdentity(6, 60), instance_id=4, connection_generation=4)
    assert (state.meta.deaths, state.meta.instance_id, state.meta.connection_generation) == (1, 4, 4)
    assert state.ordered_mode is Mode.RECOVER


def test_a_restarted_endpoint_knows_the_life_it_saw_and_begins_an_era() -> None:
    state = EndpointState(TARGET)
    state.record_meta_found(100.0, process=ProcessIdentity(5, 50), instance_id=1, connection_generation=1)
    saved = json.loads(json.dumps(state.as_saved_dict()))
    same = EndpointState(TARGET)
    same.restore(saved, 1.0, 200.0)
    same.record_meta_found(201.0, process=ProcessIdentity(5, 50), instance_id=7, connection_generation=7)
    assert (same.meta.instance_id, same.meta.connection_generation, same.meta.deaths) == (1, 7, 0)
    other = EndpointState(TARGET)
    other.restore(saved, 1.0, 200.0)
    other.record_meta_found(201.0, process=ProcessIdentity(6, 60), instance_id=7, connection_generation=7)
    assert other.meta.instance_id == 7


def test_a_restarted_endpoint_behind_a_hop() -> None:
    state = behind_a_hop()
    client = state.clients.get_or_create(ProcessIdentity(7, 70), "pool", 0.0)
    client.provider, client.connection_generations = True, {1: 4, 2: 4}
    state.record_join(client)
    state.fence(client)
    saved = json.loads(json.dumps(state.as_saved_dict()))
    again = EndpointState(None, cluster="prod")
    again.restore(saved, 1.0, 200.0)
    assert (again.target, again.epochs.assigned, again.mode) == (PEER, 1, Mode.SERVE)
    restored = again.clients.get(ProcessIdentity(7, 70))
    assert restored is not None
    assert (restored.provider, restored.fenced, restored.connection_generations) == (True, True, {1: 4, 2: 4})
    assert not again.admits(restored)
    again.record_meta_found(201.0, instance_id=12, connection_generation=9)
    assert (again.meta.deaths, again.mode) == (1, Mode.RECOVER)


def test_epochs_outlive_a_reboot_and_another_configuration() -> None:
    saved = behind_a_hop().as_saved_dict()
    rebooted = EndpointState(None, cluster="prod")
    rebooted.restore_epochs(saved)
    assert (rebooted.epochs.assigned, rebooted.epochs.master, rebooted.target) == (1, PEER, None)
    configured = EndpointState(TARGET, cluster="prod")
    configured.restore(saved, 1.0, 200.0)
    assert (configured.epochs.assigned, configured.epochs.master, configured.target) == (1, None, None)
    elsewhere = EndpointState(TARGET, cluster="test")
    elsewhere.restore_epochs(saved)
    assert (elsewhere.epochs.assigned, elsewhere.target) == (0, TARGET)


@pytest.mark.parametrize(
    "damage",
    [
        {"mode": "party"},
        {"survivors": [{"pid": 1}]},
        {"survivors": 5},
        {"target": {}},
        {"backend": {"life": "x"}},
        {"backend": {"life": 1, "process": [1]}},
    ],
)
def test_a_damaged_state_is_refused_whole(damage: dict[str, object]) -> None:
    again = EndpointState(TARGET)
    with pytest.raises((KeyError, ValueError, TypeError, IndexError, EndpointError)):
        again.restore(make().as_saved_dict() | damage, 1.0, 200.0)
    assert again.mode is Mode.SERVE
    assert len(again.clients) == 0


def test_state_file_round_trip_and_what_is_not_believed(tmp_path: Path) -> None:
    path = tmp_path / "endpoint.state"
    file = StateFile(path, ENDPOINT)
    assert file.read(as_stored) is None
    save_state(file, {"mode": "serve"})
    loaded = file.read(as_stored)
    assert loaded is not None
    assert loaded["mode"] == "serve"
    assert is_of_this_boot(loaded)
    assert [p.name for p in tmp_path.iterdir()] == ["endpoint.state"]
    path.write_text(path.read_text().replace(loaded["boot_id"], "another boot"))
    of_another_boot = file.read(as_stored)
    assert of_another_boot is not None
    assert not is_of_this_boot(of_another_boot)


def test_a_state_file_that_cannot_be_written_is_an_error_with_a_hint(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(EndpointError, match="cannot be written") as caught:
        save_state(StateFile(tmp_path / "file" / "state", ENDPOINT), {})
    assert caught.value.stable_code == "endpoint.state-file"
    assert caught.value.hint


def test_the_next_endpoint_knows_which_clients_are_layerwise(tmp_path: Path) -> None:
    state, after = make(), make()
    saver = StateSaver(tmp_path / "state.json", state)
    worker, scheduler = (
        state.clients.get_or_create(ProcessIdentity(pid, 7), "vllm", 100.0) for pid in (41, 42)
    )
    state.record_join(worker)
    state.record_join(scheduler)
    saver.save_now()
    worker.traffic.layerwise = scheduler.traffic.has_queried = True
    saver.save_now()
    StateSaver(tmp_path / "state.json", after).restore()
    assert [(c.traffic.layerwise, c.traffic.has_queried) for c in after.clients] == [
        (True, False),
        (False, True),
    ]


@pytest.mark.slow
async def test_a_slow_periodic_save_does_not_replace_the_last_one(tmp_path: Path, monkeypatch) -> None:
    """The last one has the answers that layer-wise callers wait for. Without them their calls end in an error."""
    state, after = make(), make()
    client = state.clients.get_or_create(ProcessIdentity(42, 7), "vllm", 100.0)
    state.record_join(client)
    began, go_on, ended = threading.Event(), threading.Event(), threading.Event()

    def slow_the_first_time(file, value):
        if began.is_set():
            return save_state(file, value)
        began.set()
        go_on.wait(PATIENCE_SECONDS)
        save_state(file, value)
        return ended.set()

    monkeypatch.setattr("kvtierd.endpoint.state.saver.save_state", slow_the_first_time)
    saver = StateSaver(tmp_path / "state.json", state)
    periodic = asyncio.create_task(saver.run())
    assert await asyncio.to_thread(began.wait, 10)
    client.carry_answer(answer := framing.wake_up_answer(5), 101.0)
    periodic.add_done_callback(lambda _: saver.save_now())
    periodic.cancel()
    for _ in range(5):
        await asyncio.sleep(0)
    go_on.set()
    await asyncio.gather(periodic, return_exceptions=True)
    assert ended.wait(PATIENCE_SECONDS)
    StateSaver(tmp_path / "state.json", after).restore()
    assert [c.take_carried_answers() for c in after.clients] == [answer]


@pytest.mark.parametrize(
    ("target", "is_provider", "lost_store_id", "waits"),
    [
        (PeerTarget("master"), True, 7, True),
        (PeerTarget("master"), True, 6, False),  # a new MetaService has nothing of the rank to clear
        (PeerTarget("master"), True, None, False),
        (PeerTarget("master"), False, 7, False),
        (TARGET, True, 7, False),
    ],
)
def test_only_a_followers_provider_waits_for_the_store_that_it_has_lost(
    target, is_provider, lost_store_id, waits
):
    state = EndpointState(target)
    state.record_meta_found(100.0, instance_id=7)
    client = ClientProcess(ProcessIdentity(), lost_store_id=lost_store_id)
    client.provider = is_provider
    assert state.must_rejoin_store_first(client, client) is waits


TRANSITIONS = (
    lambda state, now: state.serve(),
    lambda state, now: state.recover(),
    lambda state, now: state.quiesce(now),
    lambda state, now: state.mark_quiesced(now),
    lambda state, now: state.abort_incomplete_quiesce(),
    lambda state, now: state.set_quarantine(on=not state.quarantined),
    lambda state, now: state.begin_drain("purge", 5.0, now),
    lambda state, now: state.end_drain("purge"),
    lambda state, now: state.begin_hold(until=now + 5.0),
    lambda state, now: state.end_hold(),
    lambda state, now: state.expire(now + 100.0),
    lambda state, now: state.record_meta_gone("refused"),
    lambda state, now: state.record_meta_found(now, instance_id=int(now) + 1),
    lambda state, now: assigned(state, state.epochs.seen + 1, OTHER if state.target == PEER else PEER),
    lambda state, now: assigned(state, state.epochs.seen + 1, None),
    lambda state, now: state.record_seen_epoch(state.epochs.with_seen_epoch(state.epochs.seen + 1)),
    lambda state, now: state.restore(behind_a_hop().as_saved_dict() | {"quarantined": True}, now, now),
)


def test_after_any_transition_the_links_have_been_told_the_mode_that_the_state_calls_for():
    state = behind_a_hop()
    announced = [state.mode]
    state.on_mode_change = lambda _reason: announced.append(state.mode)
    for step, transition in enumerate(random.Random(1).choices(TRANSITIONS, k=5000)):
        transition(state, float(step))
        due, _ = state._choose_mode()
        assert announced[-1] is due, (step, TRANSITIONS.index(transition))
    assert set(announced) == set(Mode)


def test_links_to_the_former_master_are_dropped_before_the_mode_releases_their_calls():
    state = EndpointState(None, cluster="prod")
    assigned(state, 1, PEER)
    state.quiesce(0.0)
    steps = []
    state.on_new_master = lambda: steps.append("drop")
    state.on_mode_change = lambda _reason: steps.append(state.mode)
    assigned(state, 2, OTHER)
    assert steps == ["drop", Mode.RECOVER]


def test_a_stopping_endpoint_gives_misses_but_its_successor_serves():
    state = make()
    state.begin_stop()
    assert (state.mode, state.as_saved_dict()["mode"]) == (Mode.RECOVER, "serve")


@pytest.mark.parametrize(
    "end",
    [lambda state: state.expire(1000.0), EndpointState.abort_incomplete_quiesce],
    ids=["expired", "aborted"],
)
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("before", [Mode.SERVE, Mode.RECOVER])
def test_a_quiesce_that_ends_without_the_daemon_opens_no_pool_that_may_need_a_purge(before, restarts, end):
    state = make()
    if before is Mode.RECOVER:
        state.record_meta_gone("refused")
    state.quiesce(0.0)
    state.quiesce(1.0)
    if restarts:
        saved = state.as_saved_dict()
        state = make()
        state.restore(saved, 2.0, 200.0)
    end(state)
    assert state.mode is before
