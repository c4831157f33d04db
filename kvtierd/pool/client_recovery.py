"""Tracks whether this node's clients are connected to the current MetaService, and which are overdue. Pure.

Clients reconnect within seconds or never (a connection that does not break, a file that was not read, a lost role
report, memory that other ranks have released). A pool holder is expected at all times. An engine is expected after
each change of MetaService until it has reconnected once, and when it is fenced, since the pool then lacks its memory.
Any other loss is left to the rule ``engine-unregistered``.
"""

import dataclasses
from collections.abc import Mapping

from kvtierd.base.held_since import HeldSince
from kvtierd.cluster.leadership import PoolRank
from kvtierd.memcache.rest_replies import PROVIDER, UNKNOWN_ROLE

# From when the MetaService answers. Clients take 2 s through an endpoint, 7.2 to 11 s without one.
RECONNECT_DEADLINE_SECONDS = 30.0
HOLDER_DEADLINE_SECONDS = 10.0
DIRECT_HOLDER_DEADLINE_SECONDS = 20.0
FENCED_REASON = (
    "the other nodes released its memory when this node's link to the master broke,"
    " and accept only a new process"
)
STALLED_SSD_REASON = (
    "a write to its SSD has outlasted its lease while the reuse gate was off, so the SSD may hold wrong blocks"
    " until a new process empties it"
)


@dataclasses.dataclass(frozen=True, slots=True)
class PoolClient:
    """A unit that has finished starting and uses the pool, with one process or several.

    Attributes:
        instance: The id of the unit's present run.
        holder: It is a pool holder, not an engine.
        follows: It can be redirected to another master; if not, it is not waited for.
        linked: It has its links with the MetaService; ``None``: that cannot be seen.
        fenced: The endpoint refuses it permanently.
        stalled_ssd: That is because of its SSD, and not of a broken link.
        ranks: Its ranks as far as they are known, each with whether it provides memory.
    """

    unit: str
    instance: str | None
    holder: bool = False
    follows: bool = True
    linked: bool | None = None
    fenced: bool = False
    stalled_ssd: bool = dataclasses.field(default=False, kw_only=True)
    pids: frozenset[int] = dataclasses.field(default=frozenset(), kw_only=True)  # as the endpoint knows them
    ranks: Mapping[int, bool] = dataclasses.field(default_factory=dict)

    @property
    def why_fenced(self) -> str:
        return STALLED_SSD_REASON if self.stalled_ssd else FENCED_REASON


@dataclasses.dataclass(frozen=True, slots=True)
class MetaServiceState:
    """The MetaService as seen from this node.

    Attributes:
        epoch: Of its master; 0 without a cluster.
        up: It answers here.
        open: New clients may join.
        ranks: The pool's members; ``None``: not known.
        instance: Its process as the endpoint names it; "" without an endpoint.
        is_busy: It is taking the keys of a provider of this node, or keeps such a provider waiting for its rank.
    """

    epoch: int = 0
    up: bool = False
    open: bool = False
    ranks: Mapping[int, PoolRank] | None = None
    instance: str = ""
    is_busy: bool = False


def why_disconnected(client: PoolClient, ranks: Mapping[int, PoolRank] | None) -> str:
    """Returns what a client's registration lacks, or "" if the client is connected as far as can be seen.

    ``ranks`` are all members of the pool; with ``None``, only fencing and the link are checked.
    """
    if client.fenced:
        return client.why_fenced
    if client.linked is False:
        prefix = "" if client.follows else "it cannot be redirected to another master: "
        return f"{prefix}it has no link with the MetaService"
    if ranks is None:
        return ""
    # A rank that was cut off while it joined erases the role of another, which gets it back later (see ``joining``).
    others = [rank for rank in ranks.values() if rank.rank not in client.ranks]
    may_be_erased = any(rank.role == UNKNOWN_ROLE and not rank.memory_bytes for rank in others)
    for number, provider in client.ranks.items():
        rank = ranks.get(number)
        if rank is None:
            return f"the MetaService knows nothing of its rank {number}"
        is_erased = may_be_erased and rank.role == UNKNOWN_ROLE
        if provider and rank.role != PROVIDER and not is_erased:
            return f"its rank {number} has the role {rank.role}, not {PROVIDER}"
        if not rank.active:
            return f"its rank {number} is not active"
        if client.holder and not rank.memory_bytes:
            return f"its rank {number} brings no memory"
    return ""


