"""The endurance test notices leaks and failed requests, and is not fooled by load or warm-up."""

import random

import pytest

from tests.endurance import summary, week
from tests.endurance.verdicts import Kill, Request, timed_out_in_partition, trend, under_way_at_kill

HOUR = range(360)


@pytest.mark.parametrize(
    ("shape", "flat"),
    [
        pytest.param(lambda n: 0, True, id="constant"),
        pytest.param(lambda n: min(n, 100), True, id="warm-up"),
        pytest.param(lambda n: 10 * (n > 200), True, id="one-step"),
        pytest.param(lambda n: n % 15, True, id="rotation"),
        pytest.param(lambda n: 50 * (n % 6 == 0 or n > 350), True, id="peaks"),
        pytest.param(lambda n: 10 * week.load_share(n * 10 * week.SPEED), True, id="follows-the-load"),
        pytest.param(lambda n: n / 50, False, id="slow-leak"),
        pytest.param(lambda n: n // 36, False, id="leak-at-every-sixth-fault"),
        pytest.param(lambda n: n % 15 + n / 30, False, id="leak-under-rotation"),
        pytest.param(lambda n: min(max(n, 108), 252) / 10, False, id="leak-while-master"),
        pytest.param(lambda n: max(n, 240) / 10, False, id="late-leak"),
        pytest.param(lambda n: 100 * (n > 200), False, id="huge-step"),
    ],
)
def test_flat(shape, flat):
    for rng in map(random.Random, range(20)):
        assert trend([100 + shape(n) + rng.random() for n in HOUR], allowance=2).flat == flat


def test_a_short_life_is_not_judged():
    assert trend(list(range(20)), allowance=2) is None


@pytest.mark.parametrize("leak", [None, "memory_bytes", "descriptors", "threads", "file_bytes", "files"])
def test_each_leak_fails_its_table(leak):
    def sample(n):
        now = {"memory_bytes": 50e6, "descriptors": 30, "threads": 30, "file_bytes": 1e6, "files": 80}
        if leak:
            now[leak] *= 1 + n / 1000
        files = {f"state/{number}": 0 for number in range(int(now["files"]))} | {"state/0": now["file_bytes"]}
        node = {"processes": [{"pid": 1, "started": 0, "kind": "daemon", **now}], "files": files}
        return {"seconds": 10 * n, "nodes": {"a": node}}

    samples = [sample(n) for n in HOUR]
    verdicts = [row[-1] for row in (*summary.process_rows(samples), *summary.node_rows(samples))]
    assert verdicts.count(summary.FAILED) == bool(leak)


@pytest.mark.parametrize(
    ("node", "gateway", "began", "ended", "excused"),
    [
        ("b", False, 9, 10.5, True),
        ("a", True, 9, 10.5, True),
        ("a", False, 9, 10.5, False),
        ("b", False, 8, 9, False),
        ("a", True, 12, 13, False),
    ],
)
def test_only_a_request_under_way_on_a_killed_engine_may_fail(node, gateway, began, ended, excused):
    assert under_way_at_kill(Request(node, gateway, began, ended), [Kill("b", 10, 11)]) == excused


def test_a_partition_excuses_only_a_gateways_stream_that_it_has_stalled_for_long():
    assert timed_out_in_partition(Request("a", True, 9, 50), [10])
    for request in (Request("a", False, 9, 50), Request("a", True, 9, 20), Request("a", True, 11, 50)):
        assert not timed_out_in_partition(request, [10])


def test_the_schedule_follows_the_seed_has_every_kind_and_spares_the_master_in_the_middle():
    first, again, other = (week.schedule(10, seed, on_master="ABCDEF", others="wxyz") for seed in (1, 1, 2))
    assert first == again != other
    assert (sorted(first[:3] + first[7:]), sorted(first[3:7])) == (list("ABCDEF"), list("wxyz"))
