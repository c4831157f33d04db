"""How often apply --wait calls a harmless change bad or unproven, and how often it catches a harmful one.

The traffic is simulated and seeded, so the figures do not depend on the machine. bench/README.md has the method.
"""

import argparse
import dataclasses
import statistics
import zlib
from collections.abc import Iterator, Sequence

from bench.report import Row, report_and_exit
from bench.simulated_traffic import PROMPTS, Outcome, Traffic, simulate_changes, simulate_models

REQUESTS_PER_MINUTE = (30, 100, 300, 3000)
STEADY_FAILURE_RATES = (0.0, 0.01, 0.02, 0.05, 0.1)
QUEUE_LOAD = 0.5
MAX_FALSE_BAD_SHARE = 0.01
MIN_CAUGHT_SHARE = 0.95
MODELS = 4
GUARDED_CHANGE = "failures from 1 % to 20 %"
MIN_GUARDED_REQUESTS_PER_MINUTE = 100
# What differs from the default ``Traffic``, before and after.
CHANGES: dict[str, tuple[dict[str, float], dict[str, float]]] = {
    GUARDED_CHANGE: ({"failure_rate": 0.01}, {"failure_rate": 0.2}),
    "failures from 0 to 5 %": ({}, {"failure_rate": 0.05}),
    "TTFT tripled": ({}, {"ttft_factor": 3}),
    "TTFT tripled, with a queue": ({"load": QUEUE_LOAD}, {"load": QUEUE_LOAD, "ttft_factor": 3}),
    "half of the hits lost": ({}, {"hit_probability": 0.35}),
    "all hits lost": ({}, {"hit_probability": 0}),
    "harmless, but the caches fill slowly": ({}, {"cache_fill_seconds": 600}),
}


def simulate(before: Traffic, after: Traffic, count: int, seed: int) -> list[Outcome]:
    """Gives each kind of change random numbers of its own."""
    return simulate_changes(before, after, count, zlib.crc32(repr((before, after, seed)).encode()))


def share_of(verdict: str, outcomes: Sequence[Outcome]) -> float:
    return sum(outcome.verdict == verdict for outcome in outcomes) / len(outcomes)


def describe(outcomes: Sequence[Outcome]) -> str:
    minutes = statistics.fmean(outcome.seconds for outcome in outcomes) / 60
    bad = share_of("bad", outcomes)
    return f"{bad:6.1%} bad, {share_of('unproven', outcomes):6.1%} unproven, after {minutes:.1f} min"


def harmless_rows(requests_per_minute: int, count: int, seed: int) -> Iterator[Row]:
    """Yields a row for each kind of prompts, without and with a queue, over all steady failure rates."""
    for load in (0.0, QUEUE_LOAD):
        for prompts in PROMPTS:
            outcomes = []
            for failure_rate in STEADY_FAILURE_RATES:
                traffic = Traffic(requests_per_minute, prompts, failure_rate, load=load)
                outcomes += simulate(traffic, traffic, count // len(STEADY_FAILURE_RATES), seed)
            what = f"{requests_per_minute} a minute: harmless, {prompts} prompts{', with a queue' if load else ''}"
            holds = share_of("bad", outcomes) <= MAX_FALSE_BAD_SHARE
            yield Row(what, describe(outcomes), f"<= {MAX_FALSE_BAD_SHARE:.0%} bad", holds)


def change_rows(requests_per_minute: int, count: int, seed: int) -> Iterator[Row]:
    usual = Traffic(requests_per_minute)
    for name, (old, new) in CHANGES.items():
        outcomes = simulate(dataclasses.replace(usual, **old), dataclasses.replace(usual, **new), count, seed)
        row = Row(f"{requests_per_minute} a minute: {name}", describe(outcomes))
        if name == GUARDED_CHANGE and requests_per_minute >= MIN_GUARDED_REQUESTS_PER_MINUTE:
            holds = share_of("bad", outcomes) >= MIN_CAUGHT_SHARE
            row = dataclasses.replace(row, bound=f">= {MIN_CAUGHT_SHARE:.0%} bad", holds=holds)
        yield row


def model_rows(requests_per_minute: int, count: int, seed: int) -> Iterator[Row]:
    """Yields the rows of changes to several models at once: a harmless one, and one that slows only the smallest."""
    noisy = Traffic(requests_per_minute, "unequal", 0.05, load=QUEUE_LOAD)
    outcomes = simulate_models([(noisy, noisy)] * MODELS, count, seed)
    what = f"{requests_per_minute} a minute: harmless, {MODELS} such models with a queue"
    holds = share_of("bad", outcomes) <= MAX_FALSE_BAD_SHARE
    yield Row(what, describe(outcomes), f"<= {MAX_FALSE_BAD_SHARE:.0%} bad", holds)
    small = Traffic(requests_per_minute)
    large = Traffic(25 * requests_per_minute)
    outcomes = simulate_models(
        [(large, large), (small, dataclasses.replace(small, ttft_factor=3))], count, seed
    )
    yield Row(
        f"{requests_per_minute} a minute: TTFT tripled, beside a model with 25 times as many",
        describe(outcomes),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.verdict", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--harmless", type=int, default=2000, help="changes for each row of harmless ones")
    parser.add_argument("--others", type=int, default=400, help="changes for each other row")
    options = parser.parse_args()
    if options.harmless < len(STEADY_FAILURE_RATES) or options.others < 1:
        parser.error(f"--harmless must be at least {len(STEADY_FAILURE_RATES)}, and --others at least 1")
    rows: list[Row] = []
    for requests_per_minute in REQUESTS_PER_MINUTE:
        rows += harmless_rows(requests_per_minute, options.harmless, options.seed)
        rows += change_rows(requests_per_minute, options.others, options.seed)
        rows += model_rows(requests_per_minute, options.others, options.seed)
    report_and_exit(rows)


if __name__ == "__main__":
    main()
