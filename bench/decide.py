"""Measurements of the decider and the journal of actions, in this process."""

import contextlib
import sqlite3
import tempfile
import time
from pathlib import Path

from bench.ratios import cpu_seconds_of, in_turns, ratio_row, yardstick
from bench.report import Row, report_and_exit
from kvtierd.observe.snapshot import (
    EngineSnapshot,
    HostSnapshot,
    PoolSnapshot,
    PoolWindow,
    SegmentSnapshot,
    Snapshot,
    TierWindow,
)
from kvtierd.policy.decider import Decider
from kvtierd.policy.journal import ActionJournal
from kvtierd.policy.proposals import ActionState, AddHolder, Proposal
from kvtierd.settings.policy import PolicySettings

GIB = 1024**3
STEPS = 300
JOURNAL_ROUNDS = 25
WRITES = 200


def large_snapshot(now: float) -> Snapshot:
    """8 engines, 256 segments of 32 nodes, under pressure."""
    window = PoolWindow(20.0, 4e8, 3.0, 10, 1000, 10_000, 4_000)
    tier = TierWindow(1_000_000, 300_000)
    engines = tuple(
        EngineSnapshot(
            f"kvtier-engine-{i}", group="chat", instance="1", ready=True, at_seconds=now, registered=True,
            failed_loads_windows={60: 0, 300: 0, 3600: 0}, windows={3600: {"L1": tier, "L2": tier, "L3": tier}},
            l2_capacity_bytes=GIB,
        )
        for i in range(8)
    )  # fmt: skip
    segments = tuple(
        SegmentSnapshot(f"rank-{i}-dram", "cpu", i, 40 * GIB, 30 * GIB, f"n{i // 8}", f"kvtier-pool-{i % 8}")
        for i in range(256)
    )
    pool = PoolSnapshot(
        now, "1", 10_240 * GIB, 7_680 * GIB, segments, 4_000_000, 2e6, 90, 80, {60: window, 300: window, 3600: window}
    )  # fmt: skip
    hosts = [
        HostSnapshot(f"n{i}", now, 90 * GIB, 1024 * GIB, 16 * GIB, room_bytes=50 * GIB) for i in range(32)
    ]
    return Snapshot(
        now, "n0", "n0", is_master=True, pool=pool, engines=engines, host=hosts[0], peers=tuple(hosts[1:]),
        tiers={3600: {"L3": tier}},
    )  # fmt: skip


def decide_time() -> list[Row]:
    decider = Decider(PolicySettings())
    pairs = []
    for i in range(STEPS):
        snapshot = large_snapshot(100.0 + i)
        started = time.process_time()
        for proposal in decider.step(snapshot):
            decider.record_outcome(proposal.id, ok=True, text="", now_seconds=snapshot.now_seconds)
        pairs.append((time.process_time() - started, cpu_seconds_of(yardstick)))
    return [
        ratio_row("deciding for 8 engines and 256 segments, CPU", pairs, "yardstick"),
        Row(f"  the longest of {STEPS}", f"{max(seconds for seconds, _ in pairs) * 1000:.1f} ms"),
    ]


def journal_rate() -> list[Row]:
    proposal = Proposal(
        "pool-small", "pool", AddHolder("b", GIB), "the pool turns over 3.00 times an hour", numbers={"n": 1}
    )
    with (
        tempfile.TemporaryDirectory(dir=Path.cwd()) as directory,  # a disk, not a tmpfs
        contextlib.closing(ActionJournal(Path(directory), "a")) as journal,
        contextlib.closing(sqlite3.connect(Path(directory, "bare.sqlite"), isolation_level=None)) as bare,
    ):
        bare.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; CREATE TABLE texts (text)"
        )

        def write_journal() -> None:
            for _ in range(WRITES // 2):
                journal.end(journal.begin(proposal), ActionState.DONE, "verified")

        def write_bare() -> None:
            for _ in range(WRITES):
                bare.execute("INSERT INTO texts VALUES (?)", ("x" * 400,))

        pairs = in_turns(write_journal, write_bare, JOURNAL_ROUNDS)
    return [
        ratio_row(f"journal of actions: {WRITES} commits, CPU", pairs, "bare SQLite"),
        Row("journal of actions: lost writes", str(journal.unwritten), "0", not journal.unwritten),
    ]


def rows() -> list[Row]:
    return [*decide_time(), *journal_rate()]


if __name__ == "__main__":
    report_and_exit(rows())
