"""Hundreds of providers that hold no memory, for the real MetaService and endpoint.

Each speaks the frames of MemCache 1.3.0's client, saves new keys, and keeps its list as a real one does. It also plays its
own endpoint, which records the list's status. ``Crowd.counts`` has what the gate must prevent: ``stale grants``.
"""

import asyncio
import collections
import itertools
import random
import struct
import time

from kvtierd.endpoint.gate.list_status import NOTICE_OPCODE, ListStatus, read_label, with_label
from kvtierd.endpoint.peers.hop import ANSWER_BYTES, Hello, HopReply, HopVerdict, Port
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import BLOB_BYTES, Opcode
from kvtierd.memcache.key_lists import DRAM, PLACE, READABLE, REMOVE, key_of
from tests.support import list_frames as frames

BLOCK_BYTES = 8 << 20
FULL_SHARE = 0.88  # just below the MetaService's threshold of eviction
REPLAYED_KEYS_A_REQUEST = 256
_KEY_PREFIX = b"Qwen3-32B-5f0c1d2e3a4b@pcp0@dcp0@head_or_tp_rank:3@"
_RANK_SPAN_BYTES = 1 << 40
_ANY_MEDIUM = 3
_PLACED_AT_RANDOM = 2  # among the flags of an allocation, as a real client sets them
_BLOB_REST = struct.pack("<HQQ", READABLE, 10_000, BLOCK_BYTES)  # state, lease and length


def _address_of(entry):
    return PLACE.unpack_from(entry)[1]


class SimulatedProvider(asyncio.Protocol):
    """One rank's link. ``listed`` has its list by key, and ``keys_at`` the listed key of each address."""

    def __init__(self, crowd, rank, blocks):
        self.crowd = crowd
        self.rank = rank
        self.blocks = blocks
        self.base = (rank + 1) * _RANK_SPAN_BYTES
        self.listed = {}
        self.keys_at = {}
        self.list_status = ListStatus.GATED
        self.transport = None
        self._decoder = framing.FrameDecoder()
        self._greeting = None
        self._calls = {}
        self._sequences = itertools.count(0x4000_0001)
        self._operations = itertools.count((rank << 32) + 1)

    async def connect(self, address, hello):
        """Connects through the master's endpoint as a client of the node in ``hello``, or directly without one."""
        while True:
            await asyncio.get_running_loop().create_connection(lambda: self, *address)
            if hello is None:
                break
            reply = HopReply.decode((await self._greet(hello.encode()))[:ANSWER_BYTES])
            if reply.verdict == HopVerdict.ACCEPTED:
                break
            self.transport.abort()
            await asyncio.sleep(0.2)
        handshake = framing.HANDSHAKE_MAGIC + bytes(4) + struct.pack("<Q", self.rank)
        assert await self._greet(handshake) == framing.HANDSHAKE_ACCEPTED

    def connection_made(self, transport):
        self.transport = transport

    async def _greet(self, data):
        self._greeting = asyncio.get_running_loop().create_future()
        self.transport.write(data)
        return await self._greeting

    def _call(self, request):
        """Sends the request, and returns the future of its answer."""
        _, opcode, _, sequence, _ = framing.HEADER.unpack_from(request)
        answer = self._calls[sequence, opcode] = asyncio.get_running_loop().create_future()
        self.transport.write(request)
        return answer

    def data_received(self, data):
        if self._greeting is not None and not self._greeting.done():
            self._greeting.set_result(data)
            return
        for opcode, sequence, raw in self._decoder.feed(data):
            if opcode == Opcode.REPLICATE:
                self.change_list(sequence, key_lists.replicated_changes(raw))
            elif opcode == NOTICE_OPCODE:
                self.list_status = read_label(raw)
                if sequence:
                    self.transport.write(raw)
            else:
                self._calls.pop((sequence, opcode)).set_result(raw)

    def change_list(self, sequence, changes):
        for operation, entry in changes:
            if operation != REMOVE:
                self._list(entry)
                self.crowd.counts["listed keys"] += 1
            elif self.listed.pop(key_of(entry), None) and self.keys_at[_address_of(entry)] == key_of(entry):
                self.keys_at[_address_of(entry)] = None
        self.crowd.counts["changes of lists"] += 1
        self.transport.write(key_lists.replicate_answer(sequence, [framing.RESULT_OK] * len(changes)))

    def _list(self, entry):
        self.listed[key_of(entry)] = entry
        self.keys_at[_address_of(entry)] = key_of(entry)

    async def register(self, *, ssds=False):
        """Brings its memory to the pool, nearly full, by a replay."""
        for block in self.crowd.random.sample(range(self.blocks), int(self.blocks * FULL_SHARE)):
            place = PLACE.pack(BLOCK_BYTES, self.base + block * BLOCK_BYTES, self.rank, DRAM)
            self._list(place + _BLOB_REST + self.crowd.new_key())
        entries = list(self.listed.values())
        parts = [
            entries[start : start + REPLAYED_KEYS_A_REQUEST]
            for start in range(0, len(entries), REPLAYED_KEYS_A_REQUEST)
        ]
        segment = (self.base, self.blocks * BLOCK_BYTES)
        for part in [*parts, []]:
            request = frames.register(next(self._sequences), part, self.rank, segment=segment, ssds=ssds)
            answer = await self._call(with_label(request, self.list_status))
            assert answer[framing.FIELDS_AT :].startswith(bytes(4)), answer.hex()

    async def save(self, key_count):
        """Saves so many new keys in one call, and returns the entries that it was granted."""
        crowd = self.crowd
        operation = next(self._operations)
        unplaced = [bytes(BLOB_BYTES) + crowd.new_key() for _ in range(key_count)]
        options = struct.pack("<QIHQII", BLOCK_BYTES, 1, _ANY_MEDIUM, 1, self.rank, _PLACED_AT_RANDOM)
        request = frames.allocate_batch(
            operation, unplaced, options=options, flags=_PLACED_AT_RANDOM, sequence=next(self._sequences)
        )
        began = time.monotonic()
        answer = await self._call(request)
        crowd.grant_seconds.append(time.monotonic() - began)
        granted = key_lists.parse_grant(Opcode.BATCH_ALLOC, request, answer).entries
        crowd.counts["refused keys"] += key_count - len(granted)
        crowd.counts["stale grants"] += sum(map(crowd.is_in_gated_list, granted))
        if granted:
            await self._call(frames.writes_ended(operation, granted, sequence=next(self._sequences)))
            crowd.counts["saved keys"] += len(granted)
        return granted


