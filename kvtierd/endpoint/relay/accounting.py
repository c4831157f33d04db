"""Accounts for the frames of one link in batches. Pure.

Accounting for many frames in one loop, with warm processor caches, costs much less than doing it as each one passes.
Readers never see the delay: whatever a batch changes is behind a property, here or in ``ClientProcess``, that
accounts for the batch first.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import struct

from kvtierd.endpoint.clients import ClientProcess, ClientTraffic
from kvtierd.endpoint.relay.in_flight import MAX_IN_FLIGHT, InFlightRequests, Key
from kvtierd.memcache import framing
from kvtierd.memcache.framing import DATA_OPCODES, LOOKUP_OPCODES, READ_OPCODES, WRITE_OPCODES, Opcode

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
_REGISTER, _BATCH_QUERY, _LEASE = map(int, (Opcode.REGISTER, Opcode.BATCH_QUERY, Opcode.BATCH_UPDATE_LEASE))


@dataclasses.dataclass(slots=True)
class LinkActivity:
    """What the frames of a link say about the work under way."""

    busy_since: float  # when a request last went to a server with nothing to do
    forwarded_at: float  # when the last request went to the server
    requests: InFlightRequests = dataclasses.field(default_factory=InFlightRequests)
    server_requests: set[Key] = dataclasses.field(default_factory=set)  # that the client has not answered
    begun_keys: int = 0  # of puts, gets and leases that the client has not completed
    layerwise_at: float = -math.inf  # when the last layer-wise save or load began
    hit_at: float = -math.inf  # when a lookup last found a key, which a read may follow
    read_at: float = -math.inf
    queried_at: float = -math.inf  # when the client last made the lookup of a layer-wise engine
    last_register: Key | None = None  # the request that ends the client's registration
    last_lookup: Key | None = None
    last_lookup_at: float = 0.0


class FrameAccounting:
    """Collects frames, and applies them to the link's ``activity`` and to the client's counters."""

    __slots__ = ("_activity", "_batch", "_batch_bytes", "_client", "_due_at", "near_limit")

    def __init__(self, client: ClientProcess, now: float) -> None:
        self._client = client
        self._activity = LinkActivity(now, now)
        self._batch: list[tuple[int, bytes, float]] = []
        self._batch_bytes = 0
        self._due_at = now
        self.near_limit = False  # whether the requests of one more batch could exceed MAX_IN_FLIGHT

    @property
    def activity(self) -> LinkActivity:
        """Up to date until the next ``record``."""
        self._client.catch_up()
        return self._activity

    def record(self, event: int, frame: bytes, now: float) -> None:
        """Adds a whole frame to the batch."""
        batch = self._batch
        if not batch:
            self._client.defer(self._account_batch)
            self._due_at = now + MAX_BATCH_SECONDS
        batch.append((event, frame, now))
        self._batch_bytes += len(frame)
        if len(batch) >= MAX_BATCH_FRAMES or self._batch_bytes >= MAX_BATCH_BYTES or now >= self._due_at:
            self._client.catch_up()

    def _account_batch(self) -> None:
        """The one place where frames are accounted for, in every mode and state of the link."""
        batch = self._batch
        self._batch = []
        self._batch_bytes = 0
        activity = self._activity
        traffic = self._client.traffic
        in_flight = activity.requests.in_flight
        server_requests = activity.server_requests
        read_header = framing.HEADER.unpack_from
        log_accesses = self._client.log_accesses
        accesses: list[bytes] = []
        for event, frame, at in batch:
            _, opcode, _, sequence, _ = read_header(frame)
            key = (sequence, opcode)
            if event == SERVER_TO_CLIENT:
                keys = in_flight.pop(key, None)
                if keys is not None:
                    hits = traffic.counters.lookup_hits
                    activity.begun_keys += _count_answer(traffic, opcode, frame, keys)
                    if traffic.counters.lookup_hits > hits:
                        activity.hit_at = at
                    if key == activity.last_lookup:
                        traffic.counters.timed_lookups += 1
                        traffic.counters.lookup_microseconds += round(1e6 * (at - activity.last_lookup_at))
                elif len(server_requests) < MAX_IN_FLIGHT:
                    server_requests.add(key)
            elif server_requests and event != FORWARDED and key in server_requests:
                server_requests.discard(key)
            else:
                keys = framing.key_count(opcode, frame)
                if event != FORWARDED:
                    traffic.numbers.note(sequence, at)
                    _count_request(traffic, opcode, frame, keys)
                    if opcode == _BATCH_QUERY:
                        activity.queried_at = at
                        traffic.queries = True
                    activity.begun_keys = max(0, activity.begun_keys - framing.finished_keys(opcode, frame))
                if event != RECEIVED:
                    if not in_flight:
                        activity.busy_since = at
                    activity.forwarded_at = at
                    in_flight[key] = keys
                    if opcode in LOOKUP_OPCODES:
                        activity.last_lookup = key
                        activity.last_lookup_at = at
                    elif opcode in READ_OPCODES and keys:
                        activity.read_at = at
                    if framing.begins_layerwise_copy(opcode, frame):
                        activity.layerwise_at = at
                        traffic.layerwise = True
                    if log_accesses is not None and opcode in _LOGGED_OPCODES:
                        accesses += ACCESS_TIME.pack(at), frame
                    elif opcode == _REGISTER and framing.ends_registration(frame):
                        activity.last_register = key
        if accesses and log_accesses is not None:
            log_accesses(accesses)
        self.near_limit = len(in_flight) + MAX_BATCH_FRAMES > MAX_IN_FLIGHT
        if self._client.record_unanswered is not None:
            waiting = [frame.sequence for frame, _, _ in activity.requests.held[:1]]
            waiting += [sequence for sequence, _ in itertools.islice(in_flight, 1)]
            self._client.record_unanswered(
                self._client.identity.pid, min([*waiting, traffic.numbers.oldest_unseen])
            )


def _count_request(traffic: ClientTraffic, opcode: int, frame: bytes, keys: int) -> None:
    counters = traffic.counters
    counters.requests += 1
    if opcode in DATA_OPCODES:
        traffic.seen_data_request = True
        if opcode in LOOKUP_OPCODES:
            counters.lookups += keys
        elif opcode in READ_OPCODES:
            counters.reads += keys
    elif opcode == _REGISTER and framing.brings_memory(frame):
        traffic.provider = True


def _count_answer(traffic: ClientTraffic, opcode: int, frame: bytes, keys: int) -> int:
    """Returns for how many keys the client has begun a copy that it will end with a further request."""
    counters = traffic.counters
    granted = 0
    if opcode == _BATCH_QUERY and keys == traffic.last_leased_keys:  # a load asks again, under its leases
        counters.lookups -= keys
        traffic.last_leased_keys = 0
    elif opcode in LOOKUP_OPCODES:
        hits = framing.lookup_hits(opcode, frame, keys)
        counters.lookup_hits += hits
        traffic.last_found_keys = hits if opcode == _BATCH_QUERY else 0
    elif opcode in WRITE_OPCODES:
        granted = framing.granted_keys(opcode, frame, keys)
        counters.writes += granted
    elif opcode in READ_OPCODES:
        granted = framing.granted_keys(opcode, frame, keys)
        counters.read_hits += granted
    if opcode == _LEASE:  # the query before it was the beginning of this load
        asked_again = min(granted, traffic.last_found_keys)
        counters.lookups -= asked_again
        counters.lookup_hits -= asked_again
        traffic.last_found_keys = traffic.last_found_keys - asked_again
        traffic.last_leased_keys = granted
    return granted
