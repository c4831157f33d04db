"""Executes the restarts that the scheduler begins: leave the gateway, drain, quiesce, restart."""

import asyncio
import contextlib
from collections.abc import Callable, Container

import structlog

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import BackgroundTasks
from kvtierd.base.wording import join_names, state_sentence
from kvtierd.daemon.long_drains import LongDrain
from kvtierd.daemon.operations import UnitOperations
from kvtierd.errors import KvtierError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.restart_queue import DRAIN_SECONDS, Restart
from kvtierd.node.state import Node
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.policy.controller import PolicyController
from kvtierd.pool.link import PoolLink
from kvtierd.rollout.decision import others_in_group
from kvtierd.rollout.halts import ROLLBACK_ADVICE
from kvtierd.rollout.scheduler import RestartScheduler

log = structlog.get_logger(__name__)

EVENT_KINDS = {"recovery": "cluster.client-rolled", "policy": "policy.roll", "watchdog": "unit.frozen"}
# Why a unit stops. The cause itself has its event already, and kvtierctl why shows it.
STOP_REASONS = {"recovery": "restart to join the pool again", "policy": "restart by the policy"}

CHANGE_HALTED = ProblemKind("change.halted", "A change has failed on one unit, so the others do not get it.")
RESTART_BLOCKED = ProblemKind("restart.blocked", "A restart will not begin by itself.")


class _QueueLog:
    """Logs each decision on a request once."""

    def __init__(self) -> None:
        self._logged: dict[Restart, tuple[str, str]] = {}  # each request's last state and detail

    def log_changes(self, requests: list[Restart]) -> None:
        """Writes a debug line for each request that is new, or whose state or detail has changed."""
        # A request that was replaced has left the queue before its end could be logged.
        replaced = [restart for restart in self._logged if restart not in requests]
        for restart in (*replaced, *requests):
            if restart not in self._logged:
                log.debug(
                    "restart.queued", unit=restart.unit, requester=restart.requester, reason=restart.reason
                )
            if self._logged.get(restart) == (restart.state, restart.detail):
                continue
            if not restart.is_pending:
                log.debug("restart.ended", unit=restart.unit, outcome=restart.state, detail=restart.detail)
            elif restart.state == "running":
                log.debug("restart.turn", unit=restart.unit, requester=restart.requester)
            elif restart.detail:
                log.debug("restart.waits", unit=restart.unit, why=restart.detail)
        self._logged = {restart: (restart.state, restart.detail) for restart in requests}


