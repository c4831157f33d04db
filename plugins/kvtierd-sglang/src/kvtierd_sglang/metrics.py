"""Parses SGLang's Prometheus metrics into an observation.

SGLang counts a request's tokens when it ends: the prompt in ``prompt_tokens_total``, what was found in
``cached_tokens_total`` by source: ``device`` (L1), ``host`` (L2), ``storage`` or ``storage_<backend>`` (L3). A source
appears with its first hit: beside another source it is 0. Before the first hit of all, the scheduler's own count
(``prefill_effective_tokens_total`` by ``mode``, with its zeros) stands in; without that, hits are unknown. A tier
below is asked for what the tiers above did not have. Gauges come once for each rank. Each data-parallel replica
(``dp_rank``) has its own requests, L1 and L2, which are added up.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from kvtierd.plugin_api import EngineObservation, Sample, read_buckets, read_samples

_PROMPT: Final = "sglang:prompt_tokens_total"
_CACHED: Final = "sglang:cached_tokens_total"
_SCHEDULED: Final = "sglang:prefill_effective_tokens_total"
_CAPACITY: Final = "sglang:max_total_num_tokens"
_USED: Final = "sglang:token_usage"
_RUNNING: Final = "sglang:num_running_reqs"
_WAITING: Final = "sglang:num_queue_reqs"
# Requests in these are neither running nor waiting.
_QUEUES: Final = tuple(
    f"sglang:num_{name}_queue_reqs"
    for name in (
        "grammar",
        "prefill_bootstrap",
        "prefill_inflight",
        "decode_prealloc",
        "decode_transfer",
        "decode_host_receive",
    )
)
_OPEN_CALLS: Final = "sglang:http_requests_active"
_HIT_RATE: Final = "sglang:cache_hit_rate"
_HOST_CAPACITY: Final = "sglang:hicache_host_total_tokens"
_KV_MEMORY: Final = "sglang:kv_cache_memory_usage_gb"
_WRITTEN: Final = "sglang:backuped_tokens_total"  # to storage; hicache_backup_tokens_total is to L2
_TTFT: Final = "sglang:time_to_first_token_seconds_bucket"
_TTFT_COUNT: Final = "sglang:time_to_first_token_seconds_count"
_TTFT_SUM: Final = "sglang:time_to_first_token_seconds_sum"
_RESPONSES: Final = "sglang:http_responses_total"
_MODEL_PATHS: Final = ("/v1/", "/generate", "/encode", "/classify", "/invocations")
_FAILED_HANDOVERS: Final = "sglang:num_transfer_failed_reqs_total"  # a decode engine counts aborts here too
_ABORTED: Final = "sglang:num_aborted_requests_total"
# Appears with the first update of the weights. A failed one counts too, since it may have replaced some of them.
_WEIGHT_UPDATE: Final = "sglang:weight_load_duration_seconds"
_UNFULFILLED: Final = "sglang:storage_prefetch_unfulfilled_tokens_total"
# Exported from the start by a scheduler that has a storage backend, and by no other.
_STORAGE: Final = (_UNFULFILLED, "sglang:prefetched_tokens_total")
_COMPUTED: Final = "sglang:realtime_tokens_total"  # by ``mode``, counted at each step
_PROGRESS: Final = (_PROMPT, _SCHEDULED, "sglang:generation_tokens_total", _COMPUTED)
# These gauges are of the last logged decode steps, and keep their values while the replica is idle.
_ACCEPT_RATE: Final = "sglang:spec_accept_rate"
_ACCEPT_LENGTH: Final = (
    "sglang:spec_accept_length"  # at least 1; 0 before the first report, and without a drafter
)
_DRAFT_LENGTH: Final = "sglang:spec_num_draft_tokens"  # with the one token that is no draft
NAMES: Final = frozenset(
    {
        _PROMPT,
        _CACHED,
        _SCHEDULED,
        _CAPACITY,
        _USED,
        _RUNNING,
        _WAITING,
        _HIT_RATE,
        _HOST_CAPACITY,
        _KV_MEMORY,
        _WRITTEN,
        _TTFT,
        _TTFT_COUNT,
        _TTFT_SUM,
        _RESPONSES,
        _OPEN_CALLS,
        _FAILED_HANDOVERS,
        _ABORTED,
        _WEIGHT_UPDATE,
        _ACCEPT_RATE,
        _ACCEPT_LENGTH,
        _DRAFT_LENGTH,
        *_QUEUES,
        *_STORAGE,
        *_PROGRESS,
    }
)


def observe(text: str) -> EngineObservation:
    """Reads one scrape.

    Raises:
        ValueError: A value is no number, or there is no metric of SGLang's.
    """
    samples = read_samples(text, NAMES)
    if not samples:
        raise ValueError(
            "no sglang: metrics in the answer: is this the engine's /metrics, with --enable-metrics?"
        )
    has_l2 = _HOST_CAPACITY in samples  # exported only with --enable-hierarchical-cache
    hits = _hit_tokens_by_source(samples)
    has_l3 = any(samples.get(name) for name in _STORAGE) or hits.get("storage", 0) > 0
    prompt = _sum_samples(samples, _PROMPT)
    l1, l2, l3 = (None if prompt is None else hits.get(source) for source in ("device", "host", "storage"))
    if not has_l2 and not l2:
        l2 = None
    if not has_l3:
        l3 = None
    capacities = _capacity_by_replica(samples, _CAPACITY)
    memory_gib = min((s.value for s in samples.get(_KV_MEMORY, ())), default=None)
    progress = [sample for name in _PROGRESS for sample in samples.get(name, ())]
    device = _count_prefill_tokens(samples, "device_hit")
    draft_shares = _accepted_draft_shares(samples)
    return EngineObservation(
        l1_query_tokens=prompt,
        l1_hit_tokens=l1,
        l2_query_tokens=_count_missed_tokens(prompt, l1) if l2 is not None else None,
        l2_hit_tokens=l2,
        l3_query_tokens=_count_missed_tokens(prompt, l1, l2 or 0) if l3 is not None else None,
        l3_hit_tokens=l3,
        l3_written_tokens=_sum_over_replicas(samples.get(_WRITTEN, ())),
        l3_failed_tokens=_failed_transfer_tokens(samples),
        l1_capacity_tokens=sum(capacities.values()) or None,
        l2_capacity_tokens=sum(_capacity_by_replica(samples, _HOST_CAPACITY).values()) or None,
        l1_used_ratio=max((s.value for s in samples.get(_USED, ())), default=None),
        running=_sum_over_replicas(samples.get(_RUNNING, ())),
        waiting=_sum_over_replicas(samples.get(_WAITING, ())),
        unfinished=_count_unfinished_requests(samples),
        # Over all tiers: L1's own only where there is no other.
        l1_window_rate=None
        if has_l2 or has_l3
        else max((s.value for s in samples.get(_HIT_RATE, ())), default=None),
        kv_tokens=min(capacities.values(), default=None),
        ttft_buckets=read_buckets(samples, _TTFT),
        kv_memory_bytes=None if memory_gib is None else round(memory_gib * 1024**3),
        progress=int(sum(sample.value for sample in progress)) if progress else None,
        rank_progress=_progress_by_replica(progress, capacities) if len(capacities) > 1 else None,
        failed_requests=_count_failed_requests(samples[_RESPONSES]) if _RESPONSES in samples else None,
        responses=_count_responses(samples[_RESPONSES]) if _RESPONSES in samples else None,
        ttft_count=_sum_samples(samples, _TTFT_COUNT),
        ttft_sum_seconds=sum(s.value for s in samples[_TTFT_SUM]) if _TTFT_SUM in samples else None,
        prefill_computed_tokens=_count_prefill_tokens(samples, "input"),
        prefill_local_tokens=None
        if device is None
        else device + (_count_prefill_tokens(samples, "host_hit") or 0),
        prefill_l3_tokens=_count_prefill_tokens(samples, "storage_hit"),
        failed_handovers=_sum_over_replicas(samples.get(_FAILED_HANDOVERS, ())),
        aborted_requests=_sum_samples(samples, _ABORTED),
        weights_replaced=True if samples.get(_WEIGHT_UPDATE) else None,
        # SGLang does not count its draft tokens.
        draft_tokens=_count_decoded_tokens(samples, draft_shares) or None,
        accepted_draft_shares=draft_shares or None,
    )


def _accepted_draft_shares(samples: Mapping[str, list[Sample]]) -> dict[str, float]:
    """Returns the latest share of each replica that drafts. The gauge is 0 for one that does not, too."""
    accept_lengths = _largest_by_replica(samples.get(_ACCEPT_LENGTH, ()))
    draft_lengths = _largest_by_replica(samples.get(_DRAFT_LENGTH, ()))
    shares = {}
    for replica, share in _largest_by_replica(samples.get(_ACCEPT_RATE, ())).items():
        has_reported = accept_lengths.get(replica, 0) > 0
        has_paused_drafts = draft_lengths.get(replica) == 1  # adaptive speculation can do that under load
        if has_reported and not has_paused_drafts:
            shares[replica] = share
    return shares


def _count_decoded_tokens(samples: Mapping[str, list[Sample]], replicas: Iterable[str]) -> dict[str, int]:
    """Returns the tokens that each of these replicas has decoded."""
    decoded = _largest_by_replica(s for s in samples.get(_COMPUTED, ()) if s.labels.get("mode") == "decode")
    return {replica: int(decoded.get(replica, 0)) for replica in replicas}


def _failed_transfer_tokens(samples: Mapping[str, list[Sample]]) -> int | None:
    """Returns the tokens whose prefetch from L3 failed in transfer, over all replicas; ``None`` without samples."""
    unfulfilled = samples.get(_UNFULFILLED, ())
    return _sum_over_replicas([s for s in unfulfilled if s.labels.get("reason") == "storage_transfer"])


def _count_unfinished_requests(samples: Mapping[str, list[Sample]]) -> int | None:
    """Returns the larger of the scheduler's requests and the open POST calls; ``None`` without these metrics.

    The running gauge misses a request until it decodes, but its HTTP call is open all the time.
    """
    queued = sum(_sum_over_replicas(samples.get(name, ())) or 0 for name in (_RUNNING, _WAITING, *_QUEUES))
    calls = sum(
        sample.value for sample in samples.get(_OPEN_CALLS, ()) if sample.labels.get("method") == "POST"
    )
    return max(queued, int(calls)) if _RUNNING in samples or _OPEN_CALLS in samples else None


def _count_failed_requests(responses: Iterable[Sample]) -> int:
    """Returns the number of POST requests that got a 4xx or 5xx status."""
    posts = (s for s in responses if s.labels.get("method") == "POST")
    return int(sum(s.value for s in posts if s.labels.get("status_code", "").startswith(("4", "5"))))


def _count_responses(samples: Iterable[Sample]) -> dict[str, int]:
    """Counts the answers to requests for the model, by status."""
    responses = Counter[str]()
    for sample in samples:
        labels = sample.labels
        if labels.get("method") == "POST" and labels.get("endpoint", "").startswith(_MODEL_PATHS):
            responses[labels.get("status_code", "")] += int(sample.value)
    return responses


def _hit_tokens_by_source(samples: Mapping[str, list[Sample]]) -> dict[str, int]:
    """Returns the hit tokens of ``device``, ``host`` and ``storage``; empty if they are unknown."""
    hits = {"device": 0, "host": 0, "storage": 0}
    if _CACHED in samples:
        for sample in samples[_CACHED]:
            source = sample.labels.get("cache_source", "total").partition("_")[0]
            if source not in hits:  # "total": hits that no tier was named for
                return {}
            hits[source] += int(sample.value)
        return hits
    hit_tokens = {source: _count_prefill_tokens(samples, f"{source}_hit") for source in hits}
    return {source: count for source, count in hit_tokens.items() if count is not None}


def _count_prefill_tokens(samples: Mapping[str, list[Sample]], mode: str) -> int | None:
    """Returns the scheduler's count of prefill tokens in this mode over all replicas; ``None`` without samples."""
    return _sum_over_replicas(s for s in samples.get(_SCHEDULED, ()) if s.labels.get("mode") == mode)


