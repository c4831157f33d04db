"""Makes failing copies a problem: saves by the ends that clients report to the endpoint, and loads by the engines.

It acts on nothing, since a restart helps only once the link is back.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import join_names, unit_name
from kvtierd.memcache.rest_replies import PROVIDER
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.pool.copies.held_memory import HeldMemory
from kvtierd.pool.copies.window import CopyCounts, CopyWindow
from kvtierd.pool.endpoint_status import EndpointClient
from kvtierd.pool.link import PoolLink
from kvtierd.units.views import UnitView

SAMPLE_SECONDS = 1.0
CHECK_LINKS = "kvtierctl doctor --only network checks the cards' links"
COPIES_FAIL = ProblemKind("tier.copies-fail", "Saves to or loads from the pool keep failing.")
MEMORY_HELD = ProblemKind(
    "tier.memory-held", "Failed layer-wise saves hold the pool's memory for some minutes."
)


class _Copies(NamedTuple):
    """The saves of one process, or the loads of one run of an engine. ``client`` is the unit, or names the process."""

    kind: Literal["saves", "loads"]
    client: str
    source: int | str | None


class CopyMonitor:
    """Keeps a window for the saves of each client process of this node, and for the loads of each engine.

    Args:
        failed_loads: Returns the total of failed loads by engine.
    """

    def __init__(self, node: Node, pool: PoolLink, failed_loads: Callable[[], Mapping[str, int]]) -> None:
        self._node = node
        self._pool = pool
        self._failed_loads = failed_loads
        self._windows: dict[_Copies, CopyWindow] = {}
        self._failing: list[_Copies] = []
        self._providers: set[int] = set()
        self._held = HeldMemory()
        self._sampled_seconds = -math.inf

    @property
    def is_failing(self) -> bool:
        return bool(self._failing)

    def run_round(self, _plan: NodePlan) -> None:
        """Samples the counts, at most once a second, and adds an event when copies begin to fail."""
        now = monotonic_seconds()
        has_silent_endpoint = self._pool.endpoint is not None and self._pool.status is None
        if now < self._sampled_seconds + SAMPLE_SECONDS or has_silent_endpoint:
            return
        self._sampled_seconds = now
        providers = self._read_provider_ranks() or self._providers  # none are known during a purge
        # The cause may have left with a provider. A pool that is not ready is a problem of its own.
        starts_anew = not self._providers <= providers or self._pool.is_unready
        self._providers = providers
        earlier = {} if starts_anew else self._windows
        self._windows = {}
        for copies, totals in self._read_totals():
            self._windows[copies] = earlier.get(copies) or CopyWindow(totals)
            self._windows[copies].record(totals, now)
        was_failing = self.is_failing
        self._failing = [copies for copies, window in self._windows.items() if window.is_failing]
        if self._pool.status is not None:
            failed_keys = sum(row.failed_writes for row in self._failing_savers() if row.layerwise)
            self._held.record(failed_keys, self._pool.status.meta_instance, now)
        if self.is_failing and not was_failing:
            self._node.events.add("error", COPIES_FAIL.code, self._failing_copies_problem().text)

    def problems(self) -> list[Problem]:
        """Returns a problem for failing copies, or else for the memory that they still hold."""
        if self.is_failing:
            return [self._failing_copies_problem()]
        status = self._pool.status
        if status is None or not self._held.is_held(status.meta_instance, monotonic_seconds()):
            return []
        membership = self._node.membership
        place = f" on {membership.master}" if membership.is_clustered else ""
        message = (
            "failed layer-wise saves hold the pool's memory for up to five minutes, so it may keep few blocks"
        )
        return [MEMORY_HELD(message, hint=f"kvtierctl restart meta{place} frees that memory at once")]

    def _failing_savers(self) -> list[EndpointClient]:
        pids = {copies.source for copies in self._failing if copies.kind == "saves"}
        return [row for row in self._connected_rows() if row.pid in pids]

    def _read_totals(self) -> Iterator[tuple[_Copies, CopyCounts]]:
        """Yields the present totals. Without the endpoint's count of loads, any lasting failures are too many."""
        rows = self._connected_rows()
        clients = self._pool.recovery.clients
        units = {pid: client.unit for client in clients.values() for pid in client.pids}
        for row in rows:
            name = units.get(row.pid) or f"process {row.pid}"
            yield _Copies("saves", name, row.pid or row.rank), CopyCounts(row.ended_writes, row.failed_writes)
        for unit, failed in self._failed_loads().items():
            if (client := clients.get(unit)) is None:
                continue
            # Each rank makes a call for a load that the engine counts once.
            ranks = [row for row in rows if row.pid in client.pids]
            busiest = max(ranks, key=lambda row: row.loads, default=EndpointClient())
            missed = busiest.loads - busiest.granted_loads
            yield _Copies("loads", unit, client.instance), CopyCounts(busiest.loads, failed, missed)

    def _read_provider_ranks(self) -> set[int]:
        members = self._pool.recovery.meta.ranks or {}
        return {rank for rank, member in members.items() if member.role == PROVIDER and member.active}

    def _connected_rows(self) -> list[EndpointClient]:
        status = self._pool.status
        return [row for row in status.clients if row.connected] if status is not None else []

    def _failing_copies_problem(self) -> Problem:
        node = self._node
        return _describe_failing_copies(
            self._failing,
            self._find_suspect_provider(),
            node.supervisor.views(),
            node=node.name,
            is_clustered=node.membership.is_clustered,
        )

    def _find_suspect_provider(self) -> tuple[str, str] | None:
        """Returns the node and unit of the provider that the failing saves single out, if they agree on one."""
        ranks = {row.suspect_rank for row in self._failing_savers()}
        owners = self._pool.rank_owners()
        suspects = {owners.get(rank) for rank in ranks if rank is not None}
        return suspects.pop() if len(suspects) == 1 else None


