"""The verbs for the node, its pool and its units.

Verbs that start or stop units only record the desired state; the daemon's loop acts on it.
"""

import asyncio
import enum
import json
from collections.abc import Awaitable, Callable, Sequence

from kvtierd import __version__
from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.deadline import Deadline, WaitLimit
from kvtierd.control.handlers import shielded, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.operations import UnitOperations
from kvtierd.daemon.report import status_message, unit_message
from kvtierd.daemon.sole_models import find_sole_models
from kvtierd.daemon.status import StatusCollector
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.pool_wait import PROBLEM_SOURCE as WITHOUT_POOL
from kvtierd.engines.verify.engine_under_test import describe_unit
from kvtierd.engines.verify.watch import HitProofWatch
from kvtierd.errors import KvtierError, PlanError, UnitError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.applying.restarts import STOP_ORDER
from kvtierd.node.history.entries import Origin, Source
from kvtierd.node.preview.drain_cost import shorten_drains_for_rollback
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.node.stores.detached_engines import OPERATOR
from kvtierd.plan.engine import API_VERSION
from kvtierd.plan.memcache.limits import why_meta_restart_empties
from kvtierd.plan.model import PROXY_KINDS
from kvtierd.plan.units import META_ID
from kvtierd.pool.link import PoolLink
from kvtierd.rollout.halts import ROLLBACK_ADVICE
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView, placeholder_spec

POLL_SECONDS = 0.05
STOP_WAIT_SECONDS = 60.0
BLOCKED_SECONDS = 20.0  # for the checks before a start to see that an operator has just removed the cause


class _UnitAction(enum.StrEnum):
    START = "start"
    STOP = "stop"
    RESTART = "restart"


_ACTIONS = {
    pb.ControlUnitRequest.ACTION_START: _UnitAction.START,
    pb.ControlUnitRequest.ACTION_STOP: _UnitAction.STOP,
    pb.ControlUnitRequest.ACTION_RESTART: _UnitAction.RESTART,
}
Reload = Callable[[bool, Origin | None], Awaitable[pb.ReloadReply]]


def _is_outcome(action: _UnitAction, before: UnitView | None, view: UnitView) -> bool:
    """Returns whether the unit's state counts as the request's outcome; always True for a stop.

    A failed or stopped state counts only if reached after the request. Any other state counts for a start, and for a
    restart only with a new run.
    """
    if before is None or action == _UnitAction.STOP:
        return True
    if view.state in {UnitState.FAILED, UnitState.STOPPED}:
        return view.since_unix_seconds != before.since_unix_seconds
    return action == _UnitAction.START or view.instance != before.instance


def _still_queued_error(restart: Restart, *, is_halted: bool) -> UnitError:
    """Describes a restart that still waits when its caller gives up."""
    if is_halted:
        advice = "; ".join(filter(None, (restart.advice, ROLLBACK_ADVICE)))
    else:
        # A new request replaces the queued one, so it needs the same flag. A later one would restart the unit again.
        command = "kvtierctl restart --ignore-halt" if restart.ignores_halt else "kvtierctl restart"
        advice = (
            f"until it begins, {command} --wait {restart.unit} waits for it,"
            f" and {command} --now {restart.unit} does it now"
        )
    return UnitError(
        f"{restart.unit} has not been restarted yet",
        why=restart.detail,
        hint=f"the restart stays queued; {advice}",
        code="unit.restart-waits",
    )


def _not_restarted_error(restart: Restart) -> UnitError:
    """Describes a restart that has not stopped the old process."""
    if restart.is_pending:
        return UnitError(
            f"{restart.unit} has not been restarted yet",
            why=restart.detail or "its old process still runs, so that the work under way can finish",
            hint=f"the restart goes on; kvtierctl why {restart.unit} shows how far it is",
            code="unit.not-restarted",
        )
    return UnitError(
        f"{restart.unit} was not restarted",
        why=restart.detail,
        hint=f"see kvtierctl why {restart.unit}",
        code="unit.not-restarted",
    )