class Crowd:
    """The providers of one pool, with these ranks and so many blocks each."""

    def __init__(self, ranks, blocks, provider=SimulatedProvider):
        self.random = random.Random(0)
        self.providers = {rank: provider(self, rank, blocks) for rank in ranks}
        self.counts = collections.Counter()
        self.grant_seconds = []

    def new_key(self):
        return _KEY_PREFIX + self.random.randbytes(32).hex().encode()

    def is_in_gated_list(self, entry):
        """Whether a list that a later gate would take names this entry's memory."""
        _, address, rank, _ = PLACE.unpack_from(entry)
        owner = self.providers.get(rank)
        return (
            owner is not None and owner.list_status is ListStatus.GATED and bool(owner.keys_at.get(address))
        )

    async def join(self, address, cluster, node_of_rank, epoch=0):
        """Connects and registers all providers at the master's endpoint."""
        for rank, provider in self.providers.items():
            await provider.connect(address, Hello(Port.META, epoch, cluster, node_of_rank(rank), joined=True))
        await asyncio.gather(*(provider.register() for provider in self.providers.values()))

    async def save(self, seconds, *, keys_per_second, keys_a_call, writers):
        """Has random providers save at this rate, or slower if so many ``writers`` at once cannot keep it up."""
        idle = list(self.providers.values())
        began = time.monotonic()
        calls = itertools.count()

        async def write():
            while (due_seconds := next(calls) * keys_a_call / keys_per_second) < seconds:
                elapsed_seconds = time.monotonic() - began
                if elapsed_seconds >= seconds:
                    return
                await asyncio.sleep(max(0, due_seconds - elapsed_seconds))
                provider = idle.pop(self.random.randrange(len(idle)))
                await provider.save(keys_a_call)
                idle.append(provider)

        await asyncio.gather(*(write() for _ in range(writers)))

    def close(self):
        for provider in self.providers.values():
            if provider.transport is not None:
                provider.transport.abort()
