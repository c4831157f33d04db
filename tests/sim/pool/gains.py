"""``python -m tests.sim.pool.gains``: each rule for the pool, switched off and on; exits 1 if one gains nothing."""

import argparse
import dataclasses
import statistics
import sys
from unittest import mock

from kvtierd.policy.rules import pool
from kvtierd.settings.policy import PolicySettings
from tests.sim.pool.scenarios import SCENARIOS
from tests.sim.pool.world import GIB, TICK_SECONDS, World

MOVING = "host-short's move"  # not a rule: without it, host-short only removes holders


@dataclasses.dataclass(frozen=True)
class Outcome:
    hit_percent: float
    final_gib: float
    starved_minutes: float


@dataclasses.dataclass(frozen=True)
class Claim:
    """In ``scenario``, ``rule`` changes a field of the outcome by ``change`` or further in that direction."""

    rule: str
    scenario: str
    field: str
    change: float

    def holds(self, without, with_):
        return (getattr(with_, self.field) - getattr(without, self.field)) / self.change >= 1


CLAIMS = [
    Claim("pool-small", "too small, curve", "hit_percent", 10),
    Claim("idle-memory", "advice followed", "hit_percent", 4),
    Claim("thresholds", "large values", "hit_percent", 2),
    Claim("thresholds", "unequal ranks", "hit_percent", 4),
    Claim("pool-idle", "traffic shrinks", "final_gib", -32),
    Claim("host-short", "memory gets short", "starved_minutes", -120),
    Claim(MOVING, "room moves", "hit_percent", 1),
]


def outcome(scenario, seeds, off=()):
    worlds = [World(scenario, seed, policy=PolicySettings(off=off)).run() for seed in seeds]
    return Outcome(
        statistics.mean(100 * world.hit_rate for world in worlds),
        statistics.mean(world.pool.capacity_bytes / GIB for world in worlds),
        statistics.mean(world.starved_ticks * TICK_SECONDS / 60 for world in worlds),
    )


def measure(claim, seeds):
    """The mean outcomes without and with the rule. All other rules are on in both."""
    scenario = next(s for s in SCENARIOS if s.name == claim.scenario)
    if claim.rule == MOVING:
        with mock.patch.object(pool, "Rebalance", lambda _add, remove: remove):
            without = outcome(scenario, seeds)
    else:
        without = outcome(scenario, seeds, off=(claim.rule,))
    return without, outcome(scenario, seeds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(1, parser.parse_args().seeds + 1)
    print(f"{'RULE':<18} {'SCENARIO':<18} {'HITS, %':>14} {'POOL, GiB':>14} {'STARVED, min':>14}  GAINS")
    bad = 0
    for claim in CLAIMS:
        without, with_ = measure(claim, seeds)
        pairs = zip(dataclasses.astuple(without), dataclasses.astuple(with_), strict=True)
        columns = " ".join(f"{before:5.1f} -> {after:5.1f}" for before, after in pairs)
        gains = claim.holds(without, with_)
        bad += not gains
        print(f"{claim.rule:<18} {claim.scenario:<18} {columns}  {'yes' if gains else 'NO'}", flush=True)
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
