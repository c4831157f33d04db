"""The journal of actions: written before and after, bounded, and alive through kill -9, damage and a full disk."""

import os
import re
import signal
import sqlite3
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from kvtierd.policy.journal import FILE_NAME, ActionJournal
from kvtierd.policy.proposals import AddHolder, Advise, Proposal, proposal_from_json
from tests.support.mentions import InOrder

ROOT = Path(__file__).parents[3]


def open_entries(journal):
    return [entry for entry in journal.newest_entries(10**6) if entry.state in {"under way", "half done"}]


def entry_of(journal, number):
    return next((entry for entry in journal.newest_entries(10**6) if entry.id == number), None)


def proposal(n=1, target="pool"):
    return Proposal(
        "pool-small", target, AddHolder("b", n * 1024**3), f"the pool turns over {n} times", numbers={"n": n}
    )


@pytest.fixture
def said():
    return []


@pytest.fixture
def make(tmp_path, said):
    opened = []

    def open_journal(**changes):
        opened.append(
            ActionJournal(
                tmp_path / "state", "a", on_problem=said.append, **{"now": lambda: 1000.0, **changes}
            )
        )
        return opened[-1]

    yield open_journal
    for journal in opened:
        journal.close()


def test_an_action_from_beginning_to_end(make, said):
    clock = iter([100.0, 130.0])
    journal = make(now=lambda: next(clock))
    number = journal.begin(proposal(), precondition="40 GiB of room on b")
    (entry,) = open_entries(journal)
    assert (entry.state, entry.precondition, entry.ended_unix_seconds) == (
        "under way",
        "40 GiB of room on b",
        None,
    )
    journal.end(number, "done", "capacity grew by 1 GiB")
    assert open_entries(journal) == []
    entry = entry_of(journal, number)
    assert (entry.at_unix_seconds, entry.ended_unix_seconds, entry.state) == (100.0, 130.0, "done")
    assert (entry.node, entry.rule, entry.target) == ("a", "pool-small", "pool")
    assert entry.what == InOrder("add", "1 GiB", "b")
    assert entry.why == "the pool turns over 1 times"
    assert entry.outcome == "capacity grew by 1 GiB"
    assert proposal_from_json(entry.proposal) == proposal()
    assert said == []


def test_entries_come_back_in_order_and_by_target(make):
    journal = make()
    for i in range(5):
        journal.record_instant(proposal(i, target="pool" if i % 2 else "engine"), "dry run", "would have")
    assert [e.why[-7:-6] for e in journal.newest_entries(3)] == ["2", "3", "4"]
    assert [e.target for e in journal.newest_entries(target="engine")] == ["engine"] * 3
    assert journal.newest_entries()[0].ended_unix_seconds == 1000.0


def test_what_is_there_is_there_after_a_restart(make):
    make().record_instant(proposal(), "said")
    assert [e.state for e in make().newest_entries()] == ["said"]


def test_an_action_whose_process_ended_is_half_done_at_the_next_start(make):
    journal = make()
    ended, cut = journal.begin(proposal(1)), journal.begin(proposal(2))
    journal.end(ended, "failed", "no room")
    again = make()
    (entry,) = open_entries(again)
    assert (entry.id, entry.state) == (cut, "half done")
    assert "ended while" in entry.outcome
    again.end(cut, "undone", "the holder was removed")
    assert open_entries(make()) == []


@pytest.mark.slow
def test_it_is_bounded_and_what_is_under_way_stays(make):
    journal = make(kept_rows=100)
    first = journal.begin(proposal())
    for i in range(2000):
        journal.record_instant(proposal(i), "said")
    kept = journal.newest_entries(10_000)
    assert len(kept) <= 100 + 500 + 1
    assert kept[0].id == first
    assert kept[-1].id == 2001
    size = journal.path.stat().st_size
    for i in range(2000):
        journal.record_instant(proposal(i), "said")
    assert journal.path.stat().st_size <= 1.2 * size
    assert make(kept_rows=100).newest_entries(10_000)[-1].id == 4001
    assert entry_of(journal, 4000) is not None


@pytest.mark.slow
def test_half_done_ones_go_too_in_the_end(make):
    journal = make(kept_rows=10)
    journal.begin(proposal())
    again = make(kept_rows=10)
    for i in range(1100):
        again.record_instant(proposal(i), "said")
    assert open_entries(again) == []


def test_a_long_text_is_cut(make):
    journal = make()
    journal.record_instant(Proposal("x", "pool", Advise("a" * 100_000), "b" * 100_000), "said", "c" * 100_000)
    (entry,) = journal.newest_entries()
    assert {len(entry.what), len(entry.why), len(entry.outcome)} == {4003}


