"""Samples this node's pool clients in the background, and requests a restart of those that do not reconnect in time."""

from __future__ import annotations

import asyncio
import contextlib
import time

from kvtierd.pool.clients.recovery import FENCED, MetaServiceState, PoolClient
from kvtierd.endpoint.status import admits_all_clients
from kvtierd.node.restart_queue import DISCONNECTED, Restart
from kvtierd.errors import KvtierError
from kvtierd.pool.clients.find import ProcessCache, find_clients
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import RETURNED

SAMPLE_SECONDS = 1.0  # while a client is missing
IDLE_SAMPLE_SECONDS = 5.0  # any change of the MetaService or its ranks is sampled at once
FIND_SECONDS = 5.0


def meta_service_state(node: Node) -> MetaServiceState:
    """The state of the master's MetaService; it counts as down while the local endpoint does not reach it."""
    meta, status = node.mastership.meta_service(), node.endpoint_status
    if node.endpoint is None:
        return meta
    if status is None or status["epoch"] != meta.epoch or not status["backend"]["reachable"]:
        return MetaServiceState(meta.epoch)
    is_open = admits_all_clients(status)
    # Until it is open the ranks may be the previous MetaService's, so they prove no reconnect.
    return MetaServiceState(
        meta.epoch, True, is_open, meta.ranks if is_open else {}, status["backend"]["life"] or ""
    )


class ClientWatcher:
    """Keeps ``node.recovery`` up to date. One instance a daemon."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._file = StateFile(node.state / RETURNED.name, RETURNED, node.events.damaged)
        self._saved_epoch = node.recovery.settled_epoch = self._file.load(
            lambda saved: int(saved["epoch"]), 0
        )
        self._sampled_seconds = -IDLE_SAMPLE_SECONDS
        self._sampling: asyncio.Task[None] | None = None
        self._requests: dict[str, Restart] = {}
        self._processes = ProcessCache()
        self._error = ""

    def round(self, plan: NodePlan) -> None:
        """Begins a sample when it is time; returns at once."""
        if self._sampling is not None and not self._sampling.done():
            return
        recovery, now = self._node.recovery, time.monotonic()
        meta = meta_service_state(self._node)
        pause_seconds = SAMPLE_SECONDS if recovery.awaited else IDLE_SAMPLE_SECONDS
        if meta != recovery.meta or now - self._sampled_seconds >= pause_seconds:
            self._sampled_seconds = now
            self._sampling = asyncio.create_task(self.sample(plan, meta, now))

    async def sample(self, plan: NodePlan, meta: MetaServiceState, now_seconds: float) -> None:
        """Takes one sample, then updates restart requests and unit problems."""
        node, recovery = self._node, self._node.recovery
        try:
            async with asyncio.timeout(FIND_SECONDS):
                clients, self._error = await find_clients(node, plan, self._processes), ""
        except Exception as error:  # noqa: BLE001 - any failure only makes the clients' state unknown
            if (text := f"the pool's clients cannot be listed: {error!r}") != self._error:
                node.events.add("warning", "cluster.clients-unseen", text)
            recovery.clients, self._error = {}, text
            return
        generation = recovery.generation
        recovery.step(meta, clients, now_seconds)
        if recovery.generation != generation:
            node.restarts.forget(DISCONNECTED)
        for view in node.supervisor.views():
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
            with contextlib.suppress(KvtierError):  # a full disk: tried again with the next sample
                self._file.write({"epoch": recovery.settled_epoch})
                self._saved_epoch = recovery.settled_epoch

    def _request_restart(self, unit: str, client: PoolClient | None, why: str | None) -> None:
        node, asked = self._node, self._requests.get(unit)
        if client is None or why is None or not (node.recovery.meta.open or client.holder):
            node.restarts.withdraw(unit, "recovery", "it is not overdue any more")
        elif asked is None or not asked.pending:
            # No budget holds back a holder without memory, which serves nobody, nor a client that follows by restart.
            budgeted = client.follows and not client.holder
            cause = "" if client.fenced and client.holder else DISCONNECTED
            self._requests[unit] = node.queue_restart(
                Restart(unit, "recovery", why, cause, budgeted=budgeted)
            )
        if asked is not None and asked.state == "done" and client is not None and why is None:
            if client.linked is False and not client.holder:
                text = "it was restarted and is not connected either: no other engine is restarted for this"
                node.events.add("error", "cluster.roll-no-help", text, unit=unit)
            if client.linked is not None:
                del self._requests[unit]
