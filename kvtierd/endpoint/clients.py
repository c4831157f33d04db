"""The endpoint's bounded table of client processes, with their identities and counters. Pure.

State is kept per process, not per connection: MemCache numbers requests per process, a process has at most one
client, and only a process that already has a rank may reconnect ahead of the others.
"""

import collections
import dataclasses
import math
from collections.abc import Callable, Iterator, Set
from typing import Any, Literal

from kvtierd.endpoint.gate.list_status import ListStatus
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Frame

MAX_CARRIED_ANSWERS = 1024
MAX_TABLE_ENTRIES = 256
MAX_MISSING_NUMBERS = 1024
MAX_SEQUENCE_JUMP = 4096  # a bigger step in the numbers is not a gap but a new count
# How many numbers beyond the highest are taken to be lost when no later request shows a gap.
GUESS_AHEAD = 8
MAX_RANKS = 1024  # MemCache's limit
RESUME_AHEAD = 512  # a killed endpoint had not accounted for its last batch of frames
RESUME_BEHIND = 64  # it had accounted for requests that it then held, or carried to the next link
FORGET_SUSPECTS_SECONDS = 300.0  # after the last failure

ClientKind = Literal["P", "F", "S", "?"]


@dataclasses.dataclass(frozen=True, slots=True)
class ProcessIdentity:
    """A client process: pid and start time (clock ticks since boot), or only an address.

    A client whose process cannot be found (another network or pid namespace) has ``pid`` 0 and its host address.
    """

    pid: int = 0
    start_ticks: int = 0
    address: str = ""

    @property
    def is_process(self) -> bool:
        """Whether the process behind the connection was found."""
        return self.pid > 0


@dataclasses.dataclass(slots=True)
class ClientCounters:
    """A client's traffic, counted in keys where a call is about keys. Hits are answers that found the key.

    A ``get`` of the client library is a lookup (for the size) and a read; ``get_into`` and its batch forms, which
    the engines use behind a lookup, are reads alone. So the hit rate that means something to an engine is
    ``lookup_hits / lookups``. The queries with which a layer-wise load asks for addresses are no lookups.
    """

    lookups: int = 0
    lookup_hits: int = 0
    reads: int = 0
    read_hits: int = 0
    loads: int = 0  # the calls among the reads
    granted_loads: int = (
        0  # of those, the ones that found all their keys; only the engine knows if the copy worked
    )
    writes: int = 0  # keys that were allocated space
    ended_writes: int = 0  # keys for which the client has reported the end of its copy
    failed_writes: int = 0  # of those, the ones whose copy has failed
    requests: int = 0
    synthetic_answers: int = 0
    overdue_loads: int = 0  # calls that got a miss because they had waited for too long
    bytes_from_client: int = 0
    bytes_to_client: int = 0
    timed_lookups: int = 0  # calls that the server answered; of overlapping ones on a link, the last
    lookup_microseconds: int = 0

    def add(self, other: ClientCounters) -> None:
        for field in dataclasses.fields(ClientCounters):
            setattr(self, field.name, getattr(self, field.name) + getattr(other, field.name))

    def as_dict(self) -> dict[str, int]:
        return {name: getattr(self, name) for name in self.__slots__}  # asdict copies every value, slowly


class SequenceTracker:
    """Detects gaps in one process's request sequence numbers.

    A thread that takes a number just as its connection closes may never send the request, and then waits 60 s for
    an answer. The process has one counter for all threads and links, so such a request leaves a gap.
    """

    __slots__ = ("_ahead", "_highest", "_missing")

    def __init__(self) -> None:
        self._highest = 0
        self._ahead = GUESS_AHEAD
        self._missing: dict[int, float] = {}  # number -> when the gap was noticed

    def resume(self, unanswered: int) -> None:
        """Resets the tracker after a killed endpoint, which may have lost requests from ``unanswered`` on.

        Widens the range of ``guess_lost_numbers`` until the next request. 0 means that the number is unknown.
        """
        self._highest = max(0, unanswered - 1 - RESUME_BEHIND)
        self._ahead = RESUME_BEHIND + RESUME_AHEAD

    def record_arrival(self, number: int, now: float) -> None:
        """Records a request's sequence number: skipped numbers become gaps, and a late number closes its gap.

        The first request opens no gaps, nor does a jump that would exceed ``MAX_MISSING_NUMBERS``.
        """
        self._ahead = GUESS_AHEAD
        step = number - self._highest
        if step == 1:
            self._highest = number
        elif step > 1:
            if (
                self._highest
                and step <= MAX_SEQUENCE_JUMP
                and len(self._missing) + step <= MAX_MISSING_NUMBERS
            ):
                for missing in range(self._highest + 1, number):
                    self._missing[missing] = now
            self._highest = number
        else:
            self._missing.pop(number, None)

    @property
    def oldest_unseen(self) -> int:
        """The lowest number of an open gap, or else the number after the highest that has arrived."""
        return min(self._missing, default=self._highest + 1)

    @property
    def has_gaps(self) -> bool:
        return bool(self._missing)

    def take_missing(self, older_than: float) -> list[int]:
        """Removes and returns the gaps noticed before that time."""
        if not self._missing:
            return []
        taken = [number for number, since in self._missing.items() if since <= older_than]
        for number in taken:
            del self._missing[number]
        return taken

    def guess_lost_numbers(self) -> range:
        """Returns the numbers after the highest received, which may have been taken without being sent.

        The range is empty before the first request.
        """
        return range(self._highest + 1, self._highest + 1 + self._ahead) if self._highest else range(0)


