"""Traffic patterns and faults, each with the required gain in hit rate and the allowed number of actions."""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable

from tests.sim.pool.world import GIB, MIB

VALUE = 16 * MIB
LOOKUPS_PER_TICK = 60  # lookups: 3 a second


@functools.cache
def weights(count, exponent):
    return tuple(itertools.accumulate(1 / (i + 1) ** exponent for i in range(count)))


def zipf(world, count, exponent, lookups=LOOKUPS_PER_TICK, *, name="z", size=VALUE, writer_rank=None):
    for key in world.rng.choices(range(count), cum_weights=weights(count, exponent), k=lookups):
        yield (name, key), size, writer_rank


def fresh(world, now, lookups, *, size=VALUE):
    """Keys that nobody asks for again."""
    for i in range(lookups):
        yield ("once", now, i), size, None


@dataclasses.dataclass(frozen=True)
class Scenario:
    """``gain``: hit rate that acting must bring at least; ``max_turns``: changes of direction at most."""

    name: str
    traffic: Callable
    gain: float
    max_actions: int
    max_turns: int = 0
    min_actions: int = 0
    events: Callable | None = None
    hours: float = 6.0
    pool: tuple = (("a", 16 * GIB), ("b", 16 * GIB))
    hosts: tuple = (("a", 128 * GIB, 60 * GIB), ("b", 256 * GIB, 160 * GIB))
    thresholds: tuple = (90, 80)
    engines: int = 0
    failing: float = 0.0
    action_seconds: float = 60.0
    quiet_at_the_end: bool = True
    curve: bool = False
    max_final_gib: float = math.inf  # of the pool at the end


def small_pool(world, now):
    return zipf(world, 20_000, 0.8)


def fitting(world, now):
    return zipf(world, 2_500, 0.8)


def bursts(world, now):
    """A pool that fits, and every 40 minutes 4 minutes of keys that are asked for once."""
    yield from zipf(world, 1_500, 0.9)
    if now % 2400 < 240:
        yield from fresh(world, now, 60)


def lukewarm(world, now):
    """Evicts, but less than the level; misses much."""
    yield from zipf(world, 300, 0.9, 15)
    yield from fresh(world, now, 8)


def diurnal(world, now):
    """Between a pool that fits and one that is far too small, once in 4 hours."""
    swing = 0.5 - 0.5 * math.cos(2 * math.pi * now / (4 * 3600))
    return zipf(world, int(2_000 + 16_000 * swing), 0.8, int(20 + 60 * swing))


def scan(world, now):
    """Round and round over much more than the pool: least recently used is always what comes next."""
    start = int(now / 20) * LOOKUPS_PER_TICK
    for i in range(LOOKUPS_PER_TICK):
        yield ("scan", (start + i) % 60_000), VALUE, None


