"""What operators can ask of the policy, over a real decider and a real journal."""

import json
import zlib
from pathlib import Path
from typing import Any

import pytest

from kvtierd.base.state_formats import ADJUSTMENTS
from kvtierd.cli.policy import why_lines
from kvtierd.cli.status_text import _decision_lines
from kvtierd.daemon.report import status_message
from kvtierd.daemon.verbs import policy as policy_verbs
from kvtierd.daemon.verbs.policy import PolicyVerbs
from kvtierd.errors import ActionError, UsageError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.restart_queue import Restart, WaitReason
from kvtierd.node.state import Node
from kvtierd.plan.adjustments import AddedHolder, Adjustments
from kvtierd.plan.unit_memory import UnitMemory
from kvtierd.policy.decider import Decider
from kvtierd.policy.journal import ActionJournal
from kvtierd.policy.proposals import DetachL3, RestartUnit
from kvtierd.policy.recording import format_snapshot_line, parse_snapshot_line
from tests.support.act_lab import GIB, proposal
from tests.support.full_snapshot import node_state
from tests.support.mentions import InOrder, raises_code
from tests.support.node_lab import (
    make_node,
    set_settings,
)
from tests.support.scenes import NOW, PRESSED, at, engine, host, policy, pool, snapshot

ONE, TEN, META = "kvtier-engine-e1", "kvtier-engine-e10", "kvtier-meta-main"
FAILING = snapshot(
    engines=(engine("e1", failed=50), engine("e10", failed=50), engine("e2")), pool=pool(PRESSED)
)


class RunningController:
    """A policy controller that has seen one snapshot."""

    def __init__(self, directory: Path) -> None:
        self.decider = Decider(policy(failed_loads="advise"))
        self.journal = ActionJournal(directory, "a")
        self.taken = [at(NOW + 15 * i, FAILING) for i in range(3)]
        self.snapshots = [zlib.compress(format_snapshot_line(one).encode()) for one in self.taken]
        self.is_acting = False
        self.undone = ["thresholds 80/70 are as the settings say again"]

    async def revert_adjustments(self) -> list[str]:
        return self.undone


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return make_node(tmp_path, ONE, TEN, META, "kvtier-pool-0")


@pytest.fixture
def controller(tmp_path: Path) -> Any:
    made = RunningController(tmp_path)
    yield made
    made.journal.close()


@pytest.fixture
def verbs(node: Node, controller: RunningController, monkeypatch: pytest.MonkeyPatch) -> PolicyVerbs:
    monkeypatch.setattr(policy_verbs, "boottime_seconds", lambda: NOW + 10)
    return PolicyVerbs(node, GatewayMembership(node, str), lambda: controller)


async def test_before_the_daemon_looks_it_says_so(node: Node) -> None:
    verbs = PolicyVerbs(node, GatewayMembership(node, str), lambda: None)
    for ask in (verbs.why("", 0), verbs.reset()):
        with raises_code(ActionError, "act.not-yet"):
            await ask
    with raises_code(ActionError, "act.not-yet"):
        await anext(verbs.snapshots())
    reply = status_message(node_state(decisions=verbs.decisions()))
    assert not reply.HasField("last_decision")
    assert json.loads((await verbs.show()).policy_json)["dry_run"] is False


async def test_why_everything_what_holds_comes_first(
    controller: RunningController, verbs: PolicyVerbs
) -> None:
    controller.decider.step(FAILING)
    reply = await verbs.why("", 0)
    states = [r.state for r in reply.rules]
    assert states == sorted(states, key=["holds", "between", "unknown", "clear", "off"].index)
    small = next(r for r in reply.rules if r.rule == "pool-small")
    assert (small.state, small.would) == ("holds", InOrder("add", "16 GiB", "b"))
    assert small.verdict == InOrder("0.0s", "5m00s")
    assert small.next_in_seconds == pytest.approx(290.0), "ten seconds have gone by since"
    clear = next(r for r in reply.rules if r.state == "clear")
    assert not clear.HasField("next_in_seconds")


async def test_why_one_engine_is_not_about_another_whose_name_begins_alike(
    node: Node, controller: RunningController, verbs: PolicyVerbs
) -> None:
    controller.decider.step(FAILING)
    for unit in (ONE, TEN):
        controller.journal.record_instant(proposal(DetachL3(unit), target=unit), "done")
        node.events.add("info", "x", f"of {unit}", unit=unit)
    reply = await verbs.why("e1", 0)
    assert (reply.unit, reply.state) == (ONE, "ready")
    assert {r.about.split()[0] for r in reply.rules} == {ONE}
    assert [a.target for a in reply.actions] == [ONE]
    assert [e.message for e in reply.events] == [f"of {ONE}"]
    with raises_code(UsageError, "unit.unknown", "e3"):
        await verbs.why("e3", 0)


async def test_why_the_metaservice_is_about_the_pool(
    controller: RunningController, verbs: PolicyVerbs
) -> None:
    controller.decider.step(FAILING)
    controller.journal.record_instant(proposal(DetachL3(ONE), target=ONE), "done")
    controller.journal.record_instant(proposal(RestartUnit(META)), "done", "it is ready again")
    reply = await verbs.why("meta", 0)
    assert [a.what for a in reply.actions] == [f"restart {META} in place"]
    rules = {r.rule for r in reply.rules}
    assert {"meta-hung", "pool-small", "thresholds", "host-short", "failed-loads-everywhere"} <= rules
    assert "failed-loads" not in rules
    assert {r.rule for r in (await verbs.why("pool-0", 0)).rules} == rules