@dataclasses.dataclass(slots=True)
class SuspectProviders:
    """The providers that were in each of a client's recent failed saves, and in none that has worked since.

    A call is spread over the providers and fails as a whole, so a single failure blames the healthy ones too.
    """

    _ranks: Set[int] = frozenset()
    _reaches_others: bool = False
    _failed_at: float = -math.inf

    @property
    def rank(self) -> int | None:
        """The only suspect. ``None`` until a save to another rank has worked: the client's own card may be at fault."""
        return min(self._ranks) if len(self._ranks) == 1 and self._reaches_others else None

    def has_suspects(self, now: float) -> bool:
        return bool(self._ranks) and now < self._failed_at + FORGET_SUSPECTS_SECONDS

    def record_failure(self, ranks: Set[int], now: float) -> None:
        """Narrows the suspects to these providers, or starts anew if none of them was a suspect."""
        common = self._ranks & ranks if self.has_suspects(now) else frozenset()
        self._reaches_others &= bool(common)
        self._ranks = common or ranks
        self._failed_at = now

    def record_success(self, ranks: Set[int], own_rank: int) -> None:
        """Clears these providers. A copy into the client's own memory uses no link."""
        self._ranks -= ranks
        self._reaches_others |= any(rank != own_rank for rank in ranks)


@dataclasses.dataclass(slots=True)
class ClientTraffic:
    """The counters and facts that the endpoint derives from a client process's frames."""

    counters: ClientCounters = dataclasses.field(default_factory=ClientCounters)
    numbers: SequenceTracker = dataclasses.field(default_factory=SequenceTracker)
    suspects: SuspectProviders = dataclasses.field(default_factory=SuspectProviders)
    provider: bool = False
    seen_data_request: bool = False
    layerwise: bool = False  # it has saved or loaded layer by layer
    has_queried: bool = False  # it has made the lookup of a layer-wise engine
    last_found_keys: int = 0  # by its last BATCH_QUERY
    last_leased_keys: int = 0


