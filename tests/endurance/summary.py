"""Judges the folder of a run and prints its tables: ``python tests/endurance/summary.py FOLDER``."""

import collections
import json
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.endurance import small_bounds as bounds
from tests.endurance.verdicts import Trend, trend
from tests.endurance.week import DAY_SECONDS, SPARED, SPEED

KIB, MIB = 1024, 1024 * 1024
FULL_RUN_SECONDS = (
    1800  # from here on, a bound that was not reached or a kind that was not judged fails the run
)
LASTING_SAMPLES = 6  # a process with fewer is a helper, such as the purge
MEMORY_ALLOWANCE_BYTES = MIB
MEMORY_ALLOWANCE_SHARE = 0.03
COUNT_ALLOWANCE = 2
DISK_ALLOWANCE_BYTES = 16 * KIB
UNIT_LOG = r"logs/units/[^/]*\.log"
META_LOG = r"logs/memcache/logs/mmc-meta(-audit)?"
# Files that grow to a limit: their names, the limit of each, and the name that shows that rotation has filled all.
ROTATED = {
    # A file is rotated after the write that fills it.
    "unit log": (
        rf"{UNIT_LOG}(\.[1-{bounds.LOGS_KEPT}])?",
        bounds.LOG_BYTES + 128 * KIB,
        rf"{UNIT_LOG}\.{bounds.LOGS_KEPT}",
    ),
    "MetaService log": (
        rf"{META_LOG}(\.[1-{bounds.LOGS_KEPT}])?\.log",
        bounds.META_LOG_MIB * MIB,
        rf"{META_LOG}\.{bounds.LOGS_KEPT}\.log",
    ),
    "event file": (r"state/events\.jsonl(\.1)?", bounds.EVENT_FILE_BYTES, r"state/events\.jsonl\.1"),
    "journal file": (r"state/actions\.sqlite", 128 * KIB, ""),
    "journal's write-ahead log": (r"state/actions\.sqlite-wal", 4 * MIB, ""),
    "stack dump": (r"logs/stacks/.*", MIB, ""),
    "MemFabric trace": (r".*/ptracer_\d+\.dat", 11 * MIB, ""),
    # A sparse file with four bytes for each pid, of which Linux has 2**22 at most.
    "endpoint's request numbers": (r"run/endpoint\.numbers", 16 * MIB, ""),
}
DAEMON_OUTPUT = "kvtierd.log"  # goes to journald in production
TEST_CLIENT = "raw_client"  # keeps the pool full during one fault, and never grows old
FAILED = "FAILED"
Row = tuple[object, ...]
Samples = list[dict[str, Any]]


def _read(folder: Path, name: str) -> list[Any]:
    file = folder / f"{name}.jsonl"
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def _verdict(holds: bool, shown: bool, samples: Samples) -> str:
    if holds and not shown:
        return f"{FAILED}: not shown" if samples[-1]["seconds"] >= FULL_RUN_SECONDS else "run too short"
    return "ok" if holds else FAILED


def _change(found: Trend | None, unit: int = 1) -> str:
    if found is None:
        return "-"
    return (
        f"{round(found.first / unit, 1):g} -> {round(found.last / unit, 1):g}{'' if found.flat else ' GROWS'}"
    )


def fault_rows(faults: list[dict[str, Any]]) -> Iterator[Row]:
    yield "FAULT", "TIMES", "ALL HIT AFTER, AT MOST", "REQUESTS", "KILLED", "CUT OFF", "FAILED", "WRONG"
    for kind in sorted({fault["kind"] for fault in faults}):
        own = [fault for fault in faults if fault["kind"] == kind]
        counts = (
            sum(fault[key] for fault in own) for key in ("requests", "killed", "cut off", "failed", "wrong")
        )
        yield kind, len(own), f"{max(fault['seconds'] for fault in own):.0f} s", *counts


def _lives(samples: Samples) -> list[Samples]:
    """The readings of each process, longest life first."""
    lives = collections.defaultdict(list)
    for sample in samples:
        for name, node in sample["nodes"].items():
            master = any(process["kind"] == "run_meta" for process in node["processes"])
            for process in node["processes"]:
                lives[process["pid"], process["started"]].append(
                    {**process, "node": name, "master": master, "seconds": sample["seconds"]}
                )
    return sorted(lives.values(), key=len, reverse=True)


def _count_trend(life: Samples, key: str) -> Trend | None:
    """The worse of its times as master and as follower, which need different numbers of connections."""
    roles = ([reading[key] for reading in life if reading["master"] == master] for master in (False, True))
    trends = filter(None, (trend(counts, COUNT_ALLOWANCE) for counts in roles))
    return max(trends, key=lambda found: found.growth, default=None)


