"""Assembles the control service, and implements its verbs for the node and its units.

Verbs that start or stop units only record the desired state; the daemon's loop acts on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Awaitable, Callable

from kvtierd import __version__
from kvtierd.control.handlers import handlers_of, shielded, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.emulator.launch import cleanup as cleanup_emulation
from kvtierd.endpoint.control import EndpointControl
from kvtierd.engines.drain import Drained, drain
from kvtierd.engines.l3_switch import OPERATOR
from kvtierd.node.restart_queue import Restart
from kvtierd.errors import KvtierError, PlanError, UnitError
from kvtierd.node.apply import STOP_ORDER
from kvtierd.daemon.report import status_message, unit_message
from kvtierd.node.state import Node
from kvtierd.daemon.verbs.cluster import ClusterVerbs
from kvtierd.engines.l3 import L3Verbs
from kvtierd.daemon.verbs.logs import LogVerbs
from kvtierd.daemon.verbs.policy import PolicyVerbs
from kvtierd.engines.benefit.report import benefit_reports
from kvtierd.plan.engine import API_VERSION, EngineObservation
from kvtierd.plan.pool_wait import WITHOUT_POOL
from kvtierd.node.assembly import emulation_root
from kvtierd.units.views import UnitView

POLL_SECONDS = 0.05
STOP_WAIT_SECONDS = 60.0
_ACTIONS = {
    pb.ControlUnitRequest.ACTION_START: "start",
    pb.ControlUnitRequest.ACTION_STOP: "stop",
    pb.ControlUnitRequest.ACTION_RESTART: "restart",
}
Reload = Callable[[bool], Awaitable[pb.ReloadReply]]


def _is_outcome(action: str, before: UnitView | None, view: UnitView) -> bool:
    """Whether the unit reached its state after the request. An older state says nothing about the outcome."""
    if before is None or action == "stop":
        return True
    if view.state in {"failed", "stopped"}:
        return view.since_unix_seconds != before.since_unix_seconds
    return action == "start" or view.instance != before.instance


class NodeVerbs:
    """The control service of a running node. ``handlers`` has the verbs of all modules of this package."""

    def __init__(self, node: Node, reload: Reload, preview: Callable[[], Awaitable[pb.ReloadReply]]) -> None:
        self._node = node
        self._reload = reload
        self._preview = preview
        l3 = L3Verbs(node)
        self.switch_l3 = l3.switch
        self.cluster = ClusterVerbs(node)
        self.policy = PolicyVerbs(node)
        self.handlers = handlers_of(self, l3, self.cluster, self.policy, LogVerbs(node, self.cluster.events))

    @verb("Status")
    async def status(self) -> pb.StatusReply:
        """The node as last seen."""
        await self._node.supervisor.refresh_lines()
        reply = status_message(self._node.snapshot())
        self.policy.decisions(reply)
        snapshot = self._node.current_snapshot()
        reply.benefits.extend(pb.PoolBenefit(**b) for b in benefit_reports(snapshot))
        if snapshot.curve is not None:
            reply.curve.CopyFrom(pb.HitRateCurve(**snapshot.curve.report()))
        reply.pending_restarts.extend(sorted({r.unit for r in self._node.restarts.requests if r.pending}))
        if (gateway := self._node.gateway.status()) is not None:
            reply.gateway.CopyFrom(gateway)
        return reply

    @verb("GetPlan")
    def get_plan(self, *, all_fields: bool) -> pb.GetPlanReply:
        """The current plan, with secrets redacted."""
        if self._node.plan is None:
            raise PlanError("no plan is in force", hint="kvtierctl status says why", code="plan.none")
        values = self._node.plan.shown().as_json_values(for_old_clients=not all_fields)
        return pb.GetPlanReply(plan_json=json.dumps(values))

    @verb("Reload")
    @shielded
    async def reload(self, *, restart_changed: bool) -> pb.ReloadReply:
        return await self._reload(restart_changed)

    @verb("PreviewApply")
    async def preview_apply(self) -> pb.ReloadReply:
        """What a reload with restarts would do."""
        return await self._preview()

    @verb("ControlUnit")
    async def control_unit(
        self, unit: str, action: pb.ControlUnitRequest.Action, wait_seconds: float, *, force: bool
    ) -> pb.ControlUnitReply:
        if action == pb.ControlUnitRequest.ACTION_DRAIN:
            return await self._drain(unit, wait_seconds)
        if action not in _ACTIONS:
            raise KvtierError("the request names no action", code="control.bad-request")
        return pb.ControlUnitReply(
            unit=await self._control(unit, _ACTIONS[action], wait_seconds, force=force)
        )

    async def _control(self, unit: str, action: str, wait_seconds: float, *, force: bool = False) -> pb.Unit:
        """Starts, stops or restarts a unit, and waits until it has settled.

        Raises:
            UnitError: ``unit.restart-waits``: the restart's turn has not come within the time; it stays queued.
        """
        node = self._node
        unit_id = node.resolve(unit)
        before = node.view(unit_id)
        restart = None
        if action == "start":
            node.supervisor.request_start(unit_id)
            if before is not None and before.ready:
                await node.supervisor.refresh_lines()
        elif action == "stop":
            await self._stop(unit_id)
        else:
            restart = node.queue_restart(
                Restart(unit_id, "operator", "kvtierctl restart", drain=False, force=force)
            )
        deadline = time.monotonic() + wait_seconds
        # An operator may stop what somebody else has just restarted.
        wanted = {"stopped"} if action == "stop" else {"ready", "failed", "stopped"}
        if restart is not None and before is not None and before.kind == "gateway":
            wanted.add("degraded")  # a restart in place has failed
        while True:
            view = node.view(unit_id)
            if view is None:
                raise UnitError(f"{unit_id} is gone", code="unit.unknown")
            no_pool = action != "stop" and view.serving and view.reason.startswith(WITHOUT_POOL)
            settled = (view.state in wanted or no_pool) and _is_outcome(action, before, view)
            settled &= not node.gateway.is_joining(unit_id)
            held = view.port_held and action != "stop" and (restart is None or restart.state != "waiting")
            if settled or held or time.monotonic() >= deadline:
                if restart is not None and restart.state == "waiting" and restart.detail:
                    raise UnitError(
                        f"{unit_id} has not been restarted yet",
                        why=restart.detail,
                        hint=f"the restart stays queued; kvtierctl restart --force {unit_id} does it now",
                        code="unit.restart-waits",
                    )
                return unit_message(view, node.remark(view))
            await asyncio.sleep(POLL_SECONDS)

    async def _drain(self, unit: str, deadline_seconds: float) -> pb.ControlUnitReply:
        """Waits until an engine has no requests, up to the deadline, then stops it; says what was cut off."""
        node = self._node
        unit_id = node.resolve(unit)
        with node.gateway.withdrawn(unit_id):
            outcome = await self.drain_only(unit_id, deadline_seconds)
            node.events.add(
                "info" if outcome.complete else "warning", "engine.drained", outcome.describe(), unit=unit_id
            )
            stopped = await self._control(unit_id, "stop", STOP_WAIT_SECONDS)
        return pb.ControlUnitReply(unit=stopped, note=outcome.describe())

    async def drain_only(self, unit_id: str, deadline_seconds: float) -> Drained:
        """The waiting part of a drain. Call it inside ``node.gateway.withdrawn``.

        Raises:
            UnitError: it is not an engine of the plan.
        """
        node = self._node
        spec = node.plan.unit(unit_id) if node.plan else None
        if spec is None or spec.kind != "engine":
            raise UnitError(
                f"{unit_id} is not an engine: only engines have requests to drain", code="unit.not-engine"
            )
        if node.gateway.is_listed(unit_id):
            return await node.gateway.drain(unit_id, deadline_seconds)

        async def sample() -> EngineObservation | None:
            return await node.observer.observe_now(unit_id)

        return await drain(sample, deadline_seconds=deadline_seconds)

    async def quiesce(self, unit_id: str) -> None:
        """Lets the pool's clients finish before a MetaService or a pool holder stops, so that no load or save fails."""
        node, view = self._node, self._node.view(unit_id)
        if view is None or not view.pid:
            return
        if view.kind == "meta" and node.keeper is not None and await node.keeper.quiesce():
            node.clean_stop_instance = view.instance
        elif view.kind == "pool" and node.endpoint is not None:
            endpoint = EndpointControl(node.endpoint.path)  # the node's own connection must stay free
            with contextlib.suppress(KvtierError):  # it is down, or of an earlier release
                await endpoint.drain(view.pid)
            await endpoint.close()

    async def _stop(self, unit_id: str, *, persist: bool = True) -> None:
        self._node.restarts.drop(unit_id, "it was stopped")
        await self.quiesce(unit_id)
        self._node.supervisor.request_stop(unit_id, persist=persist)

    @verb("StopAll")
    async def stop_all(self, wait_seconds: float, *, persist: bool = True) -> pb.StopAllReply:
        """Stops every unit: engines first, the endpoint last, each kind within the time that is left.

        ``persist``: they stay stopped for the next daemon too.
        """
        node = self._node
        deadline = time.monotonic() + wait_seconds
        for kind in STOP_ORDER:
            ids = [v.id for v in node.supervisor.views() if v.kind == kind]
            for unit_id in ids:
                await self._stop(unit_id, persist=persist)
            while time.monotonic() < deadline and self._any_not_stopped(ids):  # noqa: ASYNC110 - views have no event
                await asyncio.sleep(POLL_SECONDS)
        views = node.supervisor.views()
        if node.plan is not None and node.plan.emulated and not any(v.pid for v in views):
            await asyncio.to_thread(cleanup_emulation, emulation_root(node.settings))
        return pb.StopAllReply(units=[unit_message(v, node.remark(v)) for v in views])

    def _any_not_stopped(self, ids: list[str]) -> bool:
        return any(v.state != "stopped" for v in self._node.supervisor.views() if v.id in ids)

    @verb("Purge")
    async def purge(self, *, by: str = OPERATOR) -> pb.PurgeReply:
        """Drops every cached block. ``by`` names the initiator in the event."""
        node = self._node
        if node.keeper is None:
            raise UnitError("no MetaService runs on this node", code="unit.missing")
        seconds = await node.keeper.purge()
        node.events.add("warning", "tier.purged", f"the pool was emptied by {by} ({seconds:.1f} s)")
        return pb.PurgeReply(seconds=seconds)

    @verb("Plugins")
    def plugins(self) -> pb.PluginsReply:
        plugins = [
            pb.Plugin(
                name=p.name, distribution=p.distribution, version=p.version, drivers=p.drivers, problem=p.problem
            )
            for p in self._node.plugins.plugins
        ]  # fmt: skip
        return pb.PluginsReply(plugins=plugins)

    @verb("Version")
    def version(self) -> pb.VersionReply:
        return pb.VersionReply(version=__version__, api_version=API_VERSION)