def _sum_samples(samples: Mapping[str, list[Sample]], name: str) -> int | None:
    return int(sum(s.value for s in samples[name])) if name in samples else None


def _capacity_by_replica(samples: Mapping[str, list[Sample]], name: str) -> dict[str, int]:
    """Returns each replica's least positive sample. The ranks of one replica hold parts of the same tokens."""
    least: dict[str, int] = {}
    for sample in samples.get(name, ()):
        if (tokens := int(sample.value)) > 0:
            replica = sample.labels.get("dp_rank", "")
            least[replica] = min(least.get(replica, tokens), tokens)
    return least


def _progress_by_replica(progress: Iterable[Sample], replicas: Iterable[str]) -> dict[str, int]:
    """Returns the sum of each replica's own counters, which is 0 before its first request."""
    totals = dict.fromkeys(replicas, 0)
    for sample in progress:
        if (replica := sample.labels.get("dp_rank")) in totals:
            totals[replica] += int(sample.value)
    return totals


def _sum_over_replicas(samples: Iterable[Sample]) -> int | None:
    """Returns the sum of each replica's largest sample; ``None`` without samples."""
    largest = _largest_by_replica(samples)
    return int(sum(largest.values())) if largest else None


def _largest_by_replica(samples: Iterable[Sample]) -> dict[str, float]:
    """Returns each replica's largest sample. Its ranks share its requests; replicas (dp_rank) have their own."""
    largest: dict[str, float] = {}
    for sample in samples:
        replica = sample.labels.get("dp_rank", "")
        largest[replica] = max(largest.get(replica, 0.0), sample.value)
    return largest


def _count_missed_tokens(prompt: int | None, *hit_tokens: int | None) -> int | None:
    """Returns the prompt tokens minus the upper tiers' hits; ``None`` if ``prompt`` is unknown.

    Clamped at 0, since a prompt may be counted after its hits.
    """
    return None if prompt is None else max(0, prompt - sum(f or 0 for f in hit_tokens))
