"""Samples this node's pool clients in the background, and requests a restart of those that do not reconnect in time."""

import asyncio
from collections.abc import Iterable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import CLIENTS_RECONNECTED
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.errors import KvtierError
from kvtierd.node.restart_queue import DISCONNECTED, Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.pool.client_recovery import MetaServiceState, PoolClient
from kvtierd.pool.clients.find import ProcessCache, find_clients
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.joining import CUT_OFF_REASON, find_cut_off_holders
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
        self._file = StateFile(
            node.state_dir / CLIENTS_RECONNECTED.name, CLIENTS_RECONNECTED, node.events.report_damaged_file
        )
        self._saved_epoch = self._pool.recovery.settled_epoch = self._file.load(
            lambda saved: int(saved["epoch"]), 0
        )
        self._sampled_seconds = -IDLE_SAMPLE_SECONDS
        self._sampling = Job("sample clients")
        self._restart_requests: dict[str, Restart] = {}
        self._processes = ProcessCache()
        self._error = ""

    def run_round(self, plan: NodePlan) -> None:
        """Starts ``sample`` in the background, if that is due or the MetaService has changed.

        The sample can queue restarts of clients. Does nothing while the last sample still runs.
        """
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
        """Returns the state of the master's MetaService, which counts as down until the local endpoint reaches it."""
        meta = self._mastership.meta_service_state()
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
        """Samples the clients into ``PoolLink.recovery``, and updates restart requests and unit problems.

        Also saves the settled epoch, and tells the endpoint which processes recompute after a failed load. If the
        clients cannot be listed, their state becomes unknown and a warning event is added.
        """
        node = self._node
        recovery = self._pool.recovery
        try:
            async with asyncio.timeout(FIND_SECONDS):
                clients = await find_clients(node, self._pool, plan, self._processes)
                cut_off = await find_cut_off_holders(node, plan, self._pool.status)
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
            node.restarts.forget_unproven(DISCONNECTED)
        cut_off_runs = {(view.id, view.instance) for view in cut_off}
        for view in node.supervisor.views():
            if (view.id, view.instance) in cut_off_runs:
                self._restart_cut_off_holder(view)
                continue
            client = clients.get(view.id)
            why = recovery.overdue.get(view.id)
            if client is not None and client.instance != view.instance:
                client = why = None  # it was restarted while it was sampled
            spec = plan.unit(view.id)
            if spec is None or not node.supervisor.running_spec(spec).awaits_pool:  # else PoolWait asks
                self._update_restart_request(view.id, client, why)
            if why is None and client is not None and client.fenced:
                why = f"{client.why_fenced}; kvtierctl restart {view.id}"
            node.supervisor.set_problem(view.id, "recovery", why)
        if recovery.settled_epoch != self._saved_epoch:
            # With a full disk, this is tried again at the next sample.
            with suppress_and_log("save the epoch of the pool's clients", KvtierError):
                self._file.write({"epoch": recovery.settled_epoch})
                self._saved_epoch = recovery.settled_epoch
        await self._send_recomputing_pids(plan, clients.values())

    async def _send_recomputing_pids(self, plan: NodePlan, clients: Iterable[PoolClient]) -> None:
        """Tells the endpoint which processes recompute after a failed load, if the endpoint's list differs."""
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
        if any(row.recomputes != (row.pid in pids) for row in status.clients):
            # A failure is tried again at the next sample.
            with suppress_and_log("name the engines that recompute", KvtierError):
                await endpoint.set_recomputing(sorted(pids))

    def _restart_cut_off_holder(self, view: UnitView) -> None:
        """Queues a restart of a pool holder whose join was cut off, unless one is pending for this run."""
        # An earlier request is pending until a run of the holder is ready, but stops no further run.
        last_request = self._restart_requests.get(view.id)
        if last_request is None or not last_request.is_pending or last_request.is_fulfilled_by(view):
            self._restart_requests[view.id] = self._node.queue_restart(
                Restart(view.id, "recovery", CUT_OFF_REASON)
            )

    def _update_restart_request(self, unit: str, client: PoolClient | None, why: str | None) -> None:
        """Queues a restart of an overdue client, or withdraws the request if ``why`` or ``client`` is ``None``.

        An engine is restarted only while the pool is open. Adds an error event if a restarted engine still has no link.
        """
        node = self._node
        last_request = self._restart_requests.get(unit)
        if client is None or why is None or not (self._pool.recovery.meta.open or client.holder):
            # Only this class's own request: others ask in the name of "recovery" too, such as for wrong keys.
            if last_request is not None:
                last_request.drop_if_waiting("it is not overdue any more")
        elif last_request is None or not last_request.is_pending:
            # No budget defers a holder without memory, which serves nobody, nor a client that follows by restart.
            budgeted = client.follows and not client.holder
            cause = "" if client.fenced and client.holder else DISCONNECTED
            self._restart_requests[unit] = node.queue_restart(
                Restart(unit, "recovery", why, cause, target=RestartTarget.RUNNING, budgeted=budgeted)
            )
        if last_request is not None and last_request.state == "done" and client is not None and why is None:
            if client.linked is False and not client.holder:
                text = "it was restarted and is not connected either: no other engine is restarted for this"
                node.events.add("error", "cluster.roll-no-help", text, unit=unit)
            if client.linked is not None:
                del self._restart_requests[unit]