def process_rows(samples: Samples) -> Iterator[Row]:
    """Judges every process that lived long enough; lists the oldest of each kind, and all that grow."""
    yield "PROCESS", "NODE", "PID", "MINUTES", "MEMORY, MiB", "DESCRIPTORS", "THREADS", ""
    listed = set()
    for life in _lives(samples):
        if len(life) < LASTING_SAMPLES:
            break
        middle = life[len(life) // 2]
        if middle["kind"] == TEST_CLIENT:
            continue
        allowance_bytes = max(MEMORY_ALLOWANCE_BYTES, MEMORY_ALLOWANCE_SHARE * middle["memory_bytes"])
        memory = trend([reading["memory_bytes"] for reading in life], allowance_bytes)
        counts = [_count_trend(life, key) for key in ("descriptors", "threads")]
        flat = all(found is None or found.flat for found in (memory, *counts)) and middle["kind"] != "zombie"
        if middle["kind"] not in listed or not flat:
            listed.add(middle["kind"])
            minutes = round((life[-1]["seconds"] - life[0]["seconds"]) / 60)
            changes = (_change(memory, MIB), *map(_change, counts))
            yield (
                middle["kind"],
                middle["node"],
                middle["pid"],
                minutes,
                *changes,
                _verdict(flat, all((memory, *counts)), samples),
            )


def store_rows(samples: Samples) -> Iterator[Row]:
    yield "STORE", "LARGEST", "LIMIT", ""
    nodes = [node for sample in samples for node in sample["nodes"].values()]
    files = {item for node in nodes for item in node["files"].items()}
    for what, (pattern, limit_bytes, last) in ROTATED.items():
        largest_bytes = max((size for name, size in files if re.fullmatch(pattern, name)), default=0)
        reached = not last or any(re.fullmatch(last, name) for name, _ in files)
        yield (
            f"{what}, KiB",
            largest_bytes // KIB,
            limit_bytes // KIB,
            _verdict(largest_bytes <= limit_bytes, reached, samples),
        )
    for key, limit in (("events", bounds.EVENTS), ("snapshots", bounds.SNAPSHOTS)):
        largest = max(node.get(key, 0) for node in nodes)
        yield f"{key} in memory", largest, limit, _verdict(largest <= limit, largest == limit, samples)
    rows, written = (max(node.get(key, 0) for node in nodes) for key in ("journal_rows", "journal_written"))
    limit = bounds.JOURNAL_ROWS + bounds.PRUNE_EVERY
    yield (
        f"journal rows, of {written} written",
        rows,
        limit,
        _verdict(rows <= limit, written > limit, samples),
    )
    # A node that restarts adds some before they are pruned.
    largest, limit = (
        max(sum("/ptracer_" in file for file in node["files"]) for node in nodes),
        2 * bounds.TRACES,
    )
    yield "MemFabric traces", largest, limit, _verdict(largest <= limit, largest >= bounds.TRACES, samples)
    # A killed holder's file stays until its rank is used again.
    largest = max(len(sample["pool_files"]) for sample in samples)
    yield "pool memory files", largest, bounds.RANKS, _verdict(largest <= bounds.RANKS, True, samples)


def node_rows(samples: Samples) -> Iterator[Row]:
    yield "NODE", "PROCESSES", "OTHER FILES", "THEIR KiB", ""
    bounded = re.compile("|".join([DAEMON_OUTPUT, *(pattern for pattern, _, _ in ROTATED.values())]))
    for name in samples[0]["nodes"]:
        nodes = [sample["nodes"][name] for sample in samples]
        sizes = [
            [size for file, size in node["files"].items() if not bounded.fullmatch(file)] for node in nodes
        ]
        processes = trend([len(node["processes"]) for node in nodes], 2 * COUNT_ALLOWANCE)
        files = trend(list(map(len, sizes)), 4 * COUNT_ALLOWANCE)
        disk = trend(list(map(sum, sizes)), DISK_ALLOWANCE_BYTES)
        flat = all(found is None or found.flat for found in (processes, files, disk))
        changes = (_change(processes), _change(files), _change(disk, KIB))
        yield name, *changes, _verdict(flat, disk is not None, samples)


def _print(rows: Sequence[Row]) -> None:
    widths = [max(len(str(cell)) for cell in column) for column in zip(*rows, strict=True)]
    print()
    for row in rows:
        print("  ".join(str(cell).ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def report(folder: Path) -> int:
    """The exit status."""
    samples, requests, violations = (_read(folder, name) for name in ("samples", "requests", "violations"))
    _print(list(fault_rows(_read(folder, "faults"))))
    if samples and requests:
        for table in (process_rows, store_rows, node_rows):
            _print(rows := list(table(samples)))
            violations += [" ".join(map(str, row)) for row in rows if str(row[-1]).startswith(FAILED)]
        seconds = samples[-1]["seconds"]
        cpu_seconds = sum(life[-1]["cpu_seconds"] for life in _lives(samples))
        print(
            f"\n{seconds * SPEED / DAY_SECONDS:.1f} days in {seconds / 60:.0f} min; "
            f"the nodes used {cpu_seconds / seconds:.2f} cores; "
            f"{len(requests)} requests, {sum(bool(r['l3_tokens']) for r in requests)} of them read from the pool"
        )
    else:
        violations.append("nothing was measured")
    for calls in _read(folder, "calls"):
        print(f"node {SPARED}:", ", ".join(f"{count} {name}" for name, count in calls.items()))
        violations += [f"{count} {name}" for name, count in calls.items() if name.startswith("failed")]
    violations += [
        f"{log} has a traceback" for log in folder.glob("end/*.log") if "Traceback (most" in log.read_text()
    ]
    for violation in violations:
        print("VIOLATION", violation)
    print(FAILED if violations else "PASSED", f"({folder})")
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(report(Path(sys.argv[1])))
