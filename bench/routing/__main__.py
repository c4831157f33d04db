"""Simulates the gateway's rule beside that of 0.7.0 and LMetric's, and compares their mean TTFT."""

import argparse
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bench.report import Row, report_and_exit
from bench.routing.rules import RULES
from bench.routing.simulation import Case, Setup, simulate
from bench.routing.traffic import Half, Traffic, generate, read_agents, read_mooncake

GENERATED_REQUESTS: Final = 4000
LOADS: Final = (0.3, 0.5, 0.7)
AGENT_LOADS: Final = (0.15, 0.3, 0.45)  # their long contexts fill L1 sooner
MAX_OVER_RELEASE: Final = 1.0
MAX_OVER_RELEASE_AT_MIDDLE_LOAD: Final = 0.5  # with a pool, and not for agents
MAX_OVER_LMETRIC: Final = 1.15  # with a pool


def compare(traffic: Traffic, setup: Setup, *, is_middle_load: bool) -> Row:
    ttfts_seconds = {name: simulate(traffic, rule, setup).mean_ttft_seconds for name, rule in RULES.items()}
    bounds = {"0.7.0": MAX_OVER_RELEASE}
    if setup.case == "pool":
        bounds["LMetric"] = MAX_OVER_LMETRIC
    if setup.case == "pool" and is_middle_load and not traffic.has_agents:
        bounds["0.7.0"] = MAX_OVER_RELEASE_AT_MIDDLE_LOAD
    return Row(
        f"{traffic.name}, {setup.case}, load {setup.load:g}",
        ", ".join(f"{name} {seconds:.2f} s" for name, seconds in ttfts_seconds.items()),
        ", ".join(f"{ratio:g} x {name}" for name, ratio in bounds.items()),
        all(ttfts_seconds["ours"] <= ratio * ttfts_seconds[name] for name, ratio in bounds.items()),
    )


def read_traffic(options: argparse.Namespace) -> Iterator[Traffic]:
    if not options.traces:
        yield generate(options.requests or GENERATED_REQUESTS, options.seed)
    for path in options.traces:
        if path.is_dir():
            yield read_agents(path, options.requests, options.half)
        else:
            yield read_mooncake(path, options.requests)


def routing_rows(options: argparse.Namespace) -> Iterator[Row]:
    for traffic in read_traffic(options):
        loads = AGENT_LOADS if traffic.has_agents else LOADS
        for case in options.case:
            for load in loads:
                setup = Setup(load, case, options.engines, options.streamed_share, options.seed)
                yield compare(traffic, setup, is_middle_load=load == loads[1])


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.routing", description=__doc__)
    traces_help = (
        "a file in Mooncake's format, or a directory of kv-cache-tester's sessions; none: generated traffic"
    )
    parser.add_argument("traces", nargs="*", type=Path, metavar="TRACE", help=traces_help)
    parser.add_argument("--requests", type=int, help="only the first so many of each trace")
    parser.add_argument("--half", choices=typing.get_args(Half), help="of a directory's sessions")
    parser.add_argument("--case", nargs="+", choices=typing.get_args(Case), default=typing.get_args(Case))
    parser.add_argument("--engines", type=int, default=16)
    parser.add_argument("--streamed-share", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=1)
    return parser.parse_args()


if __name__ == "__main__":
    report_and_exit(routing_rows(parse_options()))