class NodeVerbs:
    """Translates requests into calls of the daemon's components, and their results into replies."""

    def __init__(
        self,
        node: Node,
        *,
        status: StatusCollector,
        pool: PoolLink,
        gateway: GatewayMembership,
        operations: UnitOperations,
        l3: L3Control,
        hit_proofs: HitProofWatch,
        reload: Reload,
        preview: Callable[[], Awaitable[pb.ReloadReply]],
    ) -> None:
        self._node = node
        self._status = status
        self._pool = pool
        self._gateway = gateway
        self._operations = operations
        self._l3 = l3
        self._hit_proofs = hit_proofs
        self._reload = reload
        self._preview = preview

    @verb("Status")
    async def status(self) -> pb.StatusReply:
        """Refreshes the units' last lines and the checks of edited files, and returns the node's status."""
        await asyncio.gather(
            self._node.supervisor.refresh_lines(),
            self._status.settings_watch.refresh(),
            self._status.edited_options.refresh(),
            self._status.gateway_keys.refresh(),
        )
        return status_message(self._status.read())

    @verb("GetPlan")
    def get_plan(self) -> pb.GetPlanReply:
        """Returns the plan in force as JSON, with secrets redacted. Raises ``PlanError`` if there is none."""
        if self._node.plan is None:
            raise PlanError("no plan is in force", hint="kvtierctl status says why", code="plan.none")
        values = self._node.plan.shown().model_dump(mode="json")
        return pb.GetPlanReply(plan_json=json.dumps(values))

    @verb("Reload")
    @shielded
    async def reload(
        self, *, restart_changed: bool, retired_names: Sequence[str] = (), is_rollback: bool = False
    ) -> pb.ReloadReply:
        """Marks these model names as retired, and reloads the settings; optionally restarts the changed units."""
        # Before the reload, so that the gateways know before the engine leaves.
        self._status.traffic.retire(retired_names)
        reply = await self._reload(restart_changed, Origin(Source.ROLLBACK) if is_rollback else None)
        if is_rollback:
            self._node.restarts.mark_rollback()
            shorten_drains_for_rollback(reply)
        return reply

    @verb("PreviewApply")
    async def preview_apply(self) -> pb.ReloadReply:
        """Returns what a reload with restarts would do."""
        return await self._preview()

    @verb("ControlUnit")
    async def control_unit(
        self,
        unit: str,
        action: pb.ControlUnitRequest.Action,
        wait_seconds: float,
        *,
        force: bool,
        now: bool = False,
        ignore_halt: bool = False,
        follows_starts: bool = False,
    ) -> pb.ControlUnitReply:
        """Starts, stops, restarts or drains a unit, waits for the outcome, and returns the unit with any notes.

        A drain also stops the engine. ``force`` implies ``now`` and ``ignore_halt``. With ``follows_starts``, the wait
        is extended while the node awaits a unit's start.

        Raises ``KvtierError`` if the request names no action, and ``UnitError`` as ``_act_and_wait`` does.
        """
        if action == pb.ControlUnitRequest.ACTION_DRAIN:
            return await self._drain_and_stop(unit, wait_seconds)
        if action not in _ACTIONS:
            raise KvtierError("the request names no action", code="control.bad-request")
        limit = WaitLimit(wait_seconds, follows_starts)
        is_stop = action == pb.ControlUnitRequest.ACTION_STOP
        sole_models = self._find_sole_models(self._node.resolve_unit_id(unit)) if is_stop else []
        answer = await self._act_and_wait(
            unit, _ACTIONS[action], limit, now=now or force, ignore_halt=ignore_halt or force
        )
        if is_stop:
            return pb.ControlUnitReply(unit=answer, sole_models=sole_models)
        await self._status.settings_watch.refresh()  # an operator may believe that a start reads them
        restarts_meta = action == pb.ControlUnitRequest.ACTION_RESTART and answer.id == META_ID
        loss_note = self._lost_blocks_note() if restarts_meta else ""
        note = "; ".join(filter(None, (self._status.settings_watch.note, loss_note)))
        return pb.ControlUnitReply(unit=answer, note=note, loss_note=loss_note)

    def _find_sole_models(self, unit_id: str | None = None) -> list[str]:
        """Call it before the stop, while the engines still serve."""
        membership = self._node.membership
        return find_sole_models(membership, membership.name, unit_id)

    def _lost_blocks_note(self) -> str:
        """Returns a note if a restart of the MetaService empties the pool, else ""."""
        node = self._node
        if node.plan is None or self._is_standby(META_ID):
            return ""
        why = why_meta_restart_empties(node.plan.memcache_version, is_purged=self._pool.endpoint is None)
        return f"the pool's cached blocks are lost: {why}" if why else ""

    async def _act_and_wait(
        self,
        unit: str,
        action: _UnitAction,
        limit: WaitLimit,
        *,
        now: bool = False,
        ignore_halt: bool = False,
    ) -> pb.Unit:
        """Starts, stops or restarts a unit, waits until it has settled, and returns the unit, even a failed one.

        With ``ignore_halt``, the restart of a renamed engine returns the successor.

        The wait also ends at the time limit, if only an operator can help, or if only the master runs the unit.

        Raises:
            UnitError: ``unit.restart-waits``: the restart's turn has not come within the time; it stays queued.
                ``unit.not-restarted``: the process that is ready is still the old one, or was refused its change.
                ``unit.unknown``: it is gone.
        """
        node = self._node
        unit_id = node.resolve_unit_id(unit)
        # Taken before the request, so that ``_is_outcome`` can tell its result from the earlier state.
        before = node.view(unit_id)
        restart = None
        # A follower's MetaService has no process to replace, and a request for that would stay under way.
        if action == _UnitAction.START or (action == _UnitAction.RESTART and self._is_standby(unit_id)):
            self._operations.start(unit_id)
            if before is not None and before.ready:
                await node.supervisor.refresh_lines()
        elif action == _UnitAction.STOP:
            await self._operations.stop(unit_id)
        else:
            restart = self._operations.restart(unit_id, now=now, ignore_halt=ignore_halt)
        asked_seconds = monotonic_seconds()
        deadline = Deadline(limit, asked_seconds)
        if restart is not None and restart.successor:
            successor = restart.successor
            while node.view(successor) is None and not deadline.has_passed(monotonic_seconds()):
                await self._wait_one_poll(deadline)
            if node.view(successor) is not None:
                rest = limit._replace(seconds=deadline.ends_at_seconds - monotonic_seconds())
                return await self._act_and_wait(successor, _UnitAction.START, rest)
        while True:
            view = node.view(unit_id)
            if view is None:
                raise UnitError(f"{unit_id} is gone", code="unit.unknown")
            is_queued = restart is not None and restart.state == "waiting"
            # A crash may bring a new process that lacks the change for which this restart waits.
            settled = self._has_settled(action, before, view) and not is_queued
            is_halted = restart in node.restarts.halted_requests()
            # Waiting does not help a unit whose port is taken or that only the master runs, so both end the wait.
            port_is_taken = view.port_held and action != _UnitAction.STOP and not is_queued
            is_on_standby = view.state is UnitState.STOPPED and self._is_standby(unit_id)
            standby = action == _UnitAction.START and is_on_standby
            cannot_restart = action == _UnitAction.RESTART and is_on_standby
            had_time = monotonic_seconds() - asked_seconds >= BLOCKED_SECONDS
            stays_blocked = had_time and action != _UnitAction.STOP and self._status.is_blocked(view)
            is_old_process = view.state is UnitState.READY and not _is_outcome(action, before, view)
            was_given_up = restart is not None and restart.state == "failed" and is_old_process
            only_master_runs_unit = standby or cannot_restart
            is_kept_stopped = view.state is UnitState.STOPPED and node.is_stopped_by_proof(unit_id)
            needs_operator = port_is_taken or stays_blocked or is_halted or is_kept_stopped
            waits_in_vain = only_master_runs_unit or needs_operator or was_given_up
            if settled or waits_in_vain or deadline.has_passed(monotonic_seconds()):
                if restart is not None and is_queued and restart.detail:
                    raise _still_queued_error(restart, is_halted=is_halted)
                # An engine stays ready while it is drained, and every caller would take that for success.
                if restart is not None and is_old_process and limit.seconds > 0:
                    raise _not_restarted_error(restart)
                if restart is not None and restart.is_change_refused and view.ready:
                    message = f"{unit_id} runs without its change"
                    raise UnitError(message, why=restart.detail, code="unit.not-restarted")
                answer = unit_message(view, node.missing_l3_note(view))
                answer.standby = standby
                answer.suspended = is_on_standby
                return answer
            await self._wait_one_poll(deadline)

    async def _wait_one_poll(self, deadline: Deadline) -> None:
        """Sleeps for ``POLL_SECONDS``, and extends the deadline if the node awaits a unit's start."""
        await asyncio.sleep(POLL_SECONDS)
        if self._node.is_awaiting_start():
            deadline.extend_for_start(monotonic_seconds())

    def _has_settled(self, action: _UnitAction, before: UnitView | None, view: UnitView) -> bool:
        """Whether the action has had its outcome, good or bad. ``before`` is the unit at the time of the request."""
        if not _is_outcome(action, before, view) or self._gateway.is_joining(view.id):
            return False
        if action == _UnitAction.STOP:
            return view.state is UnitState.STOPPED
        # Stopped counts too: while one operator waits for a start, another may stop the unit.
        if view.state in {UnitState.READY, UnitState.FAILED, UnitState.STOPPED}:
            return True
        restarts_in_place = action == _UnitAction.RESTART and view.kind in PROXY_KINDS
        if restarts_in_place and view.state is UnitState.DEGRADED:
            return True  # that is how such a restart fails
        # An engine that serves without its pool has started too, although it does not count as ready.
        return view.serving and self._node.supervisor.has_problem(view.id, WITHOUT_POOL)

    def _is_standby(self, unit_id: str) -> bool:
        """Whether the unit is not to run because another node is the master."""
        membership = self._node.membership
        return self._node.is_on_standby(unit_id) and membership.master not in {"", membership.name}

    async def _drain_and_stop(self, unit: str, deadline_seconds: float) -> pb.ControlUnitReply:
        """Waits until an engine has no requests, up to the deadline, then stops it; says what was cut off."""
        node = self._node
        unit_id = node.resolve_unit_id(unit)
        sole_models = self._find_sole_models(unit_id)
        # The stop is inside the block, or the drained engine would get new requests before it stops.
        with self._gateway.withdraw_temporarily(unit_id):
            outcome = await self._operations.drain(unit_id, deadline_seconds)
            node.events.add(
                "info" if outcome.is_complete else "warning",
                "engine.drained",
                outcome.describe(),
                unit=unit_id,
            )
            stopped = await self._act_and_wait(unit_id, _UnitAction.STOP, WaitLimit(STOP_WAIT_SECONDS))
        return pb.ControlUnitReply(unit=stopped, note=outcome.describe(), sole_models=sole_models)

    @verb("StopAll")
    async def stop_all(self, wait_seconds: float) -> pb.StopAllReply:
        """Stops all units in order, waits up to ``wait_seconds``, and returns their states."""
        sole_models = self._find_sole_models()
        await self._operations.stop_all(wait_seconds)
        # ``STOP_ORDER`` lists every ``UnitKind``.
        views = sorted(self._node.supervisor.views(), key=lambda view: STOP_ORDER.index(view.kind))
        units = [unit_message(view, self._node.missing_l3_note(view)) for view in views]
        return pb.StopAllReply(units=units, sole_models=sole_models)

    @verb("Purge")
    async def purge(self) -> pb.PurgeReply:
        """Removes all blocks from the pool, and returns how long that took."""
        return pb.PurgeReply(seconds=await self._pool.purge(OPERATOR))

    @verb("SwitchL3")
    @shielded
    async def switch_l3(self, unit: str, *, on: bool, wait_seconds: float) -> pb.SwitchL3Reply:
        """Attaches an engine to the pool or detaches it. Attaching also overrules a proof that keeps it from there."""
        node = self._node
        unit_id = node.resolve_unit_id(unit)
        overruled = self._hit_proofs.overrule(unit_id) if on else ""
        if overruled and not node.detached.is_detached(unit_id, node.supervisor.instance(unit_id)):
            return pb.SwitchL3Reply(unit=unit_id, on=True, note=overruled)
        return await self._l3.switch(unit, on=on, wait_seconds=wait_seconds)

    @verb("ProbeKey")
    def probe_key(self, unit: str) -> pb.ProbeKeyReply:
        """Returns the key of an engine's probes, if its guard takes any."""
        unit_id = self._node.resolve_unit_id(unit)
        field = self._hit_proofs.probe_field(unit_id)
        return pb.ProbeKeyReply(
            key=self._node.proofs.records[unit_id].probe_key if field else "",
            field=field,
            block_tokens=self._hit_proofs.block_tokens(unit_id),
        )

    @verb("FlushEngine")
    async def flush_engine(self, unit: str) -> pb.FlushEngineReply:
        """Sends an engine the requests that empty its L1 and L2, or returns why it has none."""
        node = self._node
        spec = node.supervisor.running_spec(placeholder_spec(node.resolve_unit_id(unit)))
        engine = describe_unit(spec, node.plugins.driver(spec.plugin or ""))
        return pb.FlushEngineReply(why_not=await engine.send_flush())

    @verb("Plugins")
    def plugins(self) -> pb.PluginsReply:
        plugins = [
            pb.Plugin(
                name=p.name,
                distribution=p.distribution,
                version=p.version,
                drivers=p.drivers,
                problem=p.problem,
            )
            for p in self._node.plugins.plugins
        ]
        return pb.PluginsReply(plugins=plugins)

    @verb("Version")
    def version(self) -> pb.VersionReply:
        return pb.VersionReply(version=__version__, api_version=API_VERSION)
