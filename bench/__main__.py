"""Measures what kvtierd costs, and exits with 1 if a guard is missed. bench/README.md describes the parts."""

import argparse
import dataclasses
import importlib
import signal
import time
import traceback

from bench.report import Row, exit_with_verdict, print_table

PARTS = ("endpoint", "curve", "master", "cli", "observe", "decide", "engines", "units", "node", "cluster")


def measure(part: str) -> list[Row]:
    """A part that breaks counts as a missed guard, and the others still run."""
    try:
        return importlib.import_module(f"bench.{part}").rows()
    except (Exception, SystemExit) as error:  # noqa: BLE001
        traceback.print_exc()
        return [Row("the measurement", type(error).__name__, "no error", holds=False)]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; by default all")
    parts = parser.parse_args().parts or PARTS
    for part in parts:
        if part not in PARTS:
            parser.error(f"there is no part {part!r}; choose from {', '.join(PARTS)}")
    all_rows = []
    for part in parts:
        print(f"\n== {part}", flush=True)
        started = time.monotonic()
        rows = measure(part)
        print_table(rows)
        print(f"It took {time.monotonic() - started:.0f} s.")
        all_rows += [dataclasses.replace(row, what=f"{part}: {row.what.strip()}") for row in rows]
    exit_with_verdict(all_rows)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # cleans up as Ctrl-C does
    main()