def _describe_failing_copies(
    failing: Sequence[_Copies],
    suspect: tuple[str, str] | None,
    views: Sequence[UnitView],
    *,
    node: str,
    is_clustered: bool,
) -> Problem:
    """Returns whose copies fail, and the remedy. Pure. ``suspect``: the node and unit of the provider at fault.

    The text has no figure, which would change with each sample.
    """
    savers = sorted({copies.client for copies in failing if copies.kind == "saves"})
    loaders = sorted({copies.client for copies in failing if copies.kind == "loads"})
    if savers == loaders:
        cause = f"the saves and loads of {join_names(savers)}"
    else:
        kinds = (("saves", savers), ("loads", loaders))
        cause = " and ".join(f"the {kind} of {join_names(names)}" for kind, names in kinds if names)
    if suspect is None:
        restarts = _advise_restarts([*savers, *loaders], views, is_clustered=is_clustered)
        hint = f"{CHECK_LINKS}; once those are up, restart the unit whose link was down, or else {restarts}"
        return COPIES_FAIL("copies with the pool keep failing", cause=cause, hint=hint)
    suspect_node, unit = suspect
    place = "" if suspect_node == node else f" on {suspect_node}"
    hint = f"{CHECK_LINKS}; once those are up, run kvtierctl restart {unit_name(unit)}{place}"
    provider = f"{unit}{place}"
    return COPIES_FAIL(
        f"copies with the memory of {provider} keep failing", cause=cause, hint=hint, subject=provider
    )


def _advise_restarts(clients: Sequence[str], views: Sequence[UnitView], *, is_clustered: bool) -> str:
    """Returns what to restart. Two ranks whose link has failed stay apart until either is a new process."""
    holders = " ".join(unit_name(view.id) for view in views if view.kind == "pool")
    if holders:
        elsewhere = ", and likewise on the other hosts until they work" if is_clustered else ""
        return f"run kvtierctl restart {holders}{elsewhere}"
    engines = [unit_name(view.id) for view in views if view.id in clients]
    return f"run kvtierctl restart {' '.join(engines)}" if engines else "restart those processes"
