"""Shares some minutes out among the searches, and ends with one table. Exits 1 if a search has found something."""

import argparse
import random
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.check.report import StageResult, render_report
from tests.check.requirements import ROOT
from tests.check.runner import INTERRUPTED, interrupt_on_signals, run_stages
from tests.check.searches import SEARCH_NAMES, SEARCHES, Search

MIN_MINUTES = 0.5  # of a search whose time the earlier ones have used up


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.check.search", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="default: a fresh one")
    parser.add_argument("--only", nargs="+", choices=SEARCH_NAMES, default=SEARCH_NAMES, metavar="SEARCH")
    options = parser.parse_args()
    interrupt_on_signals()
    print(f"SEED={options.seed}", flush=True)
    searches = [search for search in SEARCHES if search.name in options.only]
    results = run_searches(searches, options.minutes, options.seed, ROOT / ".cache" / "search")
    again = f"make search SEED={options.seed} MINUTES={options.minutes:g} ONLY="
    print(f"\n{render_report(results, again)}")
    return 1 if any(result.list_failures() for result in results) else 0


def run_searches(searches: Sequence[Search], minutes: float, seed: int, directory: Path) -> list[StageResult]:
    """Gives each search its share of the time that the earlier ones have left."""
    end_at = time.monotonic() + 60 * minutes
    results: list[StageResult] = []
    for index, search in enumerate(searches):
        share = search.weight / sum(each.weight for each in searches[index:])
        left_minutes = (end_at - time.monotonic()) / 60
        stage = search.make_stage(max(share * left_minutes, MIN_MINUTES), seed)
        results += run_stages([stage], directory)
        if INTERRUPTED in results[-1].errors:
            break
    return results


if __name__ == "__main__":
    sys.exit(main())