class Restarter:
    """Carries out restarts in the background. It is the only caller of the supervisor's ``request_restart``.

    Args:
        why_hurry: See ``LongDrain``.
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        gateway: GatewayMembership,
        operations: UnitOperations,
        scheduler: RestartScheduler,
        why_hurry: Callable[[str], str | None] = lambda _: None,
    ) -> None:
        self._why_hurry = why_hurry
        self._scheduler = scheduler
        self._node = node
        self._pool = pool
        self._gateway = gateway
        self._operations = operations
        self._queue_log = _QueueLog()
        self._tasks = BackgroundTasks()
        # The endpoint must not stop while the MetaService is quiesced through it.
        self._stop_lock = asyncio.Lock()

    def problems(self) -> list[Problem]:
        return blocked_restart_problems(self._node)

    def notes(self) -> list[str]:
        """Returns a line for each waiting restart of the MetaService or the endpoint, and for each long drain."""
        return [*_waiting_restart_notes(self._node, {META_ID, ENDPOINT_ID}), *_drain_notes(self._node)]

    def change_notes(self) -> list[str]:
        return [*_waiting_restart_notes(self._node), *_drain_notes(self._node)]

    def cancel(self) -> None:
        """Cancels the restarts in progress; engines that are being drained keep running."""
        self._tasks.cancel()
        self._scheduler.cancel()

    def run_round(self, controller: PolicyController | None) -> None:
        """Runs the scheduler, starts the due restarts in the background, and charges them to the budgets.

        Adds an event for each automatic restart that begins, and for each restart that fails.

        ``controller`` holds the budgets, and is ``None`` before the first plan.
        """
        node = self._node
        # Taken before the step, so that only the requests that fail in it get an event below.
        pending = [r for r in node.restarts.requests if r.is_pending]
        # ``step`` is a generator, and must not be made a list: ``record_restart_start`` has to charge each restart
        # to the budget before the queue decides on the next.
        for restart in self._scheduler.step():
            self._queue_log.log_changes(node.restarts.requests)  # its turn is logged before its beginning
            if controller is not None:
                controller.record_restart_start(restart)
            if kind := EVENT_KINDS.get(restart.requester):
                cause = "" if restart.requester == "policy" else f": {restart.reason}"  # policy.acts has it
                what = "flush or restart" if restart.heals else "restart"
                node.events.add("warning", kind, f"its {what} begins{cause}", unit=restart.unit)
            log.debug("restart.begins", unit=restart.unit, requester=restart.requester, reason=restart.reason)
            self._tasks.start(f"restart {restart.unit}", self._withdraw_and_restart(restart))
        self._queue_log.log_changes(node.restarts.requests)
        for restart in pending:
            if restart.state == "failed":
                node.events.add("warning", "engine.restart-failed", restart.detail, unit=restart.unit)

    async def _withdraw_and_restart(self, restart: Restart) -> None:
        """Drains and restarts the unit while it is withdrawn from the gateways."""
        # However the block ends, an instance that still serves goes back into the gateways' lists.
        with self._gateway.withdraw_temporarily(restart.unit):
            await self._drain_and_restart(restart)

    async def _drain_and_restart(self, restart: Restart) -> None:
        """Drains the unit if asked to, quiesces a MetaService, and requests the restart from the supervisor.

        Ends early if a flush has healed the engine, or the scheduler defers the stop after the drain. A frozen unit is
        killed instead. A ``KvtierError`` fails the request.
        """
        node = self._node
        unit = restart.unit
        try:
            view = node.view(unit)
            started = view is not None and view.started
            if restart.drain and (started or self._gateway.is_listed(unit)):
                await self._drain(restart)
                if restart.heals:
                    await self._try_flush(restart)
                if restart.flushed:
                    return
                # The drain takes time, in which another engine of its group can fail.
                # ``confirm_stop`` then also puts the request back to waiting.
                may_stop = self._scheduler.confirm_stop(restart)
                if not may_stop:
                    log.debug("restart.held-back", unit=unit, why=restart.detail)
                    return
            if restart.requester == "watchdog":
                await self._kill_frozen_unit(restart)
                return
            self._warn_if_last(unit)
            async with self._stop_lock:
                # A start that was in progress when the turn was given may have ended by now.
                if restart.is_fulfilled_by(node.view(unit)):
                    return
                log.debug("restart.quiescing", unit=unit)
                await self._pool.quiesce(unit)
                # A stop during these waits drops the restart, which must not start the unit again.
                # So no await may come between this check and ``request_restart``.
                if restart.state == "running":
                    reason = STOP_REASONS.get(restart.requester, restart.reason)
                    if restart.requester == "recovery" and unit == META_ID:
                        reason = restart.reason  # it is no client that joins the pool
                    log.debug("restart.stopping", unit=unit, reason=reason)
                    node.supervisor.request_restart(unit, reason, automatic=restart.is_automatic)
        except KvtierError as error:
            restart.mark_ended("failed", error.message)
            node.events.add("warning", "engine.restart-failed", error.message, unit=unit)

    async def _drain(self, restart: Restart) -> None:
        """Waits for the engine's requests, and adds an event that says how that has ended."""
        node = self._node
        unit = restart.unit
        extension = LongDrain(node, self._gateway, restart, self._why_hurry).make_extension()
        log.debug("restart.draining", unit=unit, deadline_seconds=DRAIN_SECONDS)
        if extension is not None:
            extension.on_wait("it leaves the gateway")
        try:
            outcome = await self._operations.drain(unit, DRAIN_SECONDS, extension)
        finally:
            restart.mark_drained()
        if extension is not None and restart.state == "dropped":
            node.events.add(
                "info", "engine.restart-dropped", f"it is not restarted: {restart.detail}", unit=unit
            )
            return
        text = f"rolling restart: {outcome.describe()}"
        node.events.add("warning" if outcome.left else "info", "engine.drained", text, unit=unit)

    async def _kill_frozen_unit(self, restart: Restart) -> None:
        """Kills a frozen unit, which would ignore a stop. The supervisor starts it again as after a crash.

        For a pool holder, the pool is drained first. A run that has replaced the frozen run is left alone.
        """
        node = self._node
        spec = node.plan.unit(restart.unit) if node.plan is not None else None
        async with contextlib.AsyncExitStack() as drain:
            if spec is not None and spec.kind == "pool":  # others can still load from its memory
                await drain.enter_async_context(self._pool.drains.drain_while_leaving(spec, 0.0))
            # It may have been replaced during the drain.
            if restart.before is not None and restart.before.instance == node.supervisor.instance(
                restart.unit
            ):
                await node.supervisor.kill_now(restart.unit)

    async def _try_flush(self, restart: Restart) -> None:
        """Flushes the engine's caches, and ends the request as done if that works. A failure only adds an event."""
        node = self._node
        try:
            await self._operations.flush(restart.unit)
        except KvtierError as error:
            node.events.add("info", "engine.not-flushed", error.message_with_reason(), unit=restart.unit)
            return
        if restart.state == "running":  # a stop during the flush has dropped it
            restart.flushed = True
            restart.mark_ended("done", "it was flushed and needs no restart")
            node.supervisor.wake()

    def _warn_if_last(self, unit: str) -> None:
        """Adds a warning event if the unit serves, and its group has other engines of which none serves."""
        units = self._node.units()
        others = others_in_group(unit, units) if unit in units and units[unit].serving else {}
        if others and not any(u.serving for u in others.values()):
            self._node.events.add(
                "warning",
                "engine.last-of-group",
                f"restart of the last ready engine of group {units[unit].group}"
                f" ({', '.join(state_sentence(name, u.state) for name, u in others.items())}):"
                " nobody serves for the group until it is ready again",
                unit=unit,
            )


