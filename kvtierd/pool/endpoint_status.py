"""What the daemon reads of the endpoint's status. ``kvtierd.endpoint.commands.status`` describes the whole answer."""

from pydantic import AliasPath, BaseModel, Field

from kvtierd.base.tasks import TaskFailure
from kvtierd.endpoint.gate.load import FULL_LOAD


class EndpointClient(BaseModel, frozen=True, populate_by_name=True):
    """A client process. ``pid`` is 0 if the endpoint cannot find it; ``back``: it has reached the present MetaService."""

    pid: int = 0
    name: str = ""
    kind: str = ""
    joined: bool = False
    connected: bool = False
    waiting: int = 0  # connections that have not been admitted
    broken_join: bool = False  # it lost its connection while it joined, and is refused
    back: bool = False
    fenced: bool = Field(False, validation_alias="stranded")
    stalled_ssd: bool = False  # that is why it is fenced
    rank: int | None = None
    provider: bool = False
    layerwise: bool = False
    recomputes: bool = False
    lookups: int = 0
    lookup_hits: int = 0
    read_hits: int = 0
    loads: int = 0
    granted_loads: int = 0
    writes: int = 0
    ended_writes: int = 0
    failed_writes: int = 0
    suspect_rank: int | None = None  # the provider that its failed saves single out

    @property
    def is_joining(self) -> bool:
        """Whether the client is connected but has never reached the MetaService.

        A rank reaches the MetaService once it has allocated its memory.
        """
        return self.connected and not self.joined


class InboundPeer(BaseModel, frozen=True):
    """Another node, and how many links its clients have to this one."""

    name: str
    links: int = 0


class GateStatus(BaseModel, frozen=True):
    """The reuse gate.

    Attributes:
        off_reason: Why it has turned itself off, or "".
        was_overloaded: It has done so because its thread stayed full.
        load: The share of the last seconds in which that thread was busy.
        doubt_reason: Why the pool may hold wrong blocks and must be purged, or "".
        ranks: Those whose providers have a link.
        replaying: The providers that have not finished their replay.
        outdated_lists: The providers whose lists count as outdated, because they were slow to confirm removals.
    """

    on: bool = False
    off_reason: str = ""
    was_overloaded: bool = False
    load: float = 0.0
    doubt_reason: str = ""
    has_seen_ssds: bool = False
    refused_saves: int = 0
    outdated_lists: int = 0
    ranks: frozenset[int] = frozenset()
    replaying: int = 0
    replayed_keys: int = 0
    discarded_keys: int = 0
    unguarded_keys: int = 0

    @property
    def is_full(self) -> bool:
        """Whether its own thread, and not a provider, is what saves wait for."""
        return self.on and self.load >= FULL_LOAD


class EndpointStatus(BaseModel, frozen=True, populate_by_name=True):
    """The endpoint's state at one moment.

    Attributes:
        target: Where it relays to: the addresses of a MetaService, or ``{"peer": NAME}``; ``None`` without a master.
        epoch: The epoch of that target. ``epoch_seen`` is the highest that any peer has named.
        reachable: Whether the MetaService answers it. ``last_error`` says why not.
        handshake_timed_out: The target took the last health check's connection, but did not answer.
        meta_instance: Identifies the MetaService's process, alike on all nodes.
        drains: How many are in force.
        draining_seconds: For how long drains have made lookups miss without a break.
        saves_paused_seconds: For how much longer saves get a miss after a broken link.
        quarantined: Every request is answered as a miss.
    """

    version: str = ""
    mode: str = "serve"
    admission: str = "all"
    target: dict[str, str] | None = None
    quarantined: bool = False
    plain_links: int = Field(0, validation_alias=AliasPath("plain_relay", "count"))
    peers: tuple[InboundPeer, ...] = Field((), validation_alias=AliasPath("inbound", "peers"))
    epoch: int = 0
    epoch_seen: int = 0
    reachable: bool = Field(True, validation_alias=AliasPath("backend", "reachable"))
    last_error: str | None = Field(None, validation_alias=AliasPath("backend", "last_error"))
    handshake_timed_out: bool = Field(False, validation_alias=AliasPath("backend", "handshake_timed_out"))
    meta_instance: str | None = Field(None, validation_alias=AliasPath("backend", "life"))
    survivors_expected: int = Field(0, validation_alias=AliasPath("survivors", "expected"))
    survivors_back: int = Field(0, validation_alias=AliasPath("survivors", "back"))
    clients: tuple[EndpointClient, ...] = ()
    started_unix_seconds: float = 0.0
    access_log_bytes: int = 0
    timed_lookups: int = Field(0, validation_alias=AliasPath("totals", "timed_lookups"))
    lookup_microseconds: int = Field(0, validation_alias=AliasPath("totals", "lookup_microseconds"))
    relay_processes: tuple[object, ...] = Field((), validation_alias=AliasPath("inbound", "relay_processes"))
    relay_failures: int = Field(0, validation_alias=AliasPath("inbound", "relay_failures"))
    failing_tasks: tuple[TaskFailure, ...] = ()
    gate: GateStatus = GateStatus()
    replaying: int = 0  # this node's providers
    awaiting_store: int = 0  # likewise
    drains: int = 0
    draining_seconds: float = 0.0
    saves_paused_seconds: float = 0.0
    overdue_drains: int = 0
    waiting_loads: int = 0
    overdue_loads: int = Field(0, validation_alias=AliasPath("totals", "overdue_loads"))
    ended_writes: int = Field(0, validation_alias=AliasPath("totals", "ended_writes"))
    failed_writes: int = Field(0, validation_alias=AliasPath("totals", "failed_writes"))

    @property
    def is_open(self) -> bool:
        """Whether requests pass and new clients may join."""
        return self.mode == "serve" and self.admission == "all"

    @property
    def meta_ignores_handshakes(self) -> bool:
        """Whether this node's own MetaService has its port open, but answers no new client."""
        is_local = self.target is not None and "peer" not in self.target
        return is_local and not self.reachable and self.handshake_timed_out

    @property
    def linked_ranks(self) -> tuple[int, ...]:
        """The ranks that have a link to the present MetaService, and so have finished joining."""
        return tuple(sorted({c.rank for c in self.clients if c.back and c.rank is not None}))

    @property
    def survivors_missing(self) -> int:
        """How many clients of the previous MetaService have not reconnected yet."""
        return max(0, self.survivors_expected - self.survivors_back)
