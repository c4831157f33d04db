"""Samples this node's pool clients in the background, and requests a restart of those that do not reconnect in time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import RETURNED
from kvtierd.base.tasks import Job, suppressed
from kvtierd.errors import KvtierError
from kvtierd.node.restart_queue import DISCONNECTED, Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.pool.client_recovery import FENCED, MetaServiceState, PoolClient
from kvtierd.pool.clients.find import ProcessCache, find_clients
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.joining import CUT_OFF, cut_off_holders
from kvtierd.pool.link import PoolLink
from kvtierd.units.views import UnitView

SAMPLE_SECONDS = 1.0  # while a client is missing
IDLE_SAMPLE_SECONDS = 5.0  # any change of the MetaService or its ranks is sampled at once
FIND_SECONDS = 5.0


class ClientWatcher:
    """Keeps ``PoolLink.recovery`` up to date."""

    def __init__(self, node: Node, pool: PoolLink, mastership: Mastership) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._file = StateFile(node.state / RETURNED.name, RETURNED, node.events.damaged)
        self._saved_epoch = self._pool.recovery.settled_epoch = self._file.load(
            lambda saved: int(saved["epoch"]), 0
        )
        self._sampled_seconds = -IDLE_SAMPLE_SECONDS
        self._sampling = Job("sample clients")
        self._requests: dict[str, Restart] = {}
        self._processes = ProcessCache()
        self._error = ""

    def round(self, plan: NodePlan) -> None:
        """Starts a sample in the background if one is due."""
        if self._sampling.busy:
            return
        recovery = self._pool.recovery
        now = monotonic_seconds()
        meta = self.meta_service_state()
        pause_seconds = SAMPLE_SECONDS if recovery.awaited else IDLE_SAMPLE_SECONDS
        if meta != recovery.meta or now - self._sampled_seconds >= pause_seconds:
            self._sampled_seconds = now
            self._sampling.start(self.sample, plan, meta, now)

    def meta_service_state(self) -> MetaServiceState:
        """The state of the master's MetaService; it counts as down while the local endpoint does not reach it."""
        meta = self._mastership.meta_service()
        status = self._pool.status
        if self._pool.endpoint is None:
            return meta
        if status is None or status.epoch != meta.epoch or not status.reachable:
            return MetaServiceState(meta.epoch)
        # Until it is open the ranks may be the previous MetaService's, so they prove no reconnect.
        ranks = meta.ranks if status.is_open else {}
        return MetaServiceState(
            meta.epoch,
            True,
            status.is_open,
            ranks,
            status.meta_instance or "",
            is_busy=status.replaying > 0 or status.awaiting_store > 0,
        )

    async def sample(self, plan: NodePlan, meta: MetaServiceState, now_seconds: float) -> None:
        """Takes one sample, then updates restart requests and unit problems."""
        node = self._node
        recovery = self._pool.recovery
        try:
            async with asyncio.timeout(FIND_SECONDS):
                clients = await find_clients(node, self._pool, plan, self._processes)
                cut_off = await cut_off_holders(node, plan, self._pool.status)
                self._error = ""
        except Exception as error:  # noqa: BLE001 - any failure only makes the clients' state unknown
            if (text := f"the pool's clients cannot be listed: {error!r}") != self._error:
                node.events.add("warning", "cluster.clients-unseen", text)
            recovery.clients = {}
            self._error = text
            return
        generation = recovery.generation
        policy = node.settings.policy
        restarts_unregistered = policy.unregistered == "restart" and "engine-unregistered" not in policy.off
        recovery.step(meta, clients, now_seconds, expects_fenced=restarts_unregistered and not policy.dry_run)
        if recovery.generation != generation:
            node.restarts.forget(DISCONNECTED)
        cut_off_runs = {(view.id, view.instance) for view in cut_off}
        for view in node.supervisor.views():
            if (view.id, view.instance) in cut_off_runs:
                self._restart_cut_off(view)
                continue
            client = clients.get(view.id)
            why = recovery.overdue.get(view.id)
            if client is not None and client.instance != view.instance:
                client = why = None  # it was restarted while it was sampled
            spec = plan.unit(view.id)
            if spec is None or not node.supervisor.running_spec(spec).awaits_pool:  # else PoolWait asks
                self._request_restart(view.id, client, why)
            if why is None and client is not None and client.fenced:
                why = f"{FENCED}; kvtierctl restart {view.id}"
            node.supervisor.set_problem(view.id, "recovery", why)
        if recovery.settled_epoch != self._saved_epoch:
            with suppressed(
                "save the epoch of the pool's clients", KvtierError
            ):  # a full disk: tried again with the next sample
                self._file.write({"epoch": recovery.settled_epoch})
                self._saved_epoch = recovery.settled_epoch
        await self._name_recomputing(plan, clients.values())

    async def _name_recomputing(self, plan: NodePlan, clients: Iterable[PoolClient]) -> None:
        """Tells the endpoint which processes survive a failed load, if it knows otherwise."""
        supervisor = self._node.supervisor
        endpoint = self._pool.endpoint
        status = self._pool.status
        if endpoint is None or status is None:
            return
        pids: set[int] = set()
        for client in clients:
            spec = plan.unit(client.unit)
            if spec is not None and supervisor.running_spec(spec).on_failed_load == "recomputes":
                pids |= client.pids
        rows = [row for row in status.clients if row.recomputes is not None]  # none before 0.4.0
        if any(row.recomputes != (row.pid in pids) for row in rows):
            with suppressed(
                "name the engines that recompute", KvtierError
            ):  # tried again with the next sample
                await endpoint.set_recomputing(sorted(pids))

    def _restart_cut_off(self, view: UnitView) -> None:
        # An earlier request is pending until a run of the holder is ready, but stops no further run.
        last_request = self._requests.get(view.id)
        if last_request is None or not last_request.pending or last_request.is_fulfilled_by(view):
            self._requests[view.id] = self._node.queue_restart(Restart(view.id, "recovery", CUT_OFF))

    def _request_restart(self, unit: str, client: PoolClient | None, why: str | None) -> None:
        node = self._node
        last_request = self._requests.get(unit)
        if client is None or why is None or not (self._pool.recovery.meta.open or client.holder):
            node.restarts.withdraw(unit, "recovery", "it is not overdue any more")
        elif last_request is None or not last_request.pending:
            # No budget holds back a holder without memory, which serves nobody, nor a client that follows by restart.
            budgeted = client.follows and not client.holder
            cause = "" if client.fenced and client.holder else DISCONNECTED
            self._requests[unit] = node.queue_restart(
                Restart(unit, "recovery", why, cause, target=RestartTarget.RUNNING, budgeted=budgeted)
            )
        if last_request is not None and last_request.state == "done" and client is not None and why is None:
            if client.linked is False and not client.holder:
                text = "it was restarted and is not connected either: no other engine is restarted for this"
                node.events.add("error", "cluster.roll-no-help", text, unit=unit)
            if client.linked is not None:
                del self._requests[unit]