def cliff(world, now):
    """Round and round over what fits after three steps, and not before."""
    start = int(now / 20) * LOOKUPS_PER_TICK
    for i in range(LOOKUPS_PER_TICK):
        yield ("loop", (start + i) % (47 * GIB // VALUE)), VALUE, None


def one_hit_wonders(world, now):
    """A small hot set, and twice as many keys that never come again."""
    yield from zipf(world, 500, 0.9, 20)
    yield from fresh(world, now, 40)


def scan_between(world, now):
    """A working set that is a little too large, with a scan of an hour in the middle."""
    yield from zipf(world, 6_000, 0.8, 40)
    if 2 * 3600 <= now < 3 * 3600:
        yield from fresh(world, now, 60)


def large_values(world, now):
    """2 % of the pool each; at 99 % they never lead to an eviction."""
    return zipf(world, 120, 0.9, 20, size=660 * MIB)


def medium_values(world, now):
    """An eighth of the smallest rank each, and 0.4 % of the pool."""
    return zipf(world, 350, 0.8, 30, size=128 * MIB)


def one_sided(world, now):
    """The only writer holds a's part of the pool, which is small."""
    return zipf(world, 3_000, 0.8, writer_rank=0)


def one_sided_scan(world, now):
    """The only writer holds most of the pool, so the other node's part is far emptier. No memory would help."""
    return ((key, size, 0) for key, size, _ in scan(world, now))


def shrinking(world, now):
    """Far too much for the pool, and after three hours very little."""
    return small_pool(world, now) if now < 3 * 3600 else zipf(world, 500, 0.9)


def purged(world, now):
    """Values never expire, so only a purge shows that the pool has become too large."""
    if now == 3 * 3600:
        world.pool.purge()


def follows_advice(world, _now):
    """An operator who gives the pool a host's room as soon as idle-memory advises it, once for each host."""
    grown = {segment.node for segment in world.pool.segments if segment.unit == "advised"}
    for host in world.hosts:
        advice = [
            p for _, p in world.advice if p.rule == "idle-memory" and p.reason.startswith(f"{host.node} has")
        ]
        if advice and host.node not in grown:
            host.other_bytes += advice[0].numbers["room_bytes"]
            world.pool.join(host.node, "advised", advice[0].numbers["room_bytes"])


def short_later(world, now):
    """After three hours something else needs b's memory."""
    world.hosts[1].other_bytes = (160 if now < 3 * 3600 else 234) * GIB


def room_moves(world, now):
    """After three hours something else needs b's memory, and a has some to spare."""
    short_later(world, now)
    world.hosts[0].other_bytes = (100 if now < 3 * 3600 else 40) * GIB


def tide(world, now):
    """Something needs b's memory for a quarter of every hour."""
    world.hosts[1].other_bytes = (160 if now % 3600 < 2700 else 234) * GIB


def spikes(world, now):
    """Once b has holders, its memory is short for a moment every five minutes."""
    world.hosts[1].other_bytes = (234 if now > 2 * 3600 and now % 300 == 0 else 160) * GIB


def blind(world, now):
    """The MetaService's figures stand still, at their worst, from a moment on."""
    if now >= 1400:
        world.pool_frozen_at = now


def losing_engines(world, now):
    """Every engine loses its registration a few minutes after it has come back."""
    if now % 300 == 0:
        for engine in world.engines[:-1]:
            if engine.ready:
                engine.registered = False


def paused(world, now):
    world.paused = True


B_FULL = (("a", 128 * GIB, 100 * GIB), ("b", 256 * GIB, 160 * GIB))
UNEQUAL = (("a", 1 * GIB), ("a", 15 * GIB), ("b", 16 * GIB))

SCENARIOS = [
    Scenario("too small", small_pool, gain=0.05, min_actions=2, max_actions=8),
    Scenario("fits", fitting, gain=-0.001, max_actions=0),
    Scenario("bursts", bursts, gain=-0.001, max_actions=0),
    Scenario("lukewarm", lukewarm, gain=-0.001, max_actions=0),
    Scenario("diurnal", diurnal, gain=0.03, min_actions=1, max_actions=8, hours=8.0, quiet_at_the_end=False),
    Scenario("scan", scan, gain=-0.001, max_actions=2),
    Scenario("one-hit wonders", one_hit_wonders, gain=0.0, max_actions=4),
    Scenario("scan between", scan_between, gain=0.0, max_actions=5),
    Scenario("large values", large_values, gain=0.03, min_actions=1, max_actions=8, thresholds=(99, 90)),
    Scenario("one-sided", one_sided, gain=-0.001, max_actions=0, pool=(("a", 8 * GIB), ("b", 24 * GIB))),
    Scenario("one-sided scan", one_sided_scan, gain=-0.001, max_actions=2, pool=(("a", 28 * GIB), ("b", 4 * GIB))),
    Scenario("unequal ranks", medium_values, gain=0.02, min_actions=4, max_actions=4, pool=UNEQUAL, thresholds=(70, 60),
             hours=8.0),
    Scenario("traffic shrinks", shrinking, gain=0.0, min_actions=6, max_actions=10, max_turns=1, events=purged, hours=10.0,
             quiet_at_the_end=False, max_final_gib=32),
    Scenario("advice followed", fitting, gain=0.04, max_actions=0, events=follows_advice, curve=True),
    Scenario("advice on a scan", scan, gain=-0.001, max_actions=0, events=follows_advice, curve=True, max_final_gib=32),
    Scenario("room moves", small_pool, gain=0.05, min_actions=3, max_actions=12, max_turns=2, events=room_moves,
             hosts=B_FULL, quiet_at_the_end=False),
    Scenario("memory gets short", small_pool, gain=0.02, min_actions=3, max_actions=12, max_turns=1,
             events=short_later, hosts=B_FULL),
    Scenario("tide", small_pool, gain=-0.01, min_actions=2, max_actions=8, max_turns=1, events=tide, hosts=B_FULL,
             quiet_at_the_end=False),
    Scenario("spikes of memory", small_pool, gain=0.05, min_actions=2, max_actions=8, events=spikes),
    Scenario("figures stand still", small_pool, gain=-0.001, max_actions=0, events=blind),
    Scenario("engines get lost", fitting, gain=-0.001, min_actions=4, max_actions=24, events=losing_engines, engines=6,
             quiet_at_the_end=False),
    Scenario("actions fail", small_pool, gain=-0.001, min_actions=2, max_actions=8, failing=1.0,
             quiet_at_the_end=False),
    Scenario("slow actions", small_pool, gain=0.03, min_actions=1, max_actions=8, action_seconds=840.0,
             quiet_at_the_end=False),
    # After four steps the pool is at the rule's threshold, so the fifth may come hours later.
    Scenario("too small, curve", small_pool, gain=0.05, min_actions=2, max_actions=5, curve=True, hours=18),
    Scenario("scan, curve", scan, gain=-0.001, max_actions=0, curve=True),
    Scenario("wonders, curve", one_hit_wonders, gain=0.0, max_actions=0, curve=True),
    Scenario("cliff, curve", cliff, gain=0.6, min_actions=3, max_actions=4, curve=True),
    Scenario("paused", small_pool, gain=-0.001, max_actions=0, events=paused),
]  # fmt: skip
