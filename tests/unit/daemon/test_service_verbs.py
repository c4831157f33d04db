"""What an operator's request counts as answered by."""

import asyncio
import dataclasses
import re
from unittest import mock

import pytest

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.operations import UnitOperations
from kvtierd.daemon.status import StatusCollector
from kvtierd.daemon.verbs.service import NodeVerbs, _is_outcome
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.verify.watch import HitProofWatch
from kvtierd.errors import UnitError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.restart_queue import Restart, WaitReason
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.plan.model import EngineTalk, HttpCall
from kvtierd.plugins import PluginSet
from kvtierd.pool.link import PoolLink
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView
from tests.support.mentions import raises_code
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node, unit_spec

BEFORE = UnitView(
    id="u", kind="engine", name="e", state=UnitState.FAILED, reason="", pid=None, since_unix_seconds=1.0, restarts=0,
    next_try_in_seconds=None, last_lines=(), stale=False, instance="one", last_exit=None,
)  # fmt: skip


def mock_parts():
    return {
        "pool": mock_of(PoolLink),
        "gateway": mock_of(GatewayMembership),
        "operations": mock_of(UnitOperations),
        "l3": mock_of(L3Control),
        "hit_proofs": mock_of(HitProofWatch),
        "reload": mock.Mock(),
        "preview": mock.Mock(),
    }


async def test_an_engine_is_flushed_as_it_was_started_and_not_as_it_is_planned(tmp_path, monkeypatch):
    started = unit_spec("kvtier-engine-a", plugin="refengine", talk=EngineTalk(no_flush={"L1": "no route"}))
    planned = started.model_copy(update={"talk": EngineTalk(flush={"L1": (HttpCall(path="/l1"),)})})
    node = make_node(tmp_path, planned, plugins=mock_of(PluginSet))
    monkeypatch.setattr(node.supervisor, "running_spec", lambda _: started)
    verbs = NodeVerbs(node, status=mock_of(StatusCollector), **mock_parts())
    assert (await verbs.flush_engine("a")).why_not == "no route"


def now(**changes):
    return dataclasses.replace(BEFORE, **changes)


@pytest.mark.parametrize(
    ("action", "seen", "news"),
    [
        ("start", now(), False),  # still the old failure
        ("start", now(since_unix_seconds=2.0), True),  # failed again
        ("start", now(state=UnitState.READY, instance="two"), True),
        ("restart", now(since_unix_seconds=2.0), True),  # could not even be started: no new instance
        ("restart", now(state=UnitState.READY), False),  # still the old run
        ("restart", now(state=UnitState.READY, instance="two"), True),
        ("restart", now(state=UnitState.STOPPED), False),  # it had been stopped, and is not started yet
        ("restart", now(state=UnitState.STOPPED, since_unix_seconds=2.0), True),  # somebody stopped it again
        ("stop", now(state=UnitState.STOPPED), True),
    ],
)
def test_a_state_from_before_the_request_is_not_its_outcome(action, seen, news):
    assert _is_outcome(action, BEFORE, seen) is news


@pytest.mark.parametrize(
    ("state", "detail", "wait_seconds", "words"),
    [
        ("running", "", 1e-9, "not been restarted yet"),
        ("waiting", "", 1e-9, "not been restarted yet"),
        ("failed", "no drain", 3600, "was not restarted"),
    ],
)
async def test_an_old_process_that_is_still_ready_is_no_restart(tmp_path, state, detail, wait_seconds, words):
    unit = "kvtier-engine-e"
    parts = mock_parts()
    parts["operations"].restart.return_value = Restart(unit, "operator", "", state=state, detail=detail)
    status = mock_of(StatusCollector, settings_watch=mock_of(SettingsWatch, note=""))
    verbs = NodeVerbs(make_node(tmp_path, unit), status=status, **parts)
    restart = pb.ControlUnitRequest.ACTION_RESTART
    with raises_code(UnitError, "unit.not-restarted", words):
        await verbs.control_unit(unit, restart, wait_seconds, force=False)
    without_waiting = await verbs.control_unit(unit, restart, 0, force=False)
    assert without_waiting.unit.state == "ready"


@pytest.mark.parametrize(
    ("waits_for", "ignores_halt", "advised_flags"),
    [
        (WaitReason.TURN, False, ["--wait", "--now"]),
        (WaitReason.TURN, True, ["--ignore-halt --wait", "--ignore-halt --now"]),
        (WaitReason.HALT, False, []),
    ],
)
async def test_a_queued_restart_names_wait_unless_it_is_halted(
    tmp_path, waits_for, ignores_halt, advised_flags
):
    unit = "kvtier-engine-e"
    node = make_node(tmp_path, unit)
    restart = node.restarts.enqueue(Restart(unit, "operator", "", ignores_halt=ignores_halt))
    restart.mark_waiting(waits_for, "because of another engine")
    parts = mock_parts()
    parts["operations"].restart.return_value = restart
    verbs = NodeVerbs(node, status=mock_of(StatusCollector), **parts)
    with pytest.raises(UnitError) as raised:
        await verbs.control_unit(unit, pb.ControlUnitRequest.ACTION_RESTART, 1e-9, force=False)
    assert raised.value.stable_code == "unit.restart-waits"
    assert re.findall(rf"kvtierctl restart (.+?) {unit}", raised.value.hint) == advised_flags


async def test_a_start_that_only_an_operator_can_unblock_is_not_waited_for(tmp_path, monkeypatch):
    monkeypatch.setattr("kvtierd.daemon.verbs.service.BLOCKED_SECONDS", 0)
    unit = "kvtier-pool-0"
    node = make_node(tmp_path, unit)
    node.supervisor.show(unit, "planned", pid=None, reason="too few hugepages")
    parts = mock_parts()
    is_blocked = mock.Mock(side_effect=[False, False, True])
    status = mock_of(StatusCollector, settings_watch=mock_of(SettingsWatch, note=""), is_blocked=is_blocked)
    verbs = NodeVerbs(node, status=status, **parts)
    reply = await verbs.control_unit(unit, pb.ControlUnitRequest.ACTION_START, 3600, force=False)
    assert (reply.unit.reason, is_blocked.call_count) == ("too few hugepages", 3)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(
    ("state", "follows_starts", "reported_state"),
    [("starting", True, "ready"), ("starting", False, "starting"), ("planned", True, "planned")],
)
async def test_a_wait_can_follow_a_long_start(tmp_path, monkeypatch, state, follows_starts, reported_state):
    loop = asyncio.get_running_loop()
    monkeypatch.setattr("kvtierd.daemon.verbs.service.monotonic_seconds", loop.time)
    unit = "kvtier-engine-e"
    node = make_node(tmp_path, unit)
    node.supervisor.show(unit, state)
    loop.call_later(10, node.supervisor.show, unit, "ready")
    parts = mock_parts()
    parts["gateway"].is_joining.return_value = False
    verbs = NodeVerbs(
        node, status=mock_of(StatusCollector, settings_watch=mock_of(SettingsWatch, note="")), **parts
    )
    start = pb.ControlUnitRequest.ACTION_START
    reply = await verbs.control_unit(unit, start, 1, force=False, follows_starts=follows_starts)
    assert reply.unit.state == reported_state
