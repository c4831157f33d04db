"""Runs the daemon with bounds that minutes can fill: ``small_bounds.py PYTHON -m kvtierd.daemon ARGUMENTS``.

Only these numbers differ from production; the code that rotates and prunes is the same. Two things that happen once,
and would look like growth later, are done at the start: loading the curve's and the verdict's code, and the doubling
of Python's table of interned strings, which pathlib's short-lived entries bring about.
"""

import os
import sys
from typing import Any

LOG_BYTES = 8 * 1024
LOGS_KEPT = 2
EVENTS = 100
EVENT_FILE_BYTES = 16 * 1024
JOURNAL_ROWS = 10
PRUNE_EVERY = 5
SNAPSHOTS = 8
VERDICT_SAMPLES = 64
CURVE_KEYS = 1024
WINDOW_POINTS = 4  # the longest window of a counter takes an hour to fill
TRACES = 6
TRACE_PRUNE_SECONDS = 10
# These two are settings.
META_LOG_MIB = 1
RANKS = 16


def _replace(namespace: dict[str, Any], **values: float) -> None:
    assert values.keys() <= namespace.keys(), f"one of {list(values)} was renamed"
    namespace.update(values)


def main() -> None:
    if "kvtierd.daemon" not in sys.argv:  # a test's client on that node
        os.execv(sys.argv[1], sys.argv[1:])
    from kvtierd import daemon
    from kvtierd.base import events
    from kvtierd.daemon.export import status
    from kvtierd.engines.benefit import tracker
    from kvtierd.memcache import traces
    from kvtierd.observe import counters
    from kvtierd.policy import (
        controller,
        journal,
    )
    from kvtierd.pool.curve import feed as curve_feed  # noqa: F401
    from kvtierd.pool.curve import model
    from kvtierd.units.shim.backend import ShimBackend

    _replace(ShimBackend.__init__.__kwdefaults__, log_max_bytes=LOG_BYTES, log_keep=LOGS_KEPT)
    _replace(vars(events), MAX_EVENTS=EVENTS, MAX_FILE_BYTES=EVENT_FILE_BYTES)
    _replace(journal.ActionJournal.__init__.__kwdefaults__, kept_rows=JOURNAL_ROWS)
    _replace(vars(journal), _PRUNE_EVERY=PRUNE_EVERY)
    _replace(vars(controller), MAX_SNAPSHOTS=SNAPSHOTS)
    _replace(vars(status), CHART_POINTS=SNAPSHOTS, CHART_SECONDS=SNAPSHOTS * controller.SNAPSHOT_SECONDS)
    _replace(vars(tracker), MAX_SAMPLES=VERDICT_SAMPLES)
    _replace(vars(model), MAX_KEYS=CURVE_KEYS)
    _replace(vars(counters), POINTS_PER_WINDOW=WINDOW_POINTS)
    _replace(vars(traces), KEPT_TRACES=TRACES, PRUNE_SECONDS=TRACE_PRUNE_SECONDS)
    for number in range(100_000):
        sys.intern(str(number))
    sys.argv = sys.argv[sys.argv.index("kvtierd.daemon") :]
    daemon.main()


if __name__ == "__main__":
    main()