@dataclasses.dataclass(slots=True, eq=False)
class ClientProcess:
    """One client process.

    - ``joined``: it has completed a handshake on the meta port, so it has a rank (S clients need none).
    - ``left``: it has since given up that rank by closing its client.
    - ``deliver``: set while one of its links can take answers. Until then, answers to requests that crossed a close
      wait in ``carried``.
    - ``rank``: from its handshake; ``None`` for S clients and before the handshake.
    - ``connection_generations``: that of its last connection to each port (see ``peers.hop``).
    - ``fenced``: a provider whose link broke while the others' did not. They have released its memory and never
      accept the same process again, so it must be restarted.
    - ``has_stalled_ssd``: it is fenced instead because its SSD may hold wrong bytes, which only a restart erases.
    - ``has_broken_join``: it lost the config store before it had joined, and is refused until it asks for a new rank.
    - ``recomputes``: the daemon has said that its engine survives a failed load, so its loads need not wait.
    - ``planned_pause_until``: until then it lacks a MetaService by plan, as in a restart or a switchover.
    """

    identity: ProcessIdentity
    name: str = ""
    joined: bool = False
    left: bool = False
    connected_unix_seconds: float = 0.0
    disconnected_at: float | None = None  # monotonic
    # Open connections on both ports: ``AdmissionControl.admit`` counts up, ``EndpointService.on_client_closed`` down.
    # ``waiting`` counts those of them that wait for admission.
    links: int = 0
    waiting: int = 0
    has_rank: bool | None = None
    rank: int | None = None
    fenced: bool = False
    has_stalled_ssd: bool = False
    has_broken_join: bool = False
    recomputes: bool = False
    planned_pause_until: float = -math.inf
    rank_owners: dict[int, str] = dataclasses.field(default_factory=dict)  # see ``relay.rank_reuse``
    list_statuses: dict[int, ListStatus] = dataclasses.field(default_factory=dict)  # by rank
    joins: int = 0  # how often it has asked for a rank
    ranks_stale: bool = False  # they may be out of date, so its data requests miss
    # Its newest ``StoreConnection``, which sets and clears this. ``relay.pump`` imports this module, hence ``object``.
    store_connection: object = None
    # The instance id of the MetaService whose config store it has lost, until a store has accepted it again.
    lost_store_id: int | None = None
    # The processes behind an address.
    by_rank: dict[int, ClientProcess] = dataclasses.field(default_factory=dict)
    connection_generations: dict[int, int] = dataclasses.field(default_factory=dict)  # by port
    carried: collections.deque[bytes] = dataclasses.field(
        default_factory=lambda: collections.deque(maxlen=MAX_CARRIED_ANSWERS)
    )
    carried_since: float | None = None
    carried_requests: list[tuple[Frame, int, float]] = dataclasses.field(default_factory=list)  # held ones
    deliver: Callable[[bytes], None] | None = None
    log_accesses: Callable[[list[bytes]], None] | None = None  # not for other nodes' clients
    record_unanswered: Callable[[int, int], None] | None = None  # likewise; see ``state.sequence_file``
    _answer_link: object = None
    _traffic: ClientTraffic = dataclasses.field(default_factory=ClientTraffic)
    _account_batch: Callable[[], None] | None = None

    @property
    def is_survivor(self) -> bool:
        """Whether the client has joined and not left, so that a new MetaService admits it first and waits for it."""
        return self.joined and not self.left

    def process_with_rank(self, rank: int | None) -> ClientProcess:
        """Returns the entry of this rank's process behind a shared address, or else this entry.

        The returned entry knows whose memory the rank has mapped.
        """
        return self if rank is None else self.by_rank.get(rank, self)

    def record_rank(self, rank: int | None, process: ClientProcess) -> None:
        """Stores ``process`` in ``by_rank``, unless the process is this entry or the rank is invalid."""
        if process is not self and rank is not None and 0 <= rank < MAX_RANKS:
            self.by_rank[rank] = process

    def begin_batch(self, account_batch: Callable[[], None]) -> None:
        """Accounts for any open batch of frames, and stores the callback that will account for the new batch.

        So frames of different links count in the order of arrival.
        """
        self.flush_batch()
        self._account_batch = account_batch

    def flush_batch(self) -> None:
        """Accounts for the open batch, if there is one (see ``relay.accounting``)."""
        if self._account_batch is not None:
            account_batch = self._account_batch
            # Cleared before the call, which reads ``traffic`` and so comes back here.
            self._account_batch = None
            account_batch()

    @property
    def traffic(self) -> ClientTraffic:
        """The client's traffic, after accounting for the open batch of frames.

        Up to date until the next frame: do not keep the result, or a part of it, across an ``await``.
        """
        self.flush_batch()
        return self._traffic

    @property
    def counters(self) -> ClientCounters:
        return self.traffic.counters

    @property
    def sequence_tracker(self) -> SequenceTracker:
        return self.traffic.numbers

    @property
    def provider(self) -> bool:
        """Whether the client contributes memory to the pool."""
        return self.traffic.provider

    @provider.setter
    def provider(self, provider: bool) -> None:
        self.traffic.provider = provider

    def attach_link(self, link: object, deliver: Callable[[bytes], None]) -> None:
        """Makes ``link`` the link that takes the client's carried answers, through ``deliver``."""
        self._answer_link = link
        self.deliver = deliver

    def detach_link(self, link: object) -> None:
        """Stops delivering answers to ``link``. Does nothing if a newer link has taken its place."""
        if self._answer_link is link:
            self._answer_link = self.deliver = None

    @property
    def kind(self) -> ClientKind:
        """The guessed kind: S has no rank, F has a rank and asks for data, P only contributes memory.

        "?" before the handshake.
        """
        if self.has_rank is None:
            return "?"
        if not self.has_rank:
            return "S"
        return "F" if self.traffic.seen_data_request else "P"

    def mask_failed_save(self, answer: bytes) -> bytes:
        """Returns the answer, rewritten as a success if it says that a layer-wise save could not finish.

        The save's keys are then absent, as after an eviction. vLLM Ascend would end the engine for the error.
        """
        return (
            framing.as_success(answer)
            if framing.is_failed_finish(answer) and self.traffic.layerwise
            else answer
        )

    def carry_answer(self, answer: bytes, now: float) -> None:
        """Delivers a synthetic answer on the client's live link, or queues the answer for the next link.

        For a request that was pending at our FIN or arrived behind it. Counts in ``synthetic_answers``.
        """
        answer = self.mask_failed_save(answer)
        self.counters.synthetic_answers += 1
        if self.deliver is not None:
            self.deliver(answer)
            return
        self.carried.append(answer)
        if self.carried_since is None:
            self.carried_since = now

    def take_carried_answers(self) -> bytes:
        answers = b"".join(self.carried)
        self.carried.clear()
        self.carried_since = None
        return answers

    def as_dict(self) -> dict[str, Any]:
        """Returns the client's row of the status, with its counters. ``fenced`` appears as "stranded"."""
        return {
            "pid": self.identity.pid,
            "address": self.identity.address,
            "name": self.name,
            "kind": self.kind,
            "joined": self.joined,
            "connected": self.links > 0,
            "links": self.links,
            "waiting": self.waiting,
            "rank": self.rank,
            "provider": self.provider,
            "layerwise": self.traffic.layerwise,
            "recomputes": self.recomputes,
            "stranded": self.fenced,
            "stalled_ssd": self.has_stalled_ssd,
            "suspect_rank": self.traffic.suspects.rank,
            "broken_join": self.has_broken_join,
            "connected_since_unix_seconds": self.connected_unix_seconds,
            **self.counters.as_dict(),
        }


