"""Parses vLLM's Prometheus metrics into an observation; unknown values are ``None``. No I/O.

Names as in vLLM 0.11 to 0.35; those of L3's loads and saves are vllm-ascend's, from 0.35 on. With data parallelism every
engine has its own series: counters are added, the share of the cache in use is that of the fullest.

vLLM exports about 700 lines and a dozen of them are read, every second, for every engine: they are found by name.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from kvtierd.plugin_api import EngineObservation, Sample, read_buckets, read_samples

_L1_QUERIES: Final = "vllm:prefix_cache_queries_total"
_L1_HITS: Final = "vllm:prefix_cache_hits_total"
_L3_QUERIES: Final = "vllm:external_prefix_cache_queries_total"
_L3_HITS: Final = "vllm:external_prefix_cache_hits_total"
_USED: Final = "vllm:kv_cache_usage_perc"
_RUNNING: Final = "vllm:num_requests_running"
_WAITING: Final = "vllm:num_requests_waiting"
_INFO: Final = "vllm:cache_config_info"
_TTFT: Final = "vllm:time_to_first_token_seconds_bucket"
_TTFT_COUNT: Final = "vllm:time_to_first_token_seconds_count"
_TTFT_SUM: Final = "vllm:time_to_first_token_seconds_sum"
_SOURCES: Final = "vllm:prompt_tokens_by_source_total"  # counted with the first token
_REASONS: Final = "vllm:num_requests_waiting_by_reason"
_LOAD: Final = "vllm:ascend_store_load_get_duration_seconds_bucket"
_LOAD_KEYS: Final = "vllm:ascend_store_load_get_keys_total"
_SAVING_REQUESTS: Final = "vllm:ascend_store_delayed_release_requests"
_SAVING_BLOCKS: Final = "vllm:ascend_store_delayed_release_blocks"
_PROGRESS: Final = ("vllm:prompt_tokens_total", "vllm:generation_tokens_total")
_DRAFTED: Final = "vllm:spec_decode_num_draft_tokens_total"
_ACCEPTED: Final = "vllm:spec_decode_num_accepted_tokens_total"
_SLEEP: Final = "vllm:engine_sleep_state"
_FINISHED: Final = "vllm:request_success_total"
_HTTP: Final = "http_requests_total"
_MODEL_PATHS: Final = (
    "/v1/",
    "/v2/",
    "/inference/",
    "/invocations",
    "/pooling",
    "/classify",
    "/score",
    "/rerank",
)
_NAMES: Final = (
    _L1_QUERIES, _L1_HITS, _L3_QUERIES, _L3_HITS, _USED, _RUNNING, _WAITING, _INFO, _TTFT,
    _LOAD, _LOAD_KEYS, _SAVING_REQUESTS, _SAVING_BLOCKS, _SLEEP, _FINISHED, _HTTP, *_PROGRESS,
    _TTFT_COUNT, _TTFT_SUM, _SOURCES, _REASONS, _DRAFTED, _ACCEPTED,
)  # fmt: skip


def read_metrics(text: str) -> EngineObservation:
    """Parses one scrape.

    Args:
        text: the body, in Prometheus' text format.

    Raises:
        ValueError: a sample of those read here is not in that format, or there is no vLLM metric at all.
    """
    if "vllm:" not in text:
        raise ValueError("no vllm: metrics in the answer: is this the engine's /metrics?")
    samples = read_samples(text, _NAMES)
    progress = _sum_by_rank(samples, *_PROGRESS)
    asleep = any(s.labels.get("sleep_state") == "awake" and not s.value for s in samples.get(_SLEEP, ()))
    external_tokens = _sum_samples(samples, _SOURCES, source="external_kv_transfer")
    return EngineObservation(
        l1_query_tokens=_sum_samples(samples, _L1_QUERIES),
        l1_hit_tokens=_sum_samples(samples, _L1_HITS),
        l3_query_tokens=_sum_samples(samples, _L3_QUERIES),
        l3_hit_tokens=_sum_samples(samples, _L3_HITS),
        l1_capacity_tokens=_capacity_tokens(
            samples.get(_INFO, ()), servers=max(1, text.count(f"# TYPE {_INFO} "))
        ),
        l1_used_ratio=max((s.value for s in samples.get(_USED, ())), default=None),
        running=_sum_samples(samples, _RUNNING),
        waiting=_sum_samples(samples, _WAITING),
        ttft_buckets=read_buckets(samples, _TTFT),
        l3_load_buckets=read_buckets(samples, _LOAD),
        l3_load_keys=_sum_samples(samples, _LOAD_KEYS),
        l3_saving_requests=_sum_samples(samples, _SAVING_REQUESTS),
        l3_saving_blocks=_sum_samples(samples, _SAVING_BLOCKS),
        kv_memory_bytes=_kv_memory_bytes(samples.get(_INFO, ())),
        progress=sum(progress.values()) if progress else None,
        rank_progress=progress if len(progress) > 1 else None,
        paused="it is in sleep mode" if asleep else None,
        failed_requests=_count_failed_requests(samples),
        responses=_count_responses(samples),
        ttft_count=_sum_samples(samples, _TTFT_COUNT),
        ttft_sum_seconds=sum(s.value for s in samples[_TTFT_SUM]) if _TTFT_SUM in samples else None,
        prefill_computed_tokens=_sum_samples(samples, _SOURCES, source="local_compute"),
        prefill_local_tokens=_sum_samples(samples, _SOURCES, source="local_cache_hit"),
        prefill_l3_tokens=external_tokens,
        queued=_sum_samples(samples, _REASONS, reason="capacity"),
        # vLLM does not tell its connectors apart. These two are read only for a decode engine.
        handed_over_tokens=external_tokens,
        failed_handovers=_sum_samples(samples, _FINISHED, finished_reason="error"),
        draft_tokens=_sum_by_rank(samples, _DRAFTED) or None,
        accepted_draft_tokens=_sum_by_rank(samples, _ACCEPTED) or None,
    )


def _sum_by_rank(samples: Mapping[str, list[Sample]], *names: str) -> dict[str, int]:
    """Returns the sum of these metrics for each data-parallel engine."""
    sums: dict[str, int] = {}
    for sample in (sample for name in names for sample in samples.get(name, ())):
        rank = sample.labels.get("engine", "")
        sums[rank] = sums.get(rank, 0) + int(sample.value)
    return sums


def _count_failed_requests(samples: Mapping[str, list[Sample]]) -> int | None:
    """Returns the number of requests that were refused or ended in an error; ``None`` without the metric."""
    if _FINISHED not in samples:
        return None
    posts = [s for s in samples.get(_HTTP, ()) if s.labels.get("method") == "POST"]
    refused, failed = (sum(s.value for s in posts if s.labels.get("status") == c) for c in ("4xx", "5xx"))
    errors = sum(s.value for s in samples[_FINISHED] if s.labels.get("finished_reason") == "error")
    return int(refused + max(failed, errors))  # an error outside a stream is in both counters


def _count_responses(samples: Mapping[str, list[Sample]]) -> dict[str, int] | None:
    """Counts the answers to requests for the model by status class, which is all that vLLM tells.

    A broken stream counts as 5xx. Returns ``None`` without the metric.
    """
    if _HTTP not in samples:
        return None
    responses = dict.fromkeys(("2xx", "4xx", "5xx"), 0)
    for sample in samples[_HTTP]:
        labels = sample.labels
        is_for_model = labels.get("method") == "POST" and labels.get("handler", "").startswith(_MODEL_PATHS)
        if is_for_model and labels.get("status") in responses:
            responses[labels["status"]] += int(sample.value)
    # A stream that ends with an error has had status 200.
    broken_streams = max(
        0, (_sum_samples(samples, _FINISHED, finished_reason="error") or 0) - responses["5xx"]
    )
    responses["2xx"] = max(0, responses["2xx"] - broken_streams)
    responses["5xx"] += broken_streams
    return responses


def _sum_samples(samples: Mapping[str, list[Sample]], name: str, **labels: str) -> int | None:
    """Returns the sum of the metric's samples that have these labels; ``None`` if there are none."""
    values = [s.value for s in samples.get(name, ()) if labels.items() <= s.labels.items()]
    return int(sum(values)) if values else None


def _kv_memory_bytes(infos: Sequence[Sample]) -> int | None:
    """Returns the least cache memory of a card; ``None`` unless the operator has set it (--kv-cache-memory)."""
    written = [sample.labels.get("kv_cache_memory_bytes", "") for sample in infos]
    return min((int(text) for text in written if text.isdecimal() and int(text) > 0), default=None)


def _capacity_tokens(infos: Sequence[Sample], servers: int) -> int | None:
    """Returns the cache capacity of all data-parallel engines together; ``None`` if it is unknown.

    ``kv_cache_size_tokens`` is that of one engine. Older versions have only ``num_gpu_blocks``, which is the sum
    over one server's engines already, although the series of each repeats it. All ``servers`` have the same.
    """
    if not infos:
        return None
    own_tokens = [info.labels.get("kv_cache_size_tokens", "") for info in infos]
    if all(text.isdecimal() for text in own_tokens):
        return sum(map(int, own_tokens))
    blocks, block_tokens = (infos[0].labels.get(name, "") for name in ("num_gpu_blocks", "block_size"))
    is_known = blocks.isdecimal() and block_tokens.isdecimal()
    return servers * int(blocks) * int(block_tokens) if is_known else None
