"""What a burst of held saves costs the reuse gate, with few providers and with many. ``bench.warm_pool`` reports it.

Only the gate's code runs, with made-up frames. Its clock is the processor time, and the providers answer at once.
"""

import math
import random
import statistics
import time

from bench.report import Row
from kvtierd.endpoint.gate.list_status import ListStatus, with_label
from kvtierd.endpoint.gate.outbox import Side
from kvtierd.endpoint.gate.reuse import ReuseGate
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Opcode
from tests.support import list_frames as frames

WRITERS = 128
KEYS_A_SAVE = 128
BLOCK_BYTES = 1 << 20
FEW_PROVIDERS = 8
MANY_PROVIDERS = 128
PAIRS = 9
TICK_SECONDS = 0.02


def _entry(rng: random.Random, rank: int, slot: int) -> bytes:
    entry: bytes = frames.entry(rng.randbytes(56).hex().encode(), slot * BLOCK_BYTES, BLOCK_BYTES, rank)
    return entry


def _full_gate(rng: random.Random, slots_by_rank: list[int]) -> ReuseGate:
    """Returns a gate whose providers list an entry in each of so many slots. A provider's link is its rank."""
    gate = ReuseGate()
    gate.on = True
    for rank, slot_count in enumerate(slots_by_rank):
        listed = [_entry(rng, rank, slot) for slot in range(slot_count)]
        gate.receive(rank, Side.CLIENT, with_label(frames.register(1, listed, rank), ListStatus.GATED), 0.0)
        gate.receive(rank, Side.SERVER, frames.success(Opcode.UNREGISTER, 0), 0.0)
        gate.receive(rank, Side.CLIENT, frames.register(2, rank=rank), 0.0)
        gate.receive(rank, Side.SERVER, frames.success(Opcode.REGISTER, 2), 0.0)
    gate.resume_if_copies_ended(copying_since=math.inf, seen_at=1.0, now=1.0)
    gate.outbox.clear()
    return gate


def _run_burst(provider_count: int, seed: int) -> tuple[float, int]:
    """Has all writers save at once, each into listed memory of random providers. Returns seconds and refusals."""
    rng = random.Random(seed)
    used_slots = [0] * provider_count
    saves = []
    for _ in range(WRITERS):
        entries = []
        for rank in rng.choices(range(provider_count), k=KEYS_A_SAVE):
            entries.append(_entry(rng, rank, used_slots[rank]))
            used_slots[rank] += 1
        saves.append((frames.allocate_batch(1, entries), frames.grant_batch(1, entries)))
    gate = _full_gate(rng, used_slots)

    began = ticked_at = time.process_time()
    for writer, (request, grant) in enumerate(saves):
        gate.receive(f"writer {writer}", Side.CLIENT, request, time.process_time())
        gate.receive(f"writer {writer}", Side.SERVER, grant, time.process_time())
    answered_saves = 0
    while gate.outbox:
        link, _, frame = gate.outbox.popleft()
        _, opcode, _, sequence, _ = framing.HEADER.unpack_from(frame)
        now = time.process_time()
        answered_saves += opcode == Opcode.BATCH_ALLOC
        if opcode == Opcode.REPLICATE:
            change_count = int.from_bytes(frame[framing.FIELDS_AT : framing.FIELDS_AT + 8], "little")
            gate.receive(link, Side.CLIENT, frames.success(opcode, sequence, change_count), now)
        if now >= ticked_at + TICK_SECONDS:
            gate.tick(now)
            ticked_at = now
    assert answered_saves == gate.counters.held_saves == WRITERS
    return time.process_time() - began, gate.counters.refused_saves


def burst_row() -> Row:
    pairs = [(_run_burst(FEW_PROVIDERS, seed), _run_burst(MANY_PROVIDERS, seed)) for seed in range(PAIRS)]
    ratio = statistics.median(many_seconds / few_seconds for (few_seconds, _), (many_seconds, _) in pairs)
    refused = sum(refusals for pair in pairs for _, refusals in pair)
    return Row(
        f"CPU of a burst of held saves, {MANY_PROVIDERS} providers beside {FEW_PROVIDERS}",
        f"{ratio:.2f} x, {refused} refused",
        "<= 1.5 x, 0",
        ratio <= 1.5 and not refused,
    )
