"""Metrics: the recorded scrapes, absent sources, other releases' labels, several ranks."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kvtierd_sglang.metrics import observe
from sglang_contexts import RECORDED

RANK = 'engine_type="unified",model_name="m",tp_rank="{}"'


def scrape(*lines: str) -> str:
    return "\n".join(("# HELP sglang:x y", *lines, ""))


def test_hits_by_tier_in_the_recorded_scrape() -> None:
    found = observe((RECORDED / "metrics-storage-hit.txt").read_text())
    assert (found.l1_query_tokens, found.l1_hit_tokens) == (7529, 2496)
    assert (found.l2_query_tokens, found.l2_hit_tokens) == (7529 - 2496, 0)
    assert (found.l3_query_tokens, found.l3_hit_tokens) == (7529 - 2496, 4992)
    assert (found.l1_capacity_tokens, found.rank_progress) == (65536, None)
    assert (found.running, found.waiting) == (0, 0)
    assert found.l1_used_ratio == 0.04
    assert found.l1_window_rate is None  # it counts all tiers
    assert found.kv_memory_bytes == 65600 * 1024
    assert found.ttft_buckets is not None
    assert (found.ttft_buckets[0.1], found.ttft_buckets[math.inf]) == (3, 4)


def test_a_source_without_a_hit_yet_is_zero_only_where_its_tier_is_there() -> None:
    found = observe((RECORDED / "metrics-backup.txt").read_text())
    assert (found.l1_hit_tokens, found.l2_hit_tokens, found.l3_hit_tokens) == (4992, 0, 0)
    assert found.l3_written_tokens == 8448
    plain = observe(
        scrape(
            'sglang:prompt_tokens_total{model_name="m"} 100',
            'sglang:cached_tokens_total{cache_source="device"} 40',
        )
    )
    assert (plain.l1_query_tokens, plain.l1_hit_tokens) == (100, 40)
    assert plain.l2_hit_tokens is None
    assert plain.l3_hit_tokens is None
    assert plain.l3_query_tokens is None
    assert plain.l3_written_tokens is None


def test_before_the_first_hit_the_schedulers_zeros_stand_in() -> None:
    text = (RECORDED / "metrics-storage-hit.txt").read_text()
    without = "\n".join(line for line in text.splitlines() if "cached_tokens_total" not in line) + "\n"
    found, whole = observe(without), observe(text)
    for name in ("l1_hit_tokens", "l2_hit_tokens", "l3_hit_tokens", "l3_query_tokens"):
        assert getattr(found, name) == getattr(whole, name)
    neither = observe(
        "\n".join(line for line in without.splitlines() if "prefill_effective" not in line) + "\n"
    )
    assert (neither.l1_hit_tokens, neither.l2_hit_tokens, neither.l3_hit_tokens) == (None, None, None)


def test_nothing_counted_yet_is_unknown() -> None:
    found = observe(scrape("sglang:max_total_num_tokens 64", "sglang:num_running_reqs 0"))
    assert (found.l1_query_tokens, found.l1_hit_tokens) == (None, None)
    lone = observe(scrape("sglang:prompt_tokens_total 5"))
    assert (lone.l1_query_tokens, lone.l1_hit_tokens) == (5, None)
    assert (found.running, found.waiting) == (0, None)


@pytest.mark.parametrize("source", ["storage", "storage_NpuMemcacheStore", "storage_ascend_memcache"])
def test_the_storage_source_has_several_names(source: str) -> None:
    found = observe(
        scrape(
            "sglang:prompt_tokens_total 100",
            f'sglang:cached_tokens_total{{cache_source="{source}"}} 60',
            'sglang:cached_tokens_total{cache_source="host"} 10',
        )
    )
    assert (found.l1_hit_tokens, found.l2_hit_tokens, found.l3_hit_tokens) == (0, 10, 60)
    assert (found.l2_query_tokens, found.l3_query_tokens) == (100, 90)


def test_hits_of_no_named_tier_are_not_given_to_one() -> None:
    found = observe(
        scrape(
            "sglang:prompt_tokens_total 100",
            "sglang:token_usage 0",
            'sglang:cached_tokens_total{cache_source="total"} 60',
        )
    )
    assert (found.l1_query_tokens, found.l1_hit_tokens, found.l3_hit_tokens) == (100, None, None)


def test_ranks_and_replicas() -> None:
    def of(name: str, *values: tuple[int, int, float]) -> list[str]:
        return [f'sglang:{name}{{dp_rank="{dp}",tp_rank="{tp}"}} {value}' for dp, tp, value in values]

    found = observe(
        scrape(
            *of("num_running_reqs", (0, 0, 3), (0, 1, 3), (1, 2, 4), (1, 3, 4)),
            *of("max_total_num_tokens", (0, 0, 1000), (0, 1, 900), (1, 2, 1000)),
            *of("hicache_host_total_tokens", (0, 0, 2000), (0, 1, 2000), (1, 2, 2000)),
            *of("realtime_tokens_total", (0, 0, 30)),
            *of("token_usage", (0, 0, 0.1), (1, 2, 0.9)),
            'sglang:prompt_tokens_total{is_streaming="true"} 5',
            'sglang:prompt_tokens_total{is_streaming="false"} 6',
        )
    )
    assert found.running == 7
    assert (found.l1_capacity_tokens, found.l2_capacity_tokens, found.kv_tokens) == (1900, 4000, 900)
    assert found.rank_progress == {"0": 30, "1": 0}
    assert found.l1_used_ratio == 0.9
    assert found.l1_query_tokens == 11


@pytest.mark.parametrize(
    "text", ["", "vllm:num_requests_running 1\n", "<html>502</html>", "sglang:token_usage\n"]
)
def test_what_is_not_sglang_is_an_error(text: str) -> None:
    with pytest.raises(ValueError, match=r"sglang|Prometheus"):
        observe(text)


def test_nan_is_unknown() -> None:
    found = observe(scrape("sglang:token_usage NaN", "sglang:num_running_reqs 1"))
    assert found.l1_used_ratio is None


@pytest.mark.slow
@given(
    st.lists(st.sampled_from((RECORDED / "metrics-storage-hit.txt").read_text().splitlines()), max_size=90)
)
def test_any_part_of_a_scrape_gives_the_same_or_nothing(lines: list[str]) -> None:
    unique = list(dict.fromkeys(lines))
    whole = observe((RECORDED / "metrics-storage-hit.txt").read_text())
    try:
        part = observe("\n".join(unique) + "\n")
    except ValueError:
        return
    for name in ("l1_query_tokens", "l1_capacity_tokens", "running", "waiting", "l1_used_ratio"):
        assert getattr(part, name) in (None, getattr(whole, name))


def test_progress_is_the_sum_of_token_counters() -> None:
    assert observe("sglang:prompt_tokens_total 5\nsglang:generation_tokens_total 2\n").progress == 7
    assert observe("sglang:num_queue_reqs 5\n").progress is None


def test_a_request_is_unfinished_in_every_queue_and_while_its_call_is_open() -> None:
    idle = ('sglang:num_running_reqs{tp_rank="0"} 0', 'sglang:num_queue_reqs{tp_rank="0"} 0')
    scraping = 'sglang:http_requests_active{endpoint="/metrics",method="GET"} 1'
    prefill = 'sglang:http_requests_active{endpoint="/generate",method="POST"} 3'
    transfer = [f'sglang:num_decode_transfer_queue_reqs{{tp_rank="{rank}"}} 2' for rank in (0, 1)]
    assert observe(scrape(*idle, scraping)).unfinished == 0
    assert observe(scrape(*idle, scraping, prefill)).unfinished == 3
    assert observe(scrape(*idle, *transfer)).unfinished == 2
    assert observe(scrape('sglang:prompt_tokens_total{model_name="m"} 1')).unfinished is None


def test_a_failed_handover_counts_once_however_many_ranks_report_it() -> None:
    failed = [f"sglang:num_transfer_failed_reqs_total{{{RANK.format(rank)}}} 5" for rank in range(2)]
    found = observe(scrape(*failed, 'sglang:num_aborted_requests_total{model_name="m"} 2'))
    assert (found.failed_handovers, found.aborted_requests) == (5, 2)


def test_weights_count_as_replaced_only_after_an_update() -> None:
    recorded = (RECORDED / "metrics-storage-hit.txt").read_text()
    assert not observe(recorded).weights_replaced
    assert observe(recorded + '\nsglang:weight_load_duration_seconds{source="tensor"} 0.0\n').weights_replaced


def test_draft_shares_are_read_only_for_replicas_that_draft() -> None:
    # The accepted share, the accepted length and the length of a draft.
    gauges = {"well": (0.8, 3.4, 4), "rejected": (0, 1, 4), "unreported": (0, 0, 0), "paused": (0, 1, 1)}
    lines = []
    for replica, (share, accept_length, draft_length) in gauges.items():
        for rank in (0, 1):
            labels = f'dp_rank="{replica}",tp_rank="{rank}"'
            lines += [
                f"sglang:spec_accept_rate{{{labels}}} {share}",
                f"sglang:spec_accept_length{{{labels}}} {accept_length}",
                f"sglang:spec_num_draft_tokens{{{labels}}} {draft_length}",
                f'sglang:realtime_tokens_total{{{labels},mode="decode"}} 500',
                f'sglang:realtime_tokens_total{{{labels},mode="prefill_compute"}} 9000',
            ]
    found = observe(scrape(*lines))
    assert found.accepted_draft_shares == {"well": 0.8, "rejected": 0}
    assert found.draft_tokens == {"well": 500, "rejected": 500}
    without_drafter = observe((RECORDED / "metrics-backup.txt").read_text())
    assert (without_drafter.draft_tokens, without_drafter.accepted_draft_shares) == (None, None)