class ClientTable:
    """All known client processes, at most ``limit`` of them, and totals that never go down.

    A full table drops the entry that has been disconnected longest; its counts stay in the totals. Connected
    entries are never dropped: the connection limit bounds those.
    """

    def __init__(self, limit: int = MAX_TABLE_ENTRIES) -> None:
        self.log_accesses: Callable[[list[bytes]], None] | None = None  # given to new entries
        self.record_unanswered: Callable[[int, int], None] | None = None  # likewise
        self._limit = limit
        self._clients: dict[ProcessIdentity, ClientProcess] = {}
        self._evicted_counters = ClientCounters()

    def __iter__(self) -> Iterator[ClientProcess]:
        return iter(self._clients.values())

    def __len__(self) -> int:
        return len(self._clients)

    def get(self, identity: ProcessIdentity) -> ClientProcess | None:
        return self._clients.get(identity)

    def get_or_create(self, identity: ProcessIdentity, name: str, unix_seconds: float) -> ClientProcess:
        """Returns the client's entry. Creating a new entry may evict a disconnected client from a full table.

        ``name`` and ``unix_seconds`` do not update an existing entry.
        """
        client = self._clients.get(identity)
        if client is None:
            self._evict_if_full()
            client = ClientProcess(identity, name=name, connected_unix_seconds=unix_seconds)
            client.log_accesses = self.log_accesses
            client.record_unanswered = self.record_unanswered
            self._clients[identity] = client
        return client

    def forget_ended(self, is_alive: Callable[[ProcessIdentity], bool]) -> int:
        """Clears ``joined`` of the disconnected clients that no longer run, and returns their number.

        So nobody waits for them. Their entries stay.
        """
        ended = [c for c in self._clients.values() if c.joined and not c.links and not is_alive(c.identity)]
        for client in ended:
            client.joined = False
        return len(ended)

    def survivors(self) -> list[ClientProcess]:
        """Returns every process that has joined and is not known to have left or ended."""
        return [client for client in self._clients.values() if client.is_survivor]

    def totals(self) -> ClientCounters:
        """Returns the sum of all clients' counters, including evicted clients."""
        totals = dataclasses.replace(self._evicted_counters)
        for client in self._clients.values():
            totals.add(client.counters)
        return totals

    def _evict_if_full(self) -> None:
        """Removes the longest-disconnected clients until a new entry fits, and keeps their counts in the totals.

        Joined clients go last. Connected and waiting clients stay, even if the table remains full.
        """
        while len(self._clients) >= self._limit:
            idle = [c for c in self._clients.values() if not c.links and not c.waiting]
            if not idle:
                return
            # Those that have joined go last: a forgotten survivor would be admitted only as a newcomer.
            oldest = min(idle, key=lambda c: (c.joined, c.disconnected_at or 0.0))
            self._evicted_counters.add(oldest.counters)
            del self._clients[oldest.identity]
