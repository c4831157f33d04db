"""Accounts for the frames of one link in batches. Pure.

Accounting for many frames in one loop, with warm processor caches, costs much less than doing it as each one passes.
Readers never see the delay: whatever a batch changes is behind a property, here or in ``ClientProcess``, that
accounts for the batch first.

Both sides make requests, and an answer has the sequence number and opcode of its request. So a frame is an answer if
the other side has such a request open, and otherwise a new request.
"""

import dataclasses
import math
import struct

from kvtierd.endpoint.clients import ClientProcess, ClientTraffic
from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS
from kvtierd.endpoint.relay.actions import HIT_LIFE_SECONDS
from kvtierd.endpoint.relay.in_flight import MAX_IN_FLIGHT, InFlightRequests
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import (
    COPY_OPCODES,
    DATA_OPCODES,
    LOOKUP_OPCODES,
    READ_OPCODES,
    WRITE_OPCODES,
    FramingError,
    Opcode,
    RequestId,
)

MAX_BATCH_FRAMES = 256
MAX_BATCH_BYTES = 128 * 1024
MAX_BATCH_SECONDS = 0.1  # checked at each frame; on an idle link the next tick ends the batch

# What happened to a frame. Plain numbers, because enum members are slow to look up.
RECEIVED = 0  # came from the client, and may be held or answered by the endpoint
FORWARDED = 1  # a request that was RECEIVED went to the server
CLIENT_TO_SERVER = 2  # both at once
SERVER_TO_CLIENT = 3

ACCESS_TIME = struct.Struct("<d")  # before each frame in the access log
_LOGGED_OPCODES = LOOKUP_OPCODES | READ_OPCODES | WRITE_OPCODES | {int(Opcode.REMOVE_ALL)}
_GRANTING_OPCODES = READ_OPCODES | WRITE_OPCODES
_REGISTER = int(Opcode.REGISTER)
_BATCH_QUERY = int(Opcode.BATCH_QUERY)
_LEASE = int(Opcode.BATCH_UPDATE_LEASE)


@dataclasses.dataclass(slots=True)
class _Copy:
    granted_at: float
    keys_left: int
    is_layerwise: bool


@dataclasses.dataclass(slots=True)
class OpenCopies:
    """One link's open saves and loads, by operation number.

    A copy counts as ended when its lease has, since some ends are never reported.
    """

    _copies: dict[int, _Copy] = dataclasses.field(default_factory=dict)  # oldest first

    def begin(self, operation: int, key_count: int, now: float, *, is_layerwise: bool = False) -> None:
        """Records a granted copy, and forgets the copies whose leases have expired."""
        copies = self._copies
        while copies:
            oldest = next(iter(copies))
            if now < copies[oldest].granted_at + LEASE_SECONDS:
                break
            del copies[oldest]
        copies[operation] = _Copy(now, key_count, is_layerwise)

    def end(self, operation: int, key_count: int) -> None:
        """Records that ``key_count`` keys are copied, and forgets the copy when no key is left.

        Ignores an unknown copy, such as one that began on the client's previous link.
        """
        copy = self._copies.get(operation)
        if copy is None:
            return
        copy.keys_left -= key_count
        if copy.keys_left <= 0:
            del self._copies[operation]

    def oldest_granted_at(self, now: float) -> float:
        """Returns when the oldest copy with an unexpired lease was granted; infinite if there is none."""
        times = [copy.granted_at for copy in self._copies.values()]
        return min((at for at in times if now < at + LEASE_SECONDS), default=math.inf)

    def last_lease_ends_at(self, *, only_layerwise: bool = False) -> float:
        """Returns when the last copy ends at the latest; in the past if there is none."""
        times = [copy.granted_at for copy in self._copies.values() if copy.is_layerwise or not only_layerwise]
        return max(times, default=-math.inf) + LEASE_SECONDS


@dataclasses.dataclass(slots=True)
class LinkActivity:
    """What the frames of a link say about the work under way."""

    busy_since: float  # when a request last went to a server with nothing to do
    forwarded_at: float  # when the last request went to the server
    requests: InFlightRequests = dataclasses.field(default_factory=InFlightRequests)
    # Those that the client has not answered.
    server_requests: set[RequestId] = dataclasses.field(default_factory=set)
    copies: OpenCopies = dataclasses.field(default_factory=OpenCopies)
    # For the requests in flight.
    requested_copies: dict[RequestId, tuple[int, bool]] = dataclasses.field(default_factory=dict)
    reading_keys: int = 0  # of the loads that the client has not completed
    loaded_at: float = -math.inf  # when a load was last granted or completed
    hit_at: float = -math.inf  # when a lookup last found a key, which a read may follow
    read_at: float = -math.inf  # when the last read went to the server
    queried_at: float = -math.inf  # when the client last made the lookup of a layer-wise engine
    registering_at: float = -math.inf  # when a part of its replay last went to the server
    replicated_at: float = -math.inf  # when it last answered a change of its list of keys
    last_register: RequestId | None = None  # the request that ends the client's registration
    last_lookup: RequestId | None = None  # only the latest lookup is timed
    last_lookup_at: float = 0.0


