"""The engine's Prometheus metrics and periodic log line, compatible with vLLM's.

Names, labels and the line are those of vLLM 0.32, so that whatever reads a vLLM reads this engine too. What vLLM has
no name for starts with ``refengine:``.
"""

from __future__ import annotations

import dataclasses
import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector

from kvtierd_refengine.l3tier import FailedLoad
from kvtierd_refengine.str_enum import StrEnum

# vLLM computes the hit rates of its log line over this many recent requests.
_RECENT_REQUESTS: Final = 1000
_TTFT_BUCKETS: Final = (
    0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75, 1.0,
    2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0, 160.0, 640.0, 2560.0,
)  # fmt: skip


class FinishReason(StrEnum):
    """Why a request ended. The values appear in answers and label a metric."""

    STOP = "stop"
    LENGTH = "length"
    ABORT = "abort"
    ERROR = "error"


@dataclasses.dataclass(frozen=True, slots=True)
class PromptTokens:
    """Where the tokens of one prompt came from. ``external_queried`` is None when there is no L3."""

    total: int
    l1: int
    l3: int
    external_queried: int | None


@dataclasses.dataclass(frozen=True, slots=True)
class Load:
    """The engine's load at one moment."""

    running: int = 0
    waiting: int = 0
    used_ratio: float = 0.0


class HitRate:
    """Hits over queries, in tokens, of the most recent requests."""

    def __init__(self) -> None:
        self._recent: deque[tuple[int, int]] = deque(maxlen=_RECENT_REQUESTS)

    def add(self, queried: int, hit: int) -> None:
        self._recent.append((queried, hit))

    @property
    def percent(self) -> float:
        """The share of hits in percent; 0 without queries."""
        queried = sum(q for q, _ in self._recent)
        return 100.0 * sum(h for _, h in self._recent) / queried if queried else 0.0

    def __bool__(self) -> bool:
        return bool(self._recent)