def blocked_restart_problems(node: Node) -> list[Problem]:
    """Returns a problem for each restart that will not begin by itself. Those that one failure halts share a text."""
    halted = node.restarts.halted_requests()
    problems = []
    for cause in dict.fromkeys(restart.detail for restart in halted):
        alike = [restart for restart in halted if restart.detail == cause]
        units = list(dict.fromkeys(restart.unit for restart in alike))
        message = f"{cause}, so the change is halted for {join_names(units, len(units))}"
        hint = "; ".join(filter(None, (alike[0].advice, ROLLBACK_ADVICE)))
        problems += [CHANGE_HALTED(message, hint=hint, unit=unit) for unit in units]
    for restart in node.restarts.blocked_requests():
        if restart not in halted:
            message = f"the restart of {restart.unit} waits"
            hint = f"kvtierctl why {restart.unit} has more"
            problems.append(RESTART_BLOCKED(message, cause=restart.detail, hint=hint, unit=restart.unit))
    return problems


def _waiting_restart_notes(node: Node, units: Container[str] | None = None) -> list[str]:
    """Returns a line for each waiting restart that is not among the problems, limited to ``units`` if given."""
    restarts = node.restarts
    among_problems = {restart.unit for restart in restarts.blocked_requests()}
    waiting = [r for r in restarts.requests if r.state == "waiting" and r.unit not in among_problems]
    shown = [r for r in waiting if r.detail and (units is None or r.unit in units)]
    return [f"the restart of {r.unit} waits: {r.detail}" for r in shown]


def _drain_notes(node: Node) -> list[str]:
    return [f"the restart of {r.unit} waits: {r.detail}" for r in node.restarts.draining_requests()]