class FrameAccounting:
    """Collects frames, and applies them to the link's ``activity`` and to the client's counters."""

    __slots__ = ("_activity", "_batch", "_batch_bytes", "_client", "_due_at", "near_limit")

    def __init__(self, client: ClientProcess, now: float) -> None:
        self._client = client
        self._activity = LinkActivity(busy_since=now, forwarded_at=now)
        self._batch: list[tuple[int, bytes, float]] = []  # the arguments of each ``record``
        self._batch_bytes = 0
        self._due_at = now
        self.near_limit = False  # whether the requests of one more batch could exceed MAX_IN_FLIGHT

    @property
    def activity(self) -> LinkActivity:
        """The link's activity, after accounting for the open batch. Up to date until the next ``record``."""
        self._client.flush_batch()
        return self._activity

    def record(self, event: int, frame: bytes, now: float) -> None:
        """Adds a whole frame to the batch, and accounts for the batch if it is full or old."""
        batch = self._batch
        if not batch:
            # Before the append. From here on, ``flush_batch`` calls ``_account_batch`` once, which empties the batch.
            self._client.begin_batch(self._account_batch)
            self._due_at = now + MAX_BATCH_SECONDS
        batch.append((event, frame, now))
        self._batch_bytes += len(frame)
        if len(batch) >= MAX_BATCH_FRAMES or self._batch_bytes >= MAX_BATCH_BYTES or now >= self._due_at:
            self._client.flush_batch()

    def _account_batch(self) -> None:
        """Empties the batch into the link's activity, the client's counters, the access log and the sequence file.

        This is the one place where frames are accounted for, in every mode and state of the link.

        The loop runs for every frame. It uses local names, and notes forwarded requests itself, to save calls.
        """
        batch = self._batch
        self._batch = []
        self._batch_bytes = 0
        activity = self._activity
        traffic = self._client.traffic
        in_flight = activity.requests.in_flight
        loads = activity.requests.loads
        has_rank = bool(self._client.has_rank)
        server_requests = activity.server_requests
        read_header = framing.HEADER.unpack_from
        log_accesses = self._client.log_accesses
        accesses: list[bytes] = []
        for event, frame, at in batch:
            _, opcode, _, sequence, _ = read_header(frame)
            request = (sequence, opcode)

            # The server answers the client, or makes a request of its own.
            if event == SERVER_TO_CLIENT:
                key_count = in_flight.pop(request, None)
                if key_count is not None:
                    loads.pop(request, None)
                    _account_answer(activity, traffic, request, frame, key_count, at)
                elif len(server_requests) < MAX_IN_FLIGHT:
                    server_requests.add(request)
                    if opcode in COPY_OPCODES:
                        activity.copies.begin(-sequence, 1, at)  # negative, unlike the client's operations
                continue

            # The client answers the server.
            is_new = event != FORWARDED
            if is_new and server_requests and request in server_requests:
                server_requests.discard(request)
                if opcode == Opcode.REPLICATE:
                    activity.replicated_at = at
                elif opcode in COPY_OPCODES:
                    activity.copies.end(-sequence, 1)
                continue

            # The client makes a request. It counts even if the endpoint answers it.
            key_count = framing.key_count(opcode, frame)
            if is_new:
                _account_request(activity, traffic, request, frame, key_count, at)
            if event == RECEIVED:
                continue

            # The request goes to the server.
            if not in_flight:
                activity.busy_since = at
                activity.requested_copies.clear()  # of requests that were given up
            activity.forwarded_at = at
            in_flight[request] = key_count
            if framing.is_part_of_load(opcode, frame, has_rank=has_rank):
                loads[request] = at
            if opcode in LOOKUP_OPCODES:
                activity.last_lookup = request
                activity.last_lookup_at = at
            elif opcode in READ_OPCODES and key_count:
                activity.read_at = at
            elif opcode == _REGISTER and framing.ends_registration(frame):
                activity.last_register = request
            elif opcode == _REGISTER:
                activity.registering_at = at
            if opcode in _GRANTING_OPCODES and key_count:
                _, is_layerwise = activity.requested_copies[request] = framing.parse_copy_request(
                    opcode, frame
                )
                traffic.layerwise |= is_layerwise
            if log_accesses is not None and opcode in _LOGGED_OPCODES:
                accesses += (ACCESS_TIME.pack(at), frame)

        if accesses and log_accesses is not None:
            log_accesses(accesses)
        self.near_limit = len(in_flight) + MAX_BATCH_FRAMES > MAX_IN_FLIGHT
        if self._client.record_unanswered is not None:
            self._client.record_unanswered(
                self._client.identity.pid, _oldest_unanswered(activity.requests, traffic)
            )


def _oldest_unanswered(requests: InFlightRequests, traffic: ClientTraffic) -> int:
    """Returns the sequence number from which on requests would be lost if the endpoint were killed now."""
    oldest = traffic.numbers.oldest_unseen
    # The collections keep the order of insertion, so the first entry of each is the oldest.
    for first_held, _, _ in requests.held[:1] + requests.held_loads[:1]:
        oldest = min(oldest, first_held.sequence)
    if requests.in_flight:
        first_sequence, _ = next(iter(requests.in_flight))
        oldest = min(oldest, first_sequence)
    return oldest


