"""The lease of one call, and long calls in pieces. The link is a model, so that gigabytes and minutes cost nothing."""

import dataclasses
import os

import pytest
from kvtierd_vllm.pool_guard import copies, report
from pool_guard_lab import deliver_lease
from pool_guard_stand_ins import Clock, read_report

MIB = 2**20
BLOCK = [4 * MIB] * 4  # its layers
FAST, SLOW, CRAWLING = 20_000 * MIB, 150 * MIB, 7 * MIB  # bytes a second
KEY_GONE = -3102


class Link:
    """Stands for a method of the store."""

    def __init__(self, bytes_per_second=FAST):
        self.bytes_per_second = bytes_per_second
        self.stall_seconds = 0.0
        self.gone = set()
        self.calls = []

    def __call__(self, keys, buffers, sizes, *options):
        assert buffers == [[key] for key in keys]
        self.calls.append((keys, *options))
        copies.time.now += self.stall_seconds + sum(map(sum, sizes)) / self.bytes_per_second
        return [KEY_GONE if key in self.gone else 0 for key in keys]


def prompt(blocks):
    keys = list(range(blocks))
    return keys, [[key] for key in keys], [BLOCK] * blocks


@pytest.fixture
def timed(monkeypatch, tmp_path):
    monkeypatch.setattr(report, "path", tmp_path / "report")
    monkeypatch.setattr(copies, "time", Clock())
    report.create()
    return copies.Copies()


def count_late(timed, link, blocks=1):
    """Returns how many of one load and one save are late."""
    earlier = read_report()["late_saves"]
    _, is_late = timed.load(link, *prompt(blocks))
    timed.save(link, *prompt(blocks))
    return is_late + read_report()["late_saves"] - earlier


@pytest.mark.parametrize(
    ("lease_seconds", "stall_seconds", "late"),
    [(30, 11, 0), (30, 31, 2), (2, 1, 0), (2, 3, 2), (None, 11, 2)],
)
def test_a_copy_is_late_after_the_lease_that_kvtierd_states(timed, lease_seconds, stall_seconds, late):
    if lease_seconds:
        deliver_lease(lease_seconds)
    link = Link()
    link.stall_seconds = stall_seconds
    assert count_late(timed, link) == late


def test_the_lease_changes_while_the_engine_runs_and_outlasts_a_damaged_file(timed):
    link = Link()
    link.stall_seconds = 11
    deliver_lease(10)
    assert count_late(timed, link) == 2
    deliver_lease(30)
    assert count_late(timed, link) == 0
    for damaged in ("", "[]", '{"lease_seconds": 5}'):
        report.path.with_name(copies.TERMS_NAME).write_text(damaged)
        assert count_late(timed, link) == 0


@pytest.mark.parametrize(("touched_after_seconds", "is_late"), [(0, True), (9, True), (11, False)])
def test_a_longer_lease_holds_only_while_the_daemon_confirms_it(timed, touched_after_seconds, is_late):
    link = Link()
    link.stall_seconds = 20
    deliver_lease(30)
    last_touch = copies.time.time() + touched_after_seconds
    os.utime(report.path.with_name(copies.TERMS_NAME), (last_touch, last_touch))
    assert timed.load(link, *prompt(1))[1] == is_late


def test_a_longer_lease_is_not_for_a_call_that_began_before_it_or_before_a_loss_of_leases(timed):
    link = Link()
    link.stall_seconds = 11
    deliver_lease(30, since_unix_seconds=copies.time.time() + 5)
    assert [timed.load(link, *prompt(1))[1] for _ in range(2)] == [True, False]
    deliver_lease(30, since_unix_seconds=None)
    assert count_late(timed, link) == 2


@pytest.mark.parametrize(("was_fast", "bytes_per_second"), [(False, SLOW), (False, CRAWLING), (True, SLOW)])
def test_a_long_prompt_on_a_slow_link_is_not_late(timed, was_fast, bytes_per_second):
    if was_fast:
        count_late(timed, Link(), blocks=500)
    link = Link(bytes_per_second)
    began = copies.time.now
    link(*prompt(500))
    assert copies.time.now - began > copies.DEFAULT_LEASE_SECONDS  # as one call

    assert count_late(timed, link, blocks=500) == 0


def test_a_link_that_suddenly_crawls_costs_one_load_and_no_save(timed):
    count_late(timed, Link(), blocks=500)
    link = Link(CRAWLING)

    assert [timed.load(link, *prompt(500))[1] for _ in range(2)] == [True, False]
    timed.save(link, *prompt(500))
    assert read_report()["late_saves"] == 0


def test_a_prompt_whose_rest_is_on_a_slow_disk_is_not_late(timed):
    link = Link()

    def load(keys, *rest):
        link.bytes_per_second = FAST if keys[0] < 100 else SLOW
        return link(keys, *rest)

    assert timed.load(load, *prompt(500)) == ([0] * 500, False)


@pytest.mark.parametrize(
    ("direction", "blocks", "calls"),
    [("save", 4, 1), ("save", 64, 2), ("save", 512, 9), ("load", 64, 1), ("load", 512, 8)],
)
def test_a_fast_link_takes_one_further_call_for_each_gibibyte(timed, direction, blocks, calls):
    link = Link()
    copy = getattr(timed, direction)
    copy(link, *prompt(1))
    link.calls.clear()
    copy(link, *prompt(blocks))
    assert len(link.calls) == calls


@dataclasses.dataclass
class ReplicateConfig:
    """Stands for that of a MemCache after 1.3, with the fields that vllm-ascend 0.35 names."""

    replicaNum: int = 1  # noqa: N815 - MemCache's name
    preferredLocalServiceIDs: tuple = ()  # noqa: N815 - likewise
    sessionIds: tuple = ()  # noqa: N815 - likewise


def test_each_key_keeps_its_code_and_its_session(timed):
    link = Link(SLOW)
    link.gone = {0, 57}
    config = ReplicateConfig(2, (3, 4), [f"session of {key}" for key in range(100)])

    codes = timed.save(link, *prompt(100), 0, config)

    assert codes == [KEY_GONE if key in link.gone else 0 for key in range(100)]
    assert len(link.calls) > 2
    for keys, direction, own in link.calls:
        assert (direction, own) == (0, ReplicateConfig(2, (3, 4), [f"session of {key}" for key in keys]))


@pytest.mark.parametrize("answer", [None, []])
def test_a_piece_without_codes_has_failed(timed, answer):
    assert timed.load(lambda *_: answer, *prompt(3)) == ([copies.FAILED] * 3, False)


def test_only_the_latest_late_saves_that_have_failed_count_as_time_outs(timed):
    link = Link()
    counts = []
    for stall_seconds, gone in [(30, {0}), (1, set()), (60, {0}), (30, set()), (30, {0}), (600, {0})]:
        link.stall_seconds, link.gone = stall_seconds, gone
        timed.save(link, *prompt(1))
        counts.append((read_report()["late_saves"], read_report()["timed_out_saves"]))
    assert counts == [(1, 1), (1, 1), (2, 2), (3, 0), (4, 1), (5, 0)]


def test_a_late_save_that_raises_is_reported(timed):
    def save(*_):
        copies.time.now += 11
        raise RuntimeError("the copy")

    with pytest.raises(RuntimeError, match="the copy"):
        timed.save(save, *prompt(1))
    assert read_report()["late_saves"] == 1