@dataclasses.dataclass(slots=True)
class ClientRecovery:
    """Which of this node's clients are connected, awaited or overdue, as of the last ``step``.

    Attributes:
        settled_epoch: The last epoch in which all were back; kept over restarts of the daemon.
        generation: Counts the times that a MetaService came within reach.
        awaited: Units that are expected and not connected, while their deadline is not over.
        overdue: Unit -> why it is not connected, after its deadline.
    """

    settled_epoch: int = 0
    generation: int = 0
    meta: MetaServiceState = dataclasses.field(default_factory=MetaServiceState)
    clients: Mapping[str, PoolClient] = dataclasses.field(default_factory=dict)
    awaited: frozenset[str] = frozenset()
    overdue: Mapping[str, str] = dataclasses.field(default_factory=dict)
    _missing_since: HeldSince[tuple[str, str | None]] = dataclasses.field(default_factory=HeldSince)
    # Engine runs that had no link before the MetaService changed: they are not expected after it.
    _already_unlinked: frozenset[tuple[str, str | None]] = frozenset()

    def is_connected(self, unit: str, instance: str | None) -> bool | None:
        """Returns whether this run of a unit is registered with the MetaService.

        Returns ``None`` if that cannot be seen, or the pool cannot be joined.
        """
        client = self.clients.get(unit)
        if client is None or client.instance != instance or not self.meta.open:
            return None
        if why_disconnected(client, self.meta.ranks):
            return False
        has_registered_ranks = bool(client.ranks) and self.meta.ranks is not None
        return True if client.linked or has_registered_ranks else None

    def step(
        self,
        meta: MetaServiceState,
        clients: Mapping[str, PoolClient],
        now_seconds: float,
        *,
        expects_fenced: bool = True,
    ) -> None:
        """Stores a new sample, and updates ``awaited``, ``overdue``, ``generation`` and ``settled_epoch``.

        With ``expects_fenced``, a fenced engine is expected back too, so that it becomes overdue and may be restarted.
        """
        before = self.meta
        self.meta = meta
        self.clients = clients
        replaced = (meta.epoch, meta.instance) != (before.epoch, before.instance)
        changed = replaced or not (meta.up and before.up)
        # After a daemon restart in a settled epoch, a missing engine was not lost to a change of MetaService.
        resumes_settled_epoch = self.generation == 0 and meta.epoch == self.settled_epoch
        clustered = meta.epoch != 0
        expect_engines = changed and clustered and not resumes_settled_epoch
        if changed and meta.up:
            self.generation += 1
        direct = clustered and not meta.instance
        holder_seconds = DIRECT_HOLDER_DEADLINE_SECONDS if direct else HOLDER_DEADLINE_SECONDS
        missing = {}  # by run: why it is not connected
        for unit, client in clients.items():
            run = (unit, client.instance)
            expected = (
                client.holder
                or run in self._missing_since
                or (client.fenced and expects_fenced)
                or (expect_engines and run not in self._already_unlinked)
            )
            # Behind an endpoint ranks are unknown until the pool opens, which can take longer than a holder's deadline.
            ranks_unknown = client.holder and meta.instance and not meta.open
            why = why_disconnected(client, None if ranks_unknown else meta.ranks)
            if expected and (why or not meta.up):
                missing[run] = why
        # The deadline begins anew while the MetaService is down or busy, and whenever it is replaced.
        if changed or meta.is_busy:
            self._missing_since.clear()
        self._missing_since.observe(missing, now_seconds)
        overdue = {}
        for run, since_seconds in self._missing_since.items():
            unit, _instance = run
            client = clients[unit]
            deadline_seconds = holder_seconds if client.holder else RECONNECT_DEADLINE_SECONDS
            late = not client.follows or now_seconds - since_seconds >= deadline_seconds
            if (meta.up and late) or (client.fenced and client.holder):
                overdue[unit] = missing[run]
        self.overdue = overdue
        self.awaited = frozenset(unit for unit, _ in missing if unit not in overdue)
        if meta.up and not self.awaited:
            self._already_unlinked = frozenset(
                (c.unit, c.instance) for c in clients.values() if c.linked is False
            )
        if meta.up and not missing:
            self.settled_epoch = meta.epoch