@pytest.mark.parametrize(
    "damage",
    [
        lambda p: p.write_bytes(b"this is not a database at all, is it?" * 100),
        lambda p: p.write_bytes(p.read_bytes()[:100] + b"\xff" * 8000),
        lambda p: p.write_bytes(p.read_bytes()[: p.stat().st_size // 2]),
        lambda p: sqlite3.connect(p).execute("ALTER TABLE actions DROP COLUMN undo").connection.close(),
    ],
    ids=["text", "garbage", "half", "columns"],
)
def test_a_damaged_file_is_set_aside_and_said_and_not_deleted(make, said, damage):
    journal = make()
    for i in range(50):
        journal.record_instant(proposal(i), "said")
    journal.close()
    damage(journal.path)
    content = journal.path.read_bytes()
    again = make()
    set_aside = again.path.with_name(f"{FILE_NAME}.set-aside-19700101T001640Z")
    assert set_aside.read_bytes() == content
    assert len(said) == 1
    assert str(set_aside) in said[0]
    assert again.newest_entries() == []
    assert again.record_instant(proposal(), "said") == 1
    assert again.problem == ""


def test_a_second_damaged_file_takes_nobodys_place(make):
    for _ in range(2):
        journal = make()
        journal.close()
        journal.path.write_bytes(b"x" * 5000)
    journal = make()
    names = sorted(p.name for p in journal.path.parent.glob("*set-aside*"))
    assert len(names) == 2
    assert names[1].endswith("-2")


def test_a_file_that_gets_damaged_while_it_is_open(make, said):
    journal = make()
    for i in range(200):
        journal.record_instant(proposal(i), "said")
    journal._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    with journal.path.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * (journal.path.stat().st_size - 4096))
    journal._db.execute("PRAGMA shrink_memory")
    for i in range(5):
        journal.record_instant(proposal(i), "said")
        journal.newest_entries(1000)
    assert journal.record_instant(proposal(), "said") > 0
    assert any("set aside" in text for text in said)


def test_a_full_disk_is_said_once_and_stops_nobody(make, said):
    journal = make()
    number = journal.begin(proposal())
    pages = journal._db.execute("PRAGMA page_count").fetchone()[0]
    journal._db.execute(f"PRAGMA max_page_count = {pages}")
    lost = [
        journal.record_instant(Proposal("x", "pool", Advise("a" * 3000), "b" * 3000), "said")
        for _ in range(50)
    ]
    assert 0 in lost
    assert "full" in journal.problem
    assert len([t for t in said if "full" in t]) == 1
    assert journal.unwritten > 0
    journal.end(0, "done", "it was done all the same")
    journal._db.execute("PRAGMA max_page_count = 1000000")
    journal.end(number, "done", "fine")
    assert journal.problem == ""
    assert "can be written again" in said[-1]
    assert entry_of(journal, number).state == "done"


def test_a_directory_that_cannot_be_made_is_said(tmp_path, said):
    (tmp_path / "file").write_text("")
    journal = ActionJournal(tmp_path / "file" / "state", "a", on_problem=said.append)
    assert journal.begin(proposal()) == 0
    assert journal.newest_entries() == []
    assert journal.problem
    assert journal.unwritten == 1
    assert len(said) == 1


@pytest.mark.slow
def test_it_can_be_used_from_several_threads(make):
    journal = make()

    def work(name):
        for i in range(100):
            journal.end(journal.begin(proposal(i, target=name)), "done", "")

    threads = [threading.Thread(target=work, args=(f"t{i}",)) for i in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(journal.newest_entries(1000)) == 400
    assert open_entries(journal) == []
    assert journal.problem == ""


WRITER = """
import sys
from pathlib import Path
from kvtierd.policy.journal import ActionJournal
from kvtierd.policy.proposals import Advise, Proposal
journal = ActionJournal(Path(sys.argv[1]), "a")
for i in range(10**9):
    number = journal.begin(Proposal("rule", "pool", Advise(f"advice {i}"), "why " * 100))
    print("begun", number, flush=True)
    journal.end(number, "done", "fine")
    print("ended", number, flush=True)
"""


@pytest.mark.slow
def test_kill_9_in_the_middle_loses_nothing_that_was_written_down(make):
    directory = make().path.parent
    for after in (40, 200, 333):
        process = subprocess.Popen(
            [sys.executable, "-c", WRITER, str(directory)], stdout=subprocess.PIPE, text=True, cwd=ROOT
        )
        lines = [process.stdout.readline() for _ in range(after)]
        os.kill(process.pid, signal.SIGKILL)
        lines += process.stdout.readlines()
        process.stdout.close()
        assert process.wait() == -signal.SIGKILL
        told = [re.fullmatch(r"(begun|ended) (\d+)\n", line) for line in lines]
        begun = {int(m[2]) for m in told if m and m[1] == "begun"}
        ended = {int(m[2]) for m in told if m and m[1] == "ended"}
        journal = make()
        states = {e.id: e.state for e in journal.newest_entries(100_000)}
        assert journal.problem == ""
        assert not list(journal.path.parent.glob("*.set-aside-*"))
        assert all(states[i] == "done" for i in ended)
        assert all(states[i] in {"done", "half done"} for i in begun)
        assert len([e for e in open_entries(journal) if e.id in begun]) <= 1
        for entry in open_entries(journal):
            journal.end(entry.id, "undone", "test")
