"""``python -m tests.sim.benefit.run``: the verdict on scripted traffic, against the same requests without a pool."""

import argparse
import collections
import dataclasses
import math

from tests.sim.benefit.engine import ENGINES, Traffic, benefits, between, mean_ttft_seconds

CLEAR_EFFECT = 0.15  # of the mean TTFT; a smaller one need not be found
TRIAL_SECONDS = 3600


def phases(first, second):
    return lambda at: second if at // 300 % 2 else first


def mostly_long(*, hits):
    return lambda chance, hit: between(
        chance, *((6000, 8000) if (hit == hits) == (chance.random() < 0.85) else (600, 800))
    )


def short(chance, hit):
    return between(chance, 300, 600)


def busy(load, rate, **more):
    return Traffic(load, rate=lambda at: rate, length=short, seconds=1800, **more)


CASES = {
    "fast pool": Traffic(0.1),
    "slow pool": Traffic(2),
    "as fast as computing": Traffic(1),
    "hits are long": Traffic(0.4, length=mostly_long(hits=True)),
    "hits are short": Traffic(2, length=mostly_long(hits=False)),
    "hits in the rush": Traffic(0.4, rate=phases(0.25, 2), share=phases(0.25, 0.8)),
    "misses in the rush": Traffic(2, rate=phases(0.2, 1.3), share=phases(0.6, 0.05)),
    "hits on a slow host": Traffic(0.3, slowdown=phases(1, 3), share=phases(0.2, 0.8)),
    "some loads stall": Traffic(0.1, lambda c: 10.0 * (c.random() < 0.25), rate=lambda at: 0.2),
    "hits in bursts": Traffic(0.5, rate=lambda at: 0.15, burst=lambda hit: 8 if hit else 1),
    "misses in bursts": Traffic(1.5, rate=lambda at: 0.1, burst=lambda hit: 1 if hit else 8),
    "no like lengths": Traffic(0.5, length=lambda c, hit: 8000 if hit else 500),
    "overloaded": Traffic(0.5, rate=lambda at: 3, seconds=1200),
    "two a second": Traffic(0.1, rate=lambda at: 2, length=lambda c, hit: between(c, 1000, 2000)),
    "trial, fast pool": Traffic(0.1, detach_at=2400),
    "trial, only hits": Traffic(2, share=lambda at: 1, detach_at=2400),
    "trial, slow lookups": Traffic(0.1, lookup_seconds=0.4, share=lambda at: 0.15, detach_at=2400),
    "trial, busy": Traffic(3, rate=lambda at: 6, length=short, detach_at=900, seconds=1800),
    "slow lookups": Traffic(0.1, lookup_seconds=0.4, share=lambda at: 0.15),
    "slow lookups, many hits": Traffic(0.1, lookup_seconds=0.08, share=lambda at: 0.6),
    "busy, fast pool": busy(0.1, 10),
    "busy, slow pool": busy(3, 5),
    "busy, slow lookups": busy(0.1, 5, lookup_seconds=0.08),
    "busy, hits on a slow host": busy(0.2, 6, slowdown=phases(1, 2), share=phases(0.2, 0.8)),
    "busy, misses on a slow host": busy(3, 3, slowdown=phases(1, 2), share=phases(0.7, 0.2)),
    "busy, hits in bursts": busy(0.4, 2, burst=lambda hit: 8 if hit else 1),
    "busy, misses in bursts": busy(4, 1, burst=lambda hit: 1 if hit else 8),
    "busy, all lengths": Traffic(0.2, rate=lambda at: 3, length=lambda c, hit: between(c, 100, 8000)),
    "busy, slow loads relieve": busy(3, 13),
    "busy, as fast as computing": busy(1, 8),
    "saturated": busy(0.2, 20),
}  # fmt: skip


def saved_share(traffic, engine, seed):
    on, off = (
        mean_ttft_seconds(dataclasses.replace(traffic, detach_at=at), engine, seed) for at in (math.inf, 0)
    )
    return 1 - on / off


def is_right(verdict, saved):
    return {"pays": saved > 0, "harms": saved < 0, "neutral": abs(saved) < 0.1, "unknown": True}[verdict]


def outcome(case, engine, seed):
    """Runs a case, then switches L3 off if there is no verdict yet. A wrong verdict at any time counts."""
    traffic, previous = CASES[case], None
    saved = saved_share(traffic, engine, seed)
    longer = dataclasses.replace(
        traffic, detach_at=min(traffic.detach_at, traffic.seconds), seconds=traffic.seconds + TRIAL_SECONDS
    )
    for at, found in enumerate(benefits(longer, engine, seed), 1):
        if found and (found is not previous or at >= traffic.seconds) and not is_right(found.verdict, saved):
            so_far = saved_share(dataclasses.replace(traffic, seconds=at), engine, seed)
            if not is_right(found.verdict, so_far):
                return f"WRONG ({found.verdict} by {found.method} at {at} s; saves {so_far:.0%})"
        previous = found
        if at >= traffic.seconds and found.verdict != "unknown":
            return "right" if at <= longer.detach_at else "right with L3 off"
    return f"OPEN ({found.reason}; saves {saved:.0%})" if abs(saved) >= CLEAR_EFFECT else "open, small effect"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("cases", nargs="*", default=CASES)
    options, totals = parser.parse_args(), collections.Counter()
    for case in options.cases:
        counts = collections.Counter()
        for engine in ENGINES:
            for seed in range(options.seed, options.seed + options.seeds):
                result, _, detail = outcome(case, engine, seed).partition(" (")
                counts[result] += 1
                if detail:
                    print(f"  {result}: {case}, {engine}, seed {seed} ({detail}")
        print(f"{case:30}{dict(counts)}", flush=True)
        totals += counts
    print(f"{'all':30}{dict(totals)}")
    return bool(totals["WRONG"])


if __name__ == "__main__":
    raise SystemExit(main())
