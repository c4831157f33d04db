"""A fake engine for tests: an HTTP server with vLLM's routes and metric names, and scripted failures."""

import json
import threading
from collections import deque
from typing import Any

from kvtierd.testing.loopback import Answer, LoopbackServer, Request

_MAX_PROMPTS = 100
_METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class FakeEngine(LoopbackServer):
    """Answers /health, /v1/completions and /metrics on a free port of the loopback address.

    A word of a prompt is a token. A prompt whose beginning was seen before hits the L1 cache for that beginning;
    :meth:`restart` empties L1 and keeps the newest prompts in L3, so that the next hit comes from there.

    Args:
        model: Served name of the model, the ``model_name`` label.
        latency_seconds: Time before the answer to a completion.
        uses_l3: Keep what L1 held in an L3 that survives :meth:`restart`.
        port: A port, or 0 for a free one; see ``port`` and ``url``.

    Attributes:
        healthy: /health answers 200, else 503.
        metrics_text: Replaces the whole answer of /metrics when it is not ``None`` (for garbage).
        running, waiting: The gauges of the same name.
        requests: The last 1000 requests.
    """

    def __init__(
        self,
        *,
        model: str = "fake-model",
        latency_seconds: float = 0.0,
        uses_l3: bool = True,
        port: int = 0,
    ) -> None:
        self.model = model
        self.latency_seconds = latency_seconds
        self.uses_l3 = uses_l3
        self.healthy = True
        self.metrics_text: str | None = None
        self.running = 0
        self.waiting = 0
        self._lock = threading.Lock()
        self._script: deque[Answer] = deque()
        self._l1: list[tuple[str, ...]] = []
        self._l3: list[tuple[str, ...]] = []
        self._clear_counters()
        super().__init__(port=port)

    def fail_next(
        self, count: int = 1, *, status: int = 500, body: bytes = b"", delay_seconds: float = 0.0
    ) -> None:
        """Makes the next ``count`` completions return this status and body, after any failures scripted earlier.

        An empty ``body`` stands for a JSON error.
        """
        text = body or json.dumps({"error": {"message": "scripted failure", "code": status}}).encode()
        with self._lock:
            self._script.extend([Answer(status, text, delay_seconds=delay_seconds)] * count)

    def restart(self) -> None:
        """Simulates a restart: empties L1, into L3 if that is used, and zeroes all counters."""
        with self._lock:
            if self.uses_l3:
                self._l3 = (self._l3 + self._l1)[-_MAX_PROMPTS:]
            self._l1 = []
            self._clear_counters()

    def _clear_counters(self) -> None:
        self._l1_queries = self._l1_hits = self._l3_queries = self._l3_hits = 0

    def answer(self, request: Request) -> Answer:
        """Returns the response for the request's route."""
        match request.method, request.path:
            case "GET", "/health":
                return Answer(200 if self.healthy else 503)
            case "GET", "/metrics":
                text = self._render_metrics() if self.metrics_text is None else self.metrics_text
                return Answer(body=text.encode(), content_type=_METRICS_TYPE)
            case "POST", "/v1/completions":
                return self._answer_completion(request)
        return Answer(404, b'{"error": {"message": "no such page"}}')

    def _answer_completion(self, request: Request) -> Answer:
        """Caches the prompt and answers with one token, unless a failure is scripted or the prompt is bad (400)."""
        with self._lock:
            if self._script:
                return self._script.popleft()
        try:
            prompt = request.json()["prompt"]
            words = tuple(prompt.split())
        except ValueError, LookupError, TypeError, AttributeError:
            return Answer(400, b'{"error": {"message": "prompt: a text is expected"}}')
        with self._lock:
            l1, l3 = self._look_up_and_cache(words)
        text = f" {words[-1]}" if words else " ."
        body: dict[str, Any] = {
            "object": "text_completion",
            "model": self.model,
            "choices": [{"index": 0, "text": text, "finish_reason": "length"}],
            "usage": {
                "prompt_tokens": len(words),
                "completion_tokens": 1,
                "total_tokens": len(words) + 1,
                "prompt_tokens_details": {"cached_tokens": l1 + l3},
            },
        }
        return Answer(body=json.dumps(body).encode(), delay_seconds=self.latency_seconds)

    def _look_up_and_cache(self, words: tuple[str, ...]) -> tuple[int, int]:
        """Returns the prompt's hit tokens in L1 and in L3, updates the counters, and stores the prompt in L1.

        As in vLLM, L3 is asked only for what L1 lacks.
        """
        l1 = max((_common_prefix_length(words, prompt) for prompt in self._l1), default=0)
        l3 = max(max((_common_prefix_length(words, prompt) for prompt in self._l3), default=0) - l1, 0)
        self._l1_queries += len(words)
        self._l1_hits += l1
        if self.uses_l3:
            self._l3_queries += len(words) - l1
            self._l3_hits += l3
        self._l1 = [*self._l1[1 - _MAX_PROMPTS :], words]
        return l1, l3

    def _render_metrics(self) -> str:
        label = f'{{engine="0",model_name="{self.model}"}}'
        samples: list[tuple[str, str, float]] = [
            ("vllm:num_requests_running", "gauge", self.running),
            ("vllm:num_requests_waiting", "gauge", self.waiting),
            ("vllm:prefix_cache_queries_total", "counter", self._l1_queries),
            ("vllm:prefix_cache_hits_total", "counter", self._l1_hits),
        ]
        if self.uses_l3:
            samples += [
                ("vllm:external_prefix_cache_queries_total", "counter", self._l3_queries),
                ("vllm:external_prefix_cache_hits_total", "counter", self._l3_hits),
            ]
        return "".join(
            f"# TYPE {name} {kind}\n{name}{label} {float(value)}\n" for name, kind, value in samples
        )


def _common_prefix_length(left: tuple[str, ...], right: tuple[str, ...]) -> int:
    length = 0
    for left_word, right_word in zip(left, right, strict=False):
        if left_word != right_word:
            break
        length += 1
    return length
