"""Failed loads in the logs of all supported engines, each counted once."""

import pytest
from kvtierd_sglang.lines import read_line as read_sglang
from kvtierd_vllm.ascend import VllmAscendDriver

from kvtierd.engines.failed_loads import FailedLoads

SCHEDULER = (
    "(EngineCore pid=1) WARNING [scheduler.py:1] Recovered from KV load failure: 2 request(s) rescheduled"
)
SUMMARY = "Failed to get 2 keys out of 7. error_codes=[-1]. Check key existence and memory state."
KEYS = "Failed to get key ['m@ab', 'm@cd', 'm@ef'],res:[0, -3102, -3102]"


def by_ranks(text, number=1, ranks=("TP0", "TP1"), file="memcache_backend.py"):
    return [f"(Worker_{rank} pid=7) ERROR 01-02 03:04:05 [{file}:{number}] {text}" for rank in ranks]


LEASES_FAILED = [
    *by_ranks("load_gvas: key=m@ab lease failed result=-1", 473, file="gva.py"),
    *by_ranks("load_gvas: key=m@cd lease failed after query result=-1", 512, file="gva.py"),
]


def count(lines, loads=None, read=None, now_seconds=0.0):
    loads = loads or FailedLoads(400)
    reports = [(line, (read or VllmAscendDriver().read_line)(line)) for line in lines]
    return sum(
        loads.record_genuine("e", "1", line, report, now_seconds) for line, report in reports if report
    )


# The lines of get and put in 0.13.0rc1, 0.13, 0.14 to 0.17, 0.18 and 0.19, and 0.20.
@pytest.mark.parametrize(("load", "save"), [(58, 69), (82, 93), (74, 83), (67, 76), (115, 126)])
def test_early_releases_log_each_key_and_log_saves_in_the_same_words(load, save):
    assert count(by_ranks(KEYS, load) * 2) == 1
    assert count(by_ranks(KEYS, load) * 4) == 2  # two requests for one document
    assert count(by_ranks(KEYS[:30], load) * 2) == 1  # cut by the journal
    assert count(by_ranks("Failed to get key ['m@ab']. timed out", load + 2)) == 1
    assert count(by_ranks(KEYS, save) + by_ranks(KEYS[:30], save)) == 0


@pytest.mark.parametrize(
    ("lines", "loads"),
    [
        (by_ranks(SUMMARY), 1),
        ([*by_ranks(SUMMARY) * 2, SCHEDULER], 2),
        ([SCHEDULER], 2),
        (by_ranks(SUMMARY, ranks=("DP0_TP0", "DP0_TP1", "DP1_TP0", "DP1_TP1")), 2),
        ([by_ranks(f"Failed to get key ['m@ab@{layer}'],res:[-1]", 82)[0] for layer in range(4)], 1),
        (by_ranks("load_gvas: req=r group=0 lease failed result=1, block_id=3 load failed") * 3, 1),
        (LEASES_FAILED + by_ranks("Memcache load preparation failed for r", 383, file="gva.py"), 1),
        (by_ranks("Memcache save preparation failed for r", 116, file="gva.py"), 0),
        (by_ranks("[KVPOOL] batch_copy load(G2L) FAILED res=1") * 3, 1),
        (by_ranks("[KVPOOL] batch_copy save(L2G) FAILED res=1"), 0),
        (by_ranks("Failed to put 2 keys out of 7. error_codes=[-1]."), 0),
        ([f"(APIServer pid=1) INFO [logger.py:1] Received request x: prompt: {by_ranks(KEYS, 82)}"], 0),
    ],
)
def test_vllm(lines, loads):
    assert count(lines) == loads


def test_sglang():
    texts = [f"Prefetch operation {request} failed to retrieve page ab." for request in ("r1", "r2")]
    texts += ["HiCache prefetch transfer failed for request r2", "Write page to storage: 4 pages failed."]
    lines = [f"[2026-01-02 03:04:05 TP{rank}] {text}" for text in texts for rank in range(4)]
    assert count(lines, read=read_sglang) == 2
    assert read_sglang(f"[2026-01-02 03:04:05] Receive: obj={texts[0]}") is None


def test_sglang_ranks_that_fail_different_requests_add_up():
    lines = [
        f"[2026-01-02 03:04:05 TP{rank}] Prefetch operation {request} failed to retrieve page ab."
        for rank, request in [(0, "first"), (0, "both"), (1, "second"), (1, "both")]
    ]
    assert count(lines, read=read_sglang) == 3


def test_a_later_failure_of_another_rank_is_a_new_one():
    loads = FailedLoads(400)
    first, second = by_ranks(SUMMARY)
    assert count([first], loads) == count([second], loads, now_seconds=60.0) == 1


def test_the_next_daemon_counts_only_new_lines():
    first = FailedLoads(400)
    assert count(by_ranks(SUMMARY), first) == 1
    second = FailedLoads(400)
    second.restore(first.export_state())
    assert (count(by_ranks(SUMMARY), second), second.take_failed_runs()) == (0, set())
    assert (count(by_ranks(SUMMARY), second), second.take_failed_runs()) == (1, {("e", "1")})


def test_a_scheduler_that_hears_of_one_load_from_each_rank_in_turn_adds_nothing():
    loads = FailedLoads(400)
    first, second = by_ranks(SUMMARY)
    scheduler = SCHEDULER.replace("2 request", "1 request")
    assert count([first, scheduler, second, scheduler], loads) == 1
    assert count([first, scheduler], loads, now_seconds=5.0) == 1
    assert count([second, scheduler], loads, now_seconds=10.0) == 1