async def test_as_many_actions_as_are_asked_for(controller: RunningController, verbs: PolicyVerbs) -> None:
    for number in range(30):
        controller.journal.record_instant(proposal(RestartUnit(META), reason=f"{number}"), "done")
    assert [a.why for a in (await verbs.why("", 3)).actions] == ["27", "28", "29"]
    assert len((await verbs.why("", 0)).actions) == 10
    entry = (await verbs.why("meta", 1)).actions[0]
    assert (entry.why, entry.state, entry.node, entry.rule) == ("29", "done", "a", "pool-small")
    begun = controller.journal.begin(proposal(RestartUnit(META)))
    entry = (await verbs.why("", 1)).actions[0]
    assert (entry.id, entry.state, entry.HasField("ended")) == (begun, "under way", False)


async def test_show_has_the_policy_what_it_changed_and_what_is_wrong(
    node: Node, controller: RunningController, verbs: PolicyVerbs
) -> None:
    node.adjusted = Adjustments(evict_high=80, evict_low=70, holders=(AddedHolder(index=0, dram_bytes=GIB),))
    reply = await verbs.show()
    assert json.loads(reply.policy_json) == node.settings.policy.model_dump(mode="json")
    shown = json.loads(reply.adjustments_json)
    assert (shown["evict_high"], shown["evict_low"]) == (80, 70)
    assert shown["holders"] == [{"index": 0, "dram_bytes": GIB}]
    assert list(reply.problems) == []
    (node.state_dir / ADJUSTMENTS.name).write_text("{")
    controller.journal.problem = "the disk is full"
    damaged, full = (await verbs.show()).problems
    assert "cannot be used" in damaged
    assert full == "the disk is full"


async def test_reset_waits_for_what_is_being_carried_out(
    controller: RunningController, verbs: PolicyVerbs
) -> None:
    controller.is_acting = True
    with raises_code(ActionError, "act.busy"):
        await verbs.reset()
    controller.is_acting = False
    reply = await verbs.reset()
    assert list(reply.undone) == controller.undone
    assert reply.policy_json


async def test_snapshots_are_lines_that_can_be_read_again(
    controller: RunningController, verbs: PolicyVerbs
) -> None:
    lines = [snapshot.line async for snapshot in verbs.snapshots()]
    assert [parse_snapshot_line(line, 1) for line in lines] == controller.taken


async def test_status_has_the_last_decision_and_the_next(
    node: Node, controller: RunningController, verbs: PolicyVerbs
) -> None:
    reply = status_message(node_state(decisions=verbs.decisions()))
    assert not reply.HasField("last_decision"), "nothing was decided yet"
    decider = controller.decider = Decider(policy())
    decider.step(snapshot(engines=(engine("e1", failed=50), engine("e2")), pool=pool(PRESSED)))
    reply = status_message(node_state(decisions=verbs.decisions()))
    last = reply.last_decision
    assert (last.rule, last.what, last.outcome) == ("failed-loads", f"detach L3 from {ONE}", "under way")
    assert last.age_seconds == pytest.approx(10.0)
    coming = reply.next_decision
    assert (coming.rule, coming.what) == ("pool-small", InOrder("add", "16 GiB", "b"))
    assert coming.in_seconds == pytest.approx(290.0)
    decider.record_outcome(2, ok=False, text="it was busy", now_seconds=NOW)
    reply = status_message(node_state(decisions=verbs.decisions()))
    assert reply.last_decision.outcome == "failed: it was busy"
    assert not reply.dry_run
    set_settings(node, policy={"dry_run": True})
    reply = status_message(node_state(decisions=verbs.decisions()))
    assert reply.dry_run


async def test_why_has_all_ways_out_of_a_halt(node: Node, controller: Any) -> None:
    verbs = PolicyVerbs(node, GatewayMembership(node, str), lambda: controller)
    node.restarts.enqueue(Restart(ONE, "settings", "changed")).mark_waiting(
        WaitReason.HALT, "it has failed on b"
    )
    for unit in ("", "e1"):
        ways_out = " ".join((await verbs.why(unit, 1)).ways_out)
        assert ways_out == InOrder("kvtierctl rollback", "kvtierctl apply", "--ignore-halt engine-e1")
    assert not (await verbs.why("e10", 1)).ways_out


async def test_advice_stands_in_no_sentence_for_actions(
    controller: RunningController, verbs: PolicyVerbs
) -> None:
    short = host(available_bytes=GIB, units=(UnitMemory(ONE, 40 * GIB, 7 * GIB),))
    controller.decider = Decider(policy(short_hold=0.0))
    for seconds in (0, 5):
        controller.decider.step(at(NOW + seconds, snapshot(host=short)))
    advice = "engine-e1 may leak memory: kvtierctl restart engine-e1 on a frees it"

    for unit in ("", ONE):
        lines = why_lines(await verbs.why(unit, 0), all_rules=False)
        assert f"    advice: {advice}" in lines
        assert "would" not in "\n".join(lines)
    assert "host-short" not in {rule.rule for rule in (await verbs.why(TEN, 0)).rules}

    status = status_message(node_state(decisions=verbs.decisions()))
    assert not status.HasField("next_decision")
    assert _decision_lines(status, in_full=True) == [f"last advice 10s ago, by the rule host-short: {advice}"]
