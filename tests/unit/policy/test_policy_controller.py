"""Look, decide, act: what of a decision is done, said or held back, and what outlives the daemon."""

import asyncio
import dataclasses
import json
import sqlite3
import zlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.base.state_formats import DECIDER
from kvtierd.cluster.leadership import ClusterView, LeadershipState
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.cluster.peers.server import HolderChange
from kvtierd.errors import ActionError
from kvtierd.node.restart_queue import Restart
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, AddedHolder, Adjustments
from kvtierd.policy import controller as controller_module
from kvtierd.policy.controller import PolicyController
from kvtierd.policy.interface import UnitCondition
from kvtierd.policy.journal import FILE_NAME, ActionJournal
from kvtierd.policy.limits import PendingAction
from kvtierd.policy.proposals import DetachL3, Proposal, RestartUnit
from kvtierd.policy.recording import parse_snapshot_line
from tests.support.act_lab import GIB, FakeActions, fault, proposal, use_loop_clock
from tests.support.mentions import InOrder, raises_code
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    event_messages,
    join_cluster,
    make_node,
    set_settings,
)
from tests.support.scenes import NOW, at, engine, snapshot

pytestmark = pytest.mark.usefixtures("virtual_time")

UNIT = "kvtier-pool-added-0"
FAILING = snapshot(engines=(engine("one", failed=50), engine("two")))
WELL = snapshot()


class Sight:
    """In the place of the observer: gives what the test shows."""

    def __init__(self) -> None:
        self.scene, self.now = WELL, NOW
        self.snapshot: Snapshot | None = None
        self.fault: Exception | None = None

    async def step(self) -> Snapshot:
        if self.fault is not None:
            raise self.fault
        self.snapshot = at(self.now, self.scene)
        return self.snapshot