def _account_request(
    activity: LinkActivity,
    traffic: ClientTraffic,
    request: RequestId,
    frame: bytes,
    key_count: int,
    at: float,
) -> None:
    """Counts a client's request and its keys, notes its sequence number, and ends the copies that it finishes.

    A REGISTER request that brings memory marks the client as a provider.
    """
    sequence, opcode = request
    traffic.numbers.record_arrival(sequence, at)
    counters = traffic.counters
    counters.requests += 1
    if opcode in DATA_OPCODES:
        traffic.seen_data_request = True
        if opcode in LOOKUP_OPCODES:
            counters.lookups += key_count
        elif opcode in READ_OPCODES:
            counters.reads += key_count
            counters.loads += key_count > 0
    elif opcode == _REGISTER and framing.brings_memory(frame):
        traffic.provider = True
    if opcode == _BATCH_QUERY:
        activity.queried_at = at
        traffic.has_queried = True
    finished_keys = framing.count_finished_keys(opcode, frame)
    if not finished_keys:
        return
    for operation, keys in framing.finished_operations(opcode, frame, finished_keys).items():
        activity.copies.end(operation, keys)
    if framing.finishes_read(opcode, frame):
        # A load that began on the client's previous link may finish on this one, which has not counted it.
        activity.reading_keys = max(0, activity.reading_keys - finished_keys)
        activity.loaded_at = at
    else:
        _account_ended_writes(traffic, frame, finished_keys, at)


def _account_ended_writes(traffic: ClientTraffic, update: bytes, key_count: int, at: float) -> None:
    """Counts the saves whose end a BATCH_UPDATE request reports. Its keys are parsed only around failures."""
    counters = traffic.counters
    counters.ended_writes += key_count
    failed_keys = key_lists.count_failed_writes(update, key_count)
    if not failed_keys and not traffic.suspects.has_suspects(at):
        return
    try:
        writes = key_lists.ended_writes(update)
    except FramingError:  # the layout of another version of MemCache
        counters.failed_writes += failed_keys
        return
    failed_ranks = [rank for rank, _, _, has_succeeded in writes if not has_succeeded]
    counters.failed_writes += len(failed_ranks)
    if failed_ranks:
        traffic.suspects.record_failure(set(failed_ranks), at)
    elif writes:
        _, _, operation, _ = writes[0]
        traffic.suspects.record_success({rank for rank, _, _, _ in writes}, key_lists.writer_rank(operation))


def _account_answer(
    activity: LinkActivity,
    traffic: ClientTraffic,
    request: RequestId,
    frame: bytes,
    key_count: int,
    at: float,
) -> None:
    """Counts the hits and grants in the server's answer for ``key_count`` keys, and opens the granted copy.

    A layer-wise load queries its keys, leases them and queries them again. Both queries look like lookups and were
    counted as such. They are taken out of the counters here, as soon as they turn out to be a part of a load.
    """
    _, opcode = request
    counters = traffic.counters
    hits_before = counters.lookup_hits
    granted_keys = 0  # the client now copies these, and ends the copy with a further request
    is_query_after_lease = opcode == _BATCH_QUERY and key_count == traffic.last_leased_keys
    if is_query_after_lease:
        counters.lookups -= key_count
        traffic.last_leased_keys = 0
    elif opcode in LOOKUP_OPCODES:
        hits = framing.count_lookup_hits(opcode, frame, key_count)
        counters.lookup_hits += hits
        traffic.last_found_keys = hits if opcode == _BATCH_QUERY else 0
    elif opcode in WRITE_OPCODES:
        granted_keys = framing.count_granted_keys(opcode, frame, key_count)
        counters.writes += granted_keys
    elif opcode in READ_OPCODES:
        granted_keys = framing.count_granted_keys(opcode, frame, key_count)
        counters.read_hits += granted_keys
        counters.granted_loads += granted_keys == key_count > 0
        if at > activity.loaded_at + HIT_LIFE_SECONDS:
            activity.reading_keys = 0  # the end of those copies was never reported
        activity.reading_keys += granted_keys
        activity.loaded_at = at

    if opcode == _LEASE:
        queried_before_lease = min(granted_keys, traffic.last_found_keys)
        counters.lookups -= queried_before_lease
        counters.lookup_hits -= queried_before_lease
        traffic.last_found_keys -= queried_before_lease
        traffic.last_leased_keys = granted_keys

    operation, is_layerwise = activity.requested_copies.pop(request, (0, False))
    if granted_keys:
        activity.copies.begin(operation, granted_keys, at, is_layerwise=is_layerwise)
    if counters.lookup_hits > hits_before:
        activity.hit_at = at
    if request == activity.last_lookup:
        counters.timed_lookups += 1
        counters.lookup_microseconds += round(1e6 * (at - activity.last_lookup_at))
