"""Drains and stops units in order. The operator's verbs, the restart queue and the daemon's own end all use this."""

import asyncio
from collections.abc import Awaitable, Callable

import structlog

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import wait_until
from kvtierd.emulator.memory import cleanup as cleanup_emulation
from kvtierd.engines.client import call_engine
from kvtierd.engines.drain import DrainExtension, DrainResult, drain
from kvtierd.engines.flush import flush_caches
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.engines.part_runs import OperatorOrder
from kvtierd.engines.scraper import EngineScraper
from kvtierd.errors import UnitError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.applying.restarts import STOP_ORDER
from kvtierd.node.planning.inputs import emulation_root
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.pool.link import PoolLink
from kvtierd.units.unit_state import UnitState

log = structlog.get_logger(__name__)

POLL_SECONDS = 0.05
FLUSH_SECONDS = 30.0


class UnitOperations:
    """Starts, restarts, drains, flushes and stops units.

    A stop is only requested here. The daemon's loop carries it out, so the loop must be running.
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        gateway: GatewayMembership,
        scraper: EngineScraper,
        multi_host: MultiHostEngines,
        update_filter: Callable[[], Awaitable[None]],
    ) -> None:
        self._update_filter = update_filter
        self._node = node
        self._pool = pool
        self._gateway = gateway
        self._scraper = scraper
        self._multi_host = multi_host

    def start(self, unit_id: str) -> None:
        """Requests the start of a unit, with its parts on other nodes."""
        self._node.supervisor.request_start(unit_id)
        self._multi_host.record_order(unit_id, OperatorOrder.START)

    def restart(self, unit_id: str, *, now: bool, ignore_halt: bool) -> Restart:
        """Queues and returns an operator's restart, and cancels an unfinished stop of the unit.

        Parts on other nodes that are stopped or have failed start too.
        """
        log.debug("restart.requested", unit=unit_id, requester="operator", now=now, ignore_halt=ignore_halt)
        # If the stop ended while the request waits, the request would be dropped although it came later.
        self._node.supervisor.cancel_unfinished_stop(unit_id)
        self._multi_host.record_order(unit_id, OperatorOrder.START)
        restart = Restart(
            unit_id, "operator", "kvtierctl restart", drain=False, urgent=now, ignores_halt=ignore_halt
        )
        if ignore_halt:  # the halted change of a renamed engine comes with its new name
            restart.successor = self._node.successors.get(unit_id, "")
        return self._node.queue_restart(restart)

    async def drain(
        self, unit_id: str, deadline_seconds: float, extension: DrainExtension | None = None
    ) -> DrainResult:
        """Waits until an engine has no requests, or until the deadline.

        Call it inside ``GatewayMembership.withdraw_temporarily``. ``extension`` counts only behind a gateway.

        Raises:
            UnitError: it is not an engine of the plan.
        """
        spec = self._node.plan.unit(unit_id) if self._node.plan else None
        if spec is None or spec.kind != "engine":
            raise UnitError(
                f"{unit_id} is not an engine: only engines have requests to drain", code="unit.not-engine"
            )
        if self._gateway.is_listed(unit_id):
            return await self._gateway.drain(unit_id, deadline_seconds, extension)
        return await drain(lambda: self._scraper.observe_now(unit_id), deadline_seconds=deadline_seconds)

    async def flush(self, unit_id: str) -> None:
        """Empties the L1 and L2 of a drained engine.

        Raises ``UnitError`` unless both are surely empty, and so always for an engine with several hosts or servers,
        or without HTTP.
        """
        planned = self._node.plan.unit(unit_id) if self._node.plan else None
        spec = self._node.supervisor.running_spec(planned) if planned else None
        if spec is None or spec.talk is None:
            raise UnitError(f"{unit_id} serves no HTTP", code="engine.no-http")
        if self._node.spanned_nodes(spec):
            # The other nodes would wait for ever for their parts to be emptied.
            why = "nothing shows that its parts on other hosts are empty"
            raise UnitError("it cannot be flushed", why=why, code="engine.not-flushed")
        # The record of a long-running engine may lack the servers of its ranks, which the plan shows.
        talk = planned.talk if planned and planned.talk and planned.talk.rank_urls else spec.talk
        async with self._node.supervisor.hold_probes(unit_id):
            await flush_caches(
                talk,
                lambda call: call_engine(spec, call, timeout_seconds=FLUSH_SECONDS),
                lambda: self._scraper.observe_now(unit_id),
            )

    async def stop(self, unit_id: str, *, persist: bool = True) -> None:
        """Drops the unit's restarts and requests its stop. A MetaService is quiesced first.

        With ``persist``, the next daemon leaves it stopped, and its parts on other nodes stop too.
        """
        # Before the wait, so that a queued or running restart does not start the unit again.
        self._node.restarts.drop(unit_id, "it was stopped")
        await self._pool.quiesce(unit_id)
        self._node.supervisor.request_stop(unit_id, persist=persist)
        if persist:
            self._multi_host.record_order(unit_id, OperatorOrder.STOP)

    async def stop_all(self, wait_seconds: float, *, persist: bool = True) -> None:
        """Stops every unit: engines first, the endpoint last, each kind within the time that is left.

        Running out of time is no error. In emulation, the emulator's files are removed once no process is left.
        """
        node = self._node
        deadline = monotonic_seconds() + wait_seconds
        for kind in STOP_ORDER:
            await self._stop_together(
                [v.id for v in node.supervisor.views() if v.kind == kind], deadline, persist
            )
        await self._update_filter()  # the table goes with the last unit
        if node.plan is not None and node.plan.emulated and not any(v.pid for v in node.supervisor.views()):
            await asyncio.to_thread(cleanup_emulation, emulation_root(node.settings))

    async def _stop_together(self, ids: list[str], deadline: float, persist: bool) -> None:
        """Requests the stop of these units, and waits until all have stopped or the deadline has passed."""
        for unit_id in ids:
            await self.stop(unit_id, persist=persist)

        def are_all_stopped() -> bool:
            return all(v.state is UnitState.STOPPED for v in self._node.supervisor.views() if v.id in ids)

        await wait_until(are_all_stopped, deadline - monotonic_seconds(), POLL_SECONDS)