class ControllerDriver:
    """A node whose controller gets the snapshots of the test and whose actions are recorded."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, **policy: Any) -> None:
        use_loop_clock(monkeypatch, controller_module)
        self.sight, self.actions = Sight(), FakeActions()
        monkeypatch.setattr(controller_module, "boottime_seconds", lambda: self.sight.now)
        monkeypatch.setattr(controller_module, "boot_id", lambda: "this boot")
        self.node = make_node(directory, ONE, "kvtier-engine-two")
        set_settings(self.node, policy=policy)
        monkeypatch.setattr("kvtierd.cluster.membership.boottime_seconds", lambda: self.sight.now)
        self.follow("m")
        self.controller = self.begin()

    def follow(self, master: str) -> None:
        cache = mock_of(LeaderCache, newest=ClusterView(3, master) if master else None)
        join_cluster(
            self.node,
            LeadershipState("follower", 3, master),
            leader_cache=cache,
            send_heartbeats=mock.AsyncMock(),
        )

    def begin(self) -> PolicyController:
        """Another daemon on the same directory."""
        self.controller = PolicyController(self.node, self.actions, self.sight.step)
        return self.controller

    async def see(self, scene: Snapshot, *, seconds: float = 5.0) -> None:
        """One step, and the end of what it began."""
        self.sight.scene, self.sight.now = scene, self.sight.now + seconds
        await self.controller.step()
        await asyncio.sleep(0)
        while self.controller.is_acting and not any(
            call[0] in self.actions.hangs for call in self.actions.calls
        ):
            await asyncio.sleep(0.005)

    def journal(self) -> list[tuple[str, str]]:
        return [(e.what, e.state) for e in self.controller.journal.newest_entries() if e.state != "said"]


@pytest.fixture
async def driver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):  # type: ignore[no-untyped-def]
    made = ControllerDriver(tmp_path, monkeypatch)
    yield made
    made.actions.hangs.clear()
    await made.controller.close()


ONE = "kvtier-engine-one"
DONE = ("l3", ONE, False)
DETACH = 2  # its proposal's number: that loads fail is said before


async def test_what_is_decided_is_done_written_down_and_told(driver: ControllerDriver) -> None:
    await driver.see(WELL)
    assert driver.actions.calls == []
    await driver.see(FAILING)
    assert driver.actions.calls == [DONE]
    assert driver.journal() == [(f"detach L3 from {ONE}", "done")]
    (acts,) = event_messages(driver.node, "policy.acts")
    assert acts.startswith("failed-loads: ")
    assert acts.endswith(f"; detach L3 from {ONE}")
    assert event_messages(driver.node, "policy.done") == [f"detach L3 from {ONE}: as was wanted"]
    assert {e.unit for e in driver.node.events.last() if e.kind.startswith("policy.")} == {ONE}
    last = driver.controller.decider.last
    assert last is not None
    assert (last.outcome, last.text) == ("done", "as was wanted")
    await driver.see(FAILING)
    assert driver.actions.calls == [DONE], "once"


async def test_a_failure_reaches_the_decider(driver: ControllerDriver) -> None:
    driver.actions.fails["l3"] = fault("it was busy all the time")
    await driver.see(FAILING)
    assert driver.controller.decider.limits.failures == {("failed-loads", ONE): 1}
    assert event_messages(driver.node, "policy.failed") == [InOrder("detach", ONE, "busy", "as it is here")]


async def test_a_fault_in_an_action_reaches_it_too(
    driver: ControllerDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def broken(_: Any) -> None:
        raise ZeroDivisionError("by zero")

    monkeypatch.setattr(driver.controller._executor, "execute", broken)
    await driver.see(FAILING)
    assert driver.controller.decider.limits.pending == {}
    assert event_messages(driver.node, "policy.failed")[0] == InOrder(
        "internal", "ZeroDivisionError", "by zero"
    )


@pytest.mark.slow
async def test_what_takes_longer_than_the_deadline_is_not_begun_twice(driver: ControllerDriver) -> None:
    driver.actions.hangs.add("l3")
    await driver.see(FAILING)
    for _ in range(300):  # 25 minutes
        await driver.see(FAILING)
    assert driver.actions.calls == [DONE]
    assert list(driver.controller.decider.limits.pending) == [DETACH], (
        "it is under way, whatever the clock says"
    )


async def test_the_deadline_is_the_policy_s(driver: ControllerDriver) -> None:
    assert driver.controller._executor.limit.seconds == 900.0
    set_settings(driver.node, policy={"deadline": "2m"})
    await driver.see(WELL)
    assert driver.controller._executor.limit.seconds == 120.0


async def test_a_dry_run_does_nothing_and_says_what_it_would_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = ControllerDriver(tmp_path, monkeypatch, dry_run=True)
    await driver.see(FAILING)
    assert driver.actions.calls == []
    assert event_messages(driver.node, "policy.dry-run")[0] == InOrder("would detach", ONE)
    assert driver.journal() == [(f"detach L3 from {ONE}", "dry run")]
    await driver.controller.close()


async def test_advice_is_said_and_not_done(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = ControllerDriver(tmp_path, monkeypatch, failed_loads="advise")
    await driver.see(FAILING)
    await driver.see(FAILING)
    assert driver.actions.calls == []
    said = event_messages(driver.node, "policy.advice")
    assert len(said) == 2, "that one failed, and that too many did: each once"
    assert all(text.startswith("failed-loads: ") for text in said)
    assert [e.state for e in driver.controller.journal.newest_entries()] == ["said", "said"]
    await driver.controller.close()


async def test_nothing_is_done_while_paused(driver: ControllerDriver) -> None:
    driver.node.paused = "maintenance"
    await driver.see(FAILING)
    assert driver.actions.calls == []
    assert "paused by the operator" in {e.verdict for e in driver.controller.decider.explain()}
    driver.node.paused = None
    await driver.see(FAILING)
    assert driver.actions.calls == [DONE]


@pytest.mark.slow
async def test_without_a_master_the_pool_is_left_alone(driver: ControllerDriver) -> None:
    everywhere = snapshot(engines=(engine("one", failed=50), engine("two", failed=50)))
    set_settings(
        driver.node, policy={"failed_loads_everywhere": "purge"},
        cluster={"mode": "lease", "peers": [{"name": n, "address": f"10.0.0.{i}"} for i, n in enumerate("abc", 1)]},
    )  # fmt: skip
    driver.follow("")
    await driver.see(everywhere)
    assert driver.actions.calls == []
    assert InOrder("no master") in [e.verdict for e in driver.controller.decider.explain()]
    driver.follow("m")
    await driver.see(everywhere)
    assert driver.actions.calls == [("purge",)]


async def test_another_policy_does_not_give_the_budget_anew(driver: ControllerDriver) -> None:
    await driver.see(FAILING)
    set_settings(driver.node, policy={"attach_after": "2h"})
    await driver.see(FAILING)
    decider = driver.controller.decider
    assert decider.policy.attach_after == 7200
    assert [d.rule for d in decider.limits.charged] == ["failed-loads"]
    assert decider.limits.next_id == DETACH + 1
    assert driver.actions.calls == [DONE]


# -- over a restart


async def test_the_next_daemon_knows_what_was_done(driver: ControllerDriver) -> None:
    await driver.see(FAILING)
    await driver.controller.close()
    driver.begin()
    assert event_messages(driver.node, "policy.memory") == []
    await driver.see(FAILING)
    assert driver.actions.calls == [DONE]
    assert driver.controller.decider.limits.next_id == DETACH + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "content", [b"{", b"[]", b"\xff\xfe", b'{"version": 99}', b"[" * 100_000, b" " * (5 << 20)]
)
async def test_a_memory_that_cannot_be_read_is_kept_aside_said_and_waited_out(
    driver: ControllerDriver, tmp_path: Path, content: bytes
) -> None:
    await driver.controller.close()
    (tmp_path / DECIDER.name).write_bytes(content)
    driver.begin()
    (said,) = event_messages(driver.node, "policy.memory")
    assert said == InOrder("cool-down")
    await driver.see(FAILING)
    assert driver.actions.calls == []
    (aside,) = tmp_path.glob(f"{DECIDER.name}.damaged-*")
    assert aside.read_bytes() == content
    assert InOrder("not known") in [e.verdict for e in driver.controller.decider.explain()]
    for _ in range(180):
        await driver.see(FAILING)
    assert driver.actions.calls == [DONE], "a cool-down later"


async def test_what_was_cut_off_is_told_once_and_has_failed(driver: ControllerDriver) -> None:
    driver.actions.hangs.add("l3")
    await driver.see(FAILING)
    entry = driver.controller.journal.newest_entries()[-1]
    assert entry.state == "under way"
    await driver.controller.close()
    driver.begin()
    last = driver.controller.journal.newest_entries()[-1]
    assert (last.state, last.outcome) == ("half done", "kvtierd was stopped meanwhile")
    assert driver.controller.decider.limits.pending == {}
    assert driver.controller.decider.limits.failures == {("failed-loads", ONE): 1}
    await driver.controller.close()
    # Killed, this time.
    journal = ActionJournal(driver.node.state_dir, "a")
    journal.begin(proposal(DetachL3(ONE)))
    journal.close()
    for _ in range(3):
        driver.begin()
        await driver.controller.close()
    assert event_messages(driver.node, "policy.half-done") == [InOrder("detach", ONE, "unknown")]
    driver.begin()


async def test_a_damaged_journal_is_set_aside_and_said(driver: ControllerDriver, tmp_path: Path) -> None:
    await driver.controller.close()
    (tmp_path / FILE_NAME).write_bytes(b"no database" * 1000)
    driver.begin()
    await asyncio.sleep(0)
    (said,) = event_messages(driver.node, "policy.journal")
    assert "was set aside as" in said
    await driver.see(FAILING)
    assert driver.journal() == [(f"detach L3 from {ONE}", "done")]


async def test_a_journal_that_is_damaged_later_costs_no_action(
    driver: ControllerDriver, tmp_path: Path
) -> None:
    await driver.see(WELL)
    assert driver.controller.journal._db is not None
    driver.controller.journal._db.close()
    driver.controller.journal._db = sqlite3.connect(tmp_path / "nothing", check_same_thread=False)
    await driver.see(FAILING)
    await asyncio.sleep(0.01)
    assert driver.actions.calls == [DONE]
    assert event_messages(driver.node, "policy.journal")[0] == InOrder("without", "written")


async def test_closing_does_not_wait_for_what_hangs(driver: ControllerDriver) -> None:
    driver.actions.hangs |= {"l3", "stop"}
    await driver.see(FAILING)
    await asyncio.wait_for(driver.controller.close(), 2.0)
    kept = json.loads((driver.node.state_dir / DECIDER.name).read_text())
    assert [p["id"] for _, p in kept["limits"]["flights"]] == [DETACH]
    driver.begin()


# -- the loop


async def test_a_fault_is_said_once_and_does_not_end_the_loop(
    driver: ControllerDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(controller_module, "SAVE_SECONDS", 0.0)
    set_settings(driver.node, observe={"interval": "100ms"})
    monkeypatch.setattr(tasks, "_failures", {})
    driver.sight.fault = ZeroDivisionError("by zero")

    async def rounds(count: int) -> None:
        for _ in range(count):
            driver.controller._next_step_seconds = 0.0
            driver.controller.run_round()
            await driver.controller._step_job.wait()

    await rounds(3)
    assert event_messages(driver.node, "policy.internal") == [
        InOrder("internal", "ZeroDivisionError", "by zero")
    ]
    assert [(f.name, f.count) for f in tasks.repeated_failures()] == [("evaluating the policy", 3)]
    driver.sight.fault, driver.sight.scene = None, FAILING
    await rounds(1)
    assert tasks.repeated_failures() == []
    assert driver.actions.calls or driver.controller.is_acting
    driver.sight.fault = ZeroDivisionError("by zero")
    await rounds(2)
    assert len(event_messages(driver.node, "policy.internal")) == 2, "it is news again after it was over"


async def test_one_step_at_a_time_at_the_interval(driver: ControllerDriver) -> None:
    driver.controller.run_round()
    first = driver.controller._step_job._task
    driver.controller.run_round()
    assert driver.controller._step_job._task is first
    assert first is not None
    await first
    driver.controller.run_round()
    assert driver.controller._step_job._task is first, "not before the interval is over"
    await asyncio.sleep(controller_module.STEP_SECONDS)
    driver.controller.run_round()
    assert driver.controller._step_job._task is not first


async def test_snapshots_are_kept_one_in_a_while(driver: ControllerDriver) -> None:
    for _ in range(10):
        await driver.see(WELL)
    assert [
        parse_snapshot_line(zlib.decompress(p).decode(), 1).now_seconds - NOW
        for p in driver.controller.snapshots
    ] == [5.0, 20.0, 35.0, 50.0]
    assert driver.controller.snapshots.maxlen == 240


async def test_memory_is_written_from_one_moment(driver: ControllerDriver) -> None:
    """What is remembered is made on the loop: in a thread it could change under the one who reads it."""
    import threading

    threads = []
    save = driver.controller.decider.dump_state

    def watched(boot: str) -> dict[str, Any]:
        threads.append(threading.get_ident())
        return save(boot)

    driver.controller.decider.dump_state = watched  # type: ignore[method-assign]
    await driver.see(FAILING)
    assert set(threads) == {threading.get_ident()}


# -- reset


async def test_all_is_taken_back_and_what_was_is_said_even_when_the_rest_fails(
    driver: ControllerDriver,
) -> None:
    driver.actions.kept = Adjustments(
        evict_high=80,
        evict_low=70,
        holders=(AddedHolder(index=0, dram_bytes=GIB), AddedHolder(index=1, dram_bytes=GIB)),
    )
    driver.actions.units = {
        UNIT: UnitCondition("ready", "1"),
        "kvtier-pool-added-1": UnitCondition("ready", "1"),
    }
    driver.actions.react = lambda call: (
        driver.actions.fails.update(stop=fault("it did not stop")) if call == ("stop", UNIT) else None
    )
    with pytest.raises(ActionError, match="it did not stop"):
        await driver.controller.revert_adjustments()
    assert event_messages(driver.node, "policy.reset") == [f"by an operator: {UNIT} (1 GiB) was removed"]
    driver.actions.fails.clear()
    driver.actions.react = lambda call: None
    assert await driver.controller.revert_adjustments() == [
        InOrder("kvtier-pool-added-1", "1 GiB", "removed"),
        InOrder("80/70", "settings"),
    ]
    assert driver.actions.kept == NO_ADJUSTMENTS
    assert await driver.controller.revert_adjustments() == []


# -- what a master asks for

ASKED = HolderChange("m", 3, "3-x-add-1", "pool-small", add_bytes=2 * GIB, remove_unit="")


@pytest.fixture
def asked(driver: ControllerDriver) -> Any:
    """As the peer server has it: the node knows m as the master of epoch 3."""
    return SimpleNamespace(
        take=driver.controller.change_holders, leader_cache=driver.node.membership.network.leader_cache
    )


async def test_nodes_hear_what_others_disturb_and_keep_out_of_it(
    driver: ControllerDriver, asked: Any
) -> None:
    decider = driver.controller.decider
    disturbing = Proposal(
        "engine-unregistered", "kvtier-engine-e", RestartUnit("kvtier-engine-e"), "x", group="g", id=7
    )
    decider.limits.pending[7] = PendingAction(0.0, disturbing)
    assert driver.controller.add_facts(NodeFacts("a")).busy_groups == ("g",)
    links = driver.node.membership.network.links
    now = controller_module.boottime_seconds()
    links["b"] = mock_of(PeerLink, facts=NodeFacts("b", busy_groups=("h",)), facts_at_seconds=now - 1)
    links["c"] = mock_of(
        PeerLink, facts=NodeFacts("c", busy_groups=("long ago",)), facts_at_seconds=now - 100
    )
    links["d"] = mock_of(PeerLink, facts=None, facts_at_seconds=None)
    assert driver.controller._busy_peer_groups() == {"h"}


async def test_the_master_is_obeyed_once(driver: ControllerDriver, asked: Any) -> None:
    assert await asked.take(ASKED) == (UNIT, 2 * GIB)
    assert await asked.take(ASKED) == (UNIT, 2 * GIB)
    assert len(driver.actions.kept.holders) == 1
    assert event_messages(driver.node, "policy.asked")[:2] == [
        InOrder("m", "add", "pool-small"),
        InOrder("m", UNIT, "added", "2 GiB"),
    ]
    away = dataclasses.replace(ASKED, token="3-x-remove-2", add_bytes=0, remove_unit=UNIT)
    assert await asked.take(away) == (UNIT, 2 * GIB)
    assert driver.actions.kept == NO_ADJUSTMENTS


@pytest.mark.parametrize("changes", [{"sender": "other"}, {"epoch": 2}, {"epoch": 4}])
async def test_who_is_not_the_master_is_refused(
    driver: ControllerDriver, asked: Any, changes: dict[str, Any]
) -> None:
    with raises_code(ActionError, "act.not-master"):
        await asked.take(dataclasses.replace(ASKED, **changes))
    asked.leader_cache.newest = None
    with raises_code(ActionError, "act.not-master"):
        await asked.take(ASKED)
    assert driver.actions.calls == []


async def test_a_node_that_is_held_back_refuses(driver: ControllerDriver, asked: Any) -> None:
    driver.node.paused = ""
    with raises_code(ActionError, "act.paused", "a"):
        await asked.take(ASKED)
    driver.node.paused = None
    set_settings(driver.node, policy={"dry_run": True})
    with raises_code(ActionError, "act.dry-run", "dry_run"):
        await asked.take(ASKED)
    set_settings(driver.node)
    with raises_code(ActionError, "act.no-size"):
        await asked.take(dataclasses.replace(ASKED, add_bytes=0))
    assert driver.actions.calls == []


async def test_restarts_by_recovery_and_rules_have_one_budget(driver: ControllerDriver) -> None:
    def over_budget(unit):
        return driver.controller.why_over_budget(Restart(unit, "recovery", "x"))

    for number in range(driver.node.settings.policy.disruptive_per_hour):
        assert not over_budget("kvtier-engine-e")
        driver.controller.record_restart_start(Restart("kvtier-engine-e", "operator", "x"))
        driver.controller.record_restart_start(
            Restart(f"kvtier-engine-{number}", "recovery", "x", budgeted=True)
        )
    assert over_budget("kvtier-engine-e")
    assert driver.controller.decider.limits.why_over_budget(proposal(RestartUnit("kvtier-engine-e")), NOW)
    assert not driver.controller.why_over_budget(Restart("kvtier-endpoint-main", "watchdog", "it is frozen"))
