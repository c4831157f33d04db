"""Finds this node's pool clients and their connection state, from the endpoint's status or else from their sockets."""

import asyncio
import dataclasses
import re
from collections.abc import Iterable, Mapping, Sequence

import psutil

from kvtierd.node.state import Node
from kvtierd.plan.model import DirectPlan, NodePlan
from kvtierd.pool.client_recovery import PoolClient
from kvtierd.pool.endpoint_status import EndpointClient
from kvtierd.pool.link import PoolLink
from kvtierd.units.ownership.processes import root_pid, unit_processes
from kvtierd.units.procfs import ancestry_table
from kvtierd.units.views import UnitView

TAIL_LINES = 500
_READY_RANK_PATTERN = re.compile(r"kvtierd-pool ready rank=(\d+)\b")

Address = tuple[str, int]


class ProcessCache:
    """The units' processes. They are looked up again when a unit or the endpoint's list of clients changes."""

    def __init__(self) -> None:
        self._inputs: object = None
        self._processes: list[tuple[UnitView, int | None, set[int]]] = []

    async def find(
        self, units: Sequence[tuple[UnitView, Sequence[str]]], rows: Sequence[EndpointClient]
    ) -> list[tuple[UnitView, int | None, set[int]]]:
        """Returns (view, root pid, pids) for each unit, from the cache while units and clients are unchanged.

        A result in which a unit has no processes is not reused.
        """
        inputs = (units, [row.pid for row in rows])
        if inputs != self._inputs or not all(processes for _, _, processes in self._processes):
            self._processes = await asyncio.to_thread(_find_processes, units, rows)
            self._inputs = inputs
        return self._processes


async def find_clients(
    node: Node, pool: PoolLink, plan: NodePlan, cache: ProcessCache | None = None
) -> dict[str, PoolClient]:
    """Returns the pool's clients by unit id.

    Units that are starting have their own deadline and are left out, and so are engines whose L3 is detached, or
    that have not joined for the sake of their guard.
    """
    rows = pool.status.clients if pool.status is not None else None
    views = [v for v in node.supervisor.views() if v.kind in {"pool", "engine"} and v.started]
    units = []
    for view in views:
        spec = plan.unit(view.id)
        if spec is None or node.detached.is_detached(view.id, view.instance):
            continue
        if not node.supervisor.running_spec(spec).awaits_pool:
            units.append((view, spec.argv))
    clients = {}
    for view, pid, processes in await (cache or ProcessCache()).find(units, rows or ()):
        client = PoolClient(view.id, view.instance, holder=view.kind == "pool")
        if pid is not None and rows is not None:
            client = _with_state_from_endpoint(client, {pid, *processes}, rows)
        elif pid is not None and plan.direct is not None:
            client = await _with_state_from_sockets(client, pid, plan.direct)
        has_joined = bool(client.linked or client.pids)
        if not has_joined and node.guards.why_no_pool(view.id, view.instance):
            continue  # it may have no client at all, and a restart would not change that
        if client.holder and not client.ranks:
            client = dataclasses.replace(client, ranks=await _read_logged_rank(node, pool, client))
        clients[view.id] = client
    return clients


def _find_processes(
    units: Sequence[tuple[UnitView, Sequence[str]]], rows: Sequence[EndpointClient]
) -> list[tuple[UnitView, int | None, set[int]]]:
    """Returns (view, root pid, pids) for each pair of a unit's view and argv.

    Only the roots, the endpoint's clients (``rows``) and their ancestors are searched for a unit's pids.
    """
    roots = [(view, root_pid(argv, view.pid)) for view, argv in units]
    table = ancestry_table(filter(None, [*(root for _, root in roots), *(row.pid for row in rows)]))
    return [(view, root, set(unit_processes(view.id, root, table))) for view, root in roots]


def _with_state_from_endpoint(
    client: PoolClient, pids: set[int], rows: Sequence[EndpointClient]
) -> PoolClient:
    """Returns the client with link state, pids, fencing and ranks from the endpoint's joined rows for ``pids``."""
    unit_rows = [row for row in rows if row.pid in pids and row.joined]
    return dataclasses.replace(
        client,
        linked=all(row.back for row in unit_rows) if unit_rows else None,
        pids=frozenset(row.pid for row in unit_rows),
        fenced=any(row.fenced for row in unit_rows),
        stalled_ssd=any(row.stalled_ssd for row in unit_rows),
        ranks={row.rank: row.provider for row in unit_rows if row.rank is not None},
    )


async def _with_state_from_sockets(client: PoolClient, pid: int, direct: DirectPlan) -> PoolClient:
    """Returns the client with ``linked`` set from its sockets to the master, and ``follows`` from the plan.

    A client that ``direct`` does not list is returned unchanged.
    """
    means = next((c.means for c in direct.clients if c.unit == client.unit), None)
    if means is None:
        return client
    ports = (direct.port, direct.config_store_port) if client.holder else (direct.port,)
    links = await asyncio.to_thread(
        connections_to, pid, [(direct.addresses[direct.master], port) for port in ports]
    )
    linked = None if links is None else len(links) == len(ports)
    return dataclasses.replace(client, follows=means != "restart", linked=linked)


async def _read_logged_rank(node: Node, pool: PoolLink, holder: PoolClient) -> Mapping[int, bool]:
    """Returns ``{rank: True}`` for the rank that a pool holder logged when it joined, or ``{}`` if none is found.

    The last sample of the same run is reused, since a client keeps its rank when it reconnects.
    """
    last_sample = pool.recovery.clients.get(holder.unit)
    if last_sample is not None and last_sample.instance == holder.instance:
        return last_sample.ranks
    lines = await node.backend.tail(holder.unit, TAIL_LINES)
    for line in reversed(lines):
        if match := _READY_RANK_PATTERN.search(line):
            return {int(match[1]): True}  # a holder's rank provides memory
    return {}


# -- Finds the established TCP connections of a process and its children.


def connections_to(pid: int, targets: Iterable[Address]) -> frozenset[Address] | None:
    """Returns the targets with which the process, or a descendant, has an established TCP connection.

    ``None`` means unknown: a target was not seen, and a process belongs to another user. An ended process has none.
    """
    wanted = frozenset(targets)
    try:
        process = psutil.Process(pid)
        family = [process, *process.children(recursive=True)]
    except psutil.NoSuchProcess:
        return frozenset()
    remote_addresses: set[Address] = set()
    hidden = False
    for member in family:
        try:
            connections = member.net_connections(kind="tcp")
        except psutil.NoSuchProcess, psutil.ZombieProcess:
            continue
        except psutil.AccessDenied:
            hidden = True
            continue
        remote_addresses |= {
            (c.raddr.ip.removeprefix("::ffff:"), c.raddr.port)
            for c in connections
            if c.status == psutil.CONN_ESTABLISHED
        }
    connected = frozenset(remote_addresses & wanted)
    return None if hidden and connected != wanted else connected