class EngineStats:
    """Counters of one engine. Thread-safe; implements :class:`kvtierd_refengine.l3tier.TierEvents`."""

    def __init__(self, model_name: str, *, load: Callable[[], Load]) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        self._load = load
        self._lock = threading.Lock()
        self._l1_hit_rate = HitRate()
        self._l3_hit_rate = HitRate()
        self._prompt_tokens = self._generation_tokens = 0  # since the last log line
        self._was_active = False
        labels = {"engine": "0", "model_name": model_name}
        self._labels = labels

        def register_counter(name: str, text: str) -> Counter:
            return Counter(name, text, list(labels), registry=self.registry).labels(**labels)

        def register_counter_per_value(
            name: str, text: str, label: str, values: tuple[str, ...]
        ) -> dict[str, Counter]:
            family = Counter(name, text, [*labels, label], registry=self.registry)
            return {value: family.labels(**labels, **{label: value}) for value in values}

        def register_gauge(name: str, text: str, read: Callable[[], float]) -> None:
            Gauge(name, text, list(labels), registry=self.registry).labels(**labels).set_function(read)

        register_gauge("vllm:num_requests_running", "Requests being computed.", lambda: load().running)
        register_gauge(
            "vllm:num_requests_waiting", "Requests waiting to be computed.", lambda: load().waiting
        )
        register_gauge(
            "vllm:kv_cache_usage_perc", "KV cache in use; 1 is 100 percent.", lambda: load().used_ratio
        )
        self._l1_queries = register_counter("vllm:prefix_cache_queries", "Prompt tokens looked up in L1.")
        self._l1_hits = register_counter("vllm:prefix_cache_hits", "Prompt tokens found in L1.")
        self._l3_queries = register_counter(
            "vllm:external_prefix_cache_queries", "Prompt tokens looked up in L3."
        )
        self._l3_hits = register_counter("vllm:external_prefix_cache_hits", "Prompt tokens loaded from L3.")
        self._prompts = register_counter("vllm:prompt_tokens", "Prompt tokens processed.")
        self._generated = register_counter("vllm:generation_tokens", "Tokens generated.")
        self._sources = register_counter_per_value(
            "vllm:prompt_tokens_by_source",
            "Prompt tokens by where their keys and values came from.",
            "source",
            ("local_compute", "local_cache_hit", "external_kv_transfer"),
        )
        self._finished = register_counter_per_value(
            "vllm:request_success", "Requests ended.", "finished_reason", tuple(FinishReason)
        )
        self.failed_requests = register_counter("refengine:failed_requests", "Requests refused or failed.")
        self.responses = Counter(
            "refengine:responses", "Answers to requests for the model.", ["status"], registry=self.registry
        )
        self.responses.labels("200")
        self._ttft = Histogram(
            "vllm:time_to_first_token_seconds",
            "Time to first token in seconds.",
            list(labels),
            buckets=_TTFT_BUCKETS,
            registry=self.registry,
        ).labels(**labels)
        self._failed_loads = register_counter_per_value(
            "refengine:l3_failed_loads",
            "Blocks that L3 announced and could not deliver intact. They were computed instead.",
            "reason",
            tuple(FailedLoad),
        )
        self._failed_lookups = register_counter(
            "refengine:l3_failed_lookups", "L3 lookups without an answer."
        )
        self._saved = register_counter("refengine:l3_saved_blocks", "Blocks that L3 took.")
        self._not_saved = register_counter("refengine:l3_unsaved_blocks", "Blocks that did not get to L3.")

    def describe_cache(self, *, block_size: int, blocks: int) -> None:
        """Publishes the cache's shape as vLLM's info metric."""
        info = {
            "block_size": str(block_size),
            "cache_dtype": "float32",
            "enable_prefix_caching": "True",
            "kv_cache_size_tokens": str(block_size * blocks),
            "num_gpu_blocks": str(blocks),
        }
        names = ["engine", *info]
        text = "Information of the cache."
        family = Gauge("vllm:cache_config_info", text, names, registry=self.registry)
        family.labels(engine="0", **info).set(1)

    def watch_l3(self, *, attached: Callable[[], bool], skipping: Callable[[], bool]) -> None:
        """Publishes the state of L3."""
        for name, text, read in (
            ("refengine:l3_attached", "1 when the pool has been joined.", attached),
            ("refengine:l3_skipping", "1 while the breaker keeps requests away from the pool.", skipping),
        ):
            child = Gauge(name, text, list(self._labels), registry=self.registry).labels(**self._labels)
            child.set_function(read)

    def prompt_started(self, tokens: PromptTokens) -> None:
        """Counts the cache queries and hits of one prompt."""
        self._l1_queries.inc(tokens.total)
        self._l1_hits.inc(tokens.l1)
        if tokens.external_queried is not None:
            self._l3_queries.inc(tokens.external_queried)
            self._l3_hits.inc(tokens.l3)
        with self._lock:
            self._l1_hit_rate.add(tokens.total, tokens.l1)
            if tokens.external_queried is not None:
                self._l3_hit_rate.add(tokens.external_queried, tokens.l3)

    def first_token(
        self, prompt_tokens: int, seconds: float, *, l1_tokens: int = 0, l3_tokens: int = 0
    ) -> None:
        """Records a finished prefill and its TTFT."""
        self._prompts.inc(prompt_tokens)
        self._sources["local_compute"].inc(prompt_tokens - l1_tokens - l3_tokens)
        self._sources["local_cache_hit"].inc(l1_tokens)
        self._sources["external_kv_transfer"].inc(l3_tokens)
        self._ttft.observe(seconds)
        with self._lock:
            self._prompt_tokens += prompt_tokens

    def token(self) -> None:
        """Counts one generated token."""
        self._generated.inc()
        with self._lock:
            self._generation_tokens += 1

    def finished(self, reason: FinishReason) -> None:
        """Counts an ended request by its reason, and an error also as a failed request."""
        self._finished[reason].inc()
        if reason == FinishReason.ERROR:
            self.failed_requests.inc()

    def failed_load(self, reason: FailedLoad, blocks: int) -> None:
        self._failed_loads[reason].inc(blocks)

    def failed_lookup(self) -> None:
        self._failed_lookups.inc()

    def saved(self, blocks: int) -> None:
        self._saved.inc(blocks)

    def not_saved(self, blocks: int) -> None:
        self._not_saved.inc(blocks)

    def log_line(self, interval_seconds: float) -> str | None:
        """Returns vLLM's statistics line for the time since the last call, and resets that interval's token counts.

        Returns None for an idle interval, unless the interval before was active.
        """
        now = self._load()
        with self._lock:
            prompt = self._prompt_tokens
            generation = self._generation_tokens
            self._prompt_tokens = self._generation_tokens = 0
            active = bool(prompt or generation or now.running or now.waiting)
            # Like vLLM: one more line after the last activity, so that the rates are seen to fall to zero.
            wanted = active or self._was_active
            self._was_active = active
            if not wanted:
                return None
            parts = [
                f"Avg prompt throughput: {prompt / interval_seconds:.1f} tokens/s",
                f"Avg generation throughput: {generation / interval_seconds:.1f} tokens/s",
                f"Running: {now.running} reqs",
                f"Waiting: {now.waiting} reqs",
                f"CPU KV cache usage: {now.used_ratio * 100:.1f}%",
                f"Prefix cache hit rate: {self._l1_hit_rate.percent:.1f}%",
            ]
            if self._l3_hit_rate:
                parts.append(f"External prefix cache hit rate: {self._l3_hit_rate.percent:.1f}%")
        return "Engine 000: " + ", ".join(parts)
