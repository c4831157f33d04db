"""Asks the real vLLM on a CPU, which serves a small real model, for pieces of a book."""

from __future__ import annotations

import dataclasses
import functools
import http.client
import json
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvtierd_vllm.cpu import VllmCpuDriver

import kvtierd
from kvtierd.base.secrets.files import read_secret
from tests.engines.connector_lab import IN_ENGINE
from tests.support.environments import VLLM_CACHE
from tests.support.waiting import PATIENCE_SECONDS, wait_until

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEXT = (Path(kvtierd.__file__).parent / "data" / "alice_in_wonderland.txt").read_text(encoding="utf-8")
DRIVER = VllmCpuDriver()
# Compiling the model takes two minutes on two cores and changes nothing here; bfloat16 is very slow without AVX-512.
ARGS: dict[str, Any] = {"dtype": "float32", "max-model-len": 2048, "enforce-eager": True}
ENV = {"VLLM_CACHE_ROOT": str(VLLM_CACHE), "PYTHONPATH": str(IN_ENGINE)}
# For a generated model, and for several engines side by side.
SMALL_ENGINE = {
    "plugin": "vllm-cpu",
    "args": {
        "dtype": "float32",
        "max-model-len": 512,
        "num-gpu-blocks-override": 64,
        "enforce-eager": True,
        "served-model-name": "tiny",
    },
    "env": {
        **ENV,
        # One thread each: the spinning threads of two engines on the same cores starve each other.
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "OMP_NUM_THREADS": "1",
        "TORCH_COMPILE_DISABLE": "1",  # for short starts
    },
}
ONE_PROCESS = {"env": {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}}  # for scheduler and worker; it starts sooner
READY_SECONDS = 900.0  # on a busy machine
BLOCK = 128
PROMPT_TOKENS = 900
LONGER_TOKENS = 2000
FULL_BLOCKS = (PROMPT_TOKENS - 1) // BLOCK
# What a tier in trouble may add to a request: the limit of one call, and some air for a busy machine.
MAX_ADDED_SECONDS = 1.6


@dataclasses.dataclass(frozen=True)
class Answer:
    text: str
    seconds: float
    first_seconds: float


class Client:
    """Asks an engine over HTTP. ``flush_key_file`` has the key that empties its cache."""

    def __init__(self, port: int, flush_key_file: str) -> None:
        self.port = port
        self._flush_key_file = flush_key_file

    @functools.cached_property
    def text(self) -> list[int]:
        """A book in the model's tokens."""
        answer = self._request(
            "POST", "/tokenize", {"model": MODEL, "prompt": TEXT, "add_special_tokens": False}
        )
        return json.loads(answer.read())["tokens"]  # type: ignore[no-any-return]

    def _request(self, method: str, path: str, body: Any = None) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)
        text = None if body is None else json.dumps(body)
        headers = {"Content-Type": "application/json"}
        if path.startswith("/reset_prefix_cache"):
            headers["Authorization"] = f"Bearer {read_secret(self._flush_key_file)}"
        connection.request(method, path, text, headers)
        response = connection.getresponse()
        assert response.status == 200, (path, response.status, response.read()[:300])
        return response

    def healthy(self) -> bool:
        try:
            self._request("GET", "/health").read()
        except (OSError, AssertionError):
            time.sleep(0.3)
            return False
        return True

    def ask(self, seed: int, *, tokens: int = PROMPT_TOKENS, answer_tokens: int = 8) -> Answer:
        """A piece of the book, from another place for every seed."""
        start = seed % (len(self.text) - LONGER_TOKENS)
        body = {
            "model": MODEL, "prompt": self.text[start : start + tokens], "max_tokens": answer_tokens, "temperature": 0,
            "ignore_eos": True, "stream": True,
        }  # fmt: skip
        started = time.perf_counter()
        text, first = "", 0.0
        for line in self._request("POST", "/v1/completions", body):
            if not line.startswith(b"data: {"):
                continue
            event = json.loads(line[len(b"data: ") :])
            assert "error" not in event, event
            choice = event["choices"][0]
            assert choice["finish_reason"] in (None, "length"), event
            first = first or time.perf_counter() - started
            text += choice["text"]
        return Answer(text, time.perf_counter() - started, first)

    def flush_local(self) -> None:
        """Empties the engine's own cache; the pool keeps what it has."""
        self._request("POST", "/reset_prefix_cache").read()

    def flush_all(self) -> None:
        """Empties the engine's own cache and makes the pool's blocks unknown to it."""
        self._request("POST", "/reset_prefix_cache?reset_external=true").read()

    def hit_tokens(self) -> tuple[int, int]:
        """Hits since the start: (in the engine's cache, in the pool)."""
        seen = DRIVER.observe(self._request("GET", "/metrics").read().decode())
        assert seen.l1_hit_tokens is not None
        assert seen.l3_hit_tokens is not None
        return seen.l1_hit_tokens, seen.l3_hit_tokens

    def queued_seconds(self) -> float:
        """How long all finished requests have waited for the scheduler, which includes their lookups in the pool."""
        metrics = self._request("GET", "/metrics").read().decode()
        (total,) = re.findall(r"^vllm:request_queue_time_seconds_sum\S* (\S+)$", metrics, re.MULTILINE)
        return float(total)

    def hits_of(self, question: Callable[[], Answer]) -> tuple[Answer, int, int]:
        """The answer, and how many of its prompt's tokens came from the engine's cache and from the pool."""
        local, pool = self.hit_tokens()
        answer = question()
        local_now, pool_now = self.hit_tokens()
        return answer, local_now - local, pool_now - pool


def until_the_pool_has(engine: Client, seed: int, idle_seconds: float = PATIENCE_SECONDS) -> Answer:
    """Saves go on behind the answer: asks until the whole prompt comes from the pool."""

    def from_the_pool() -> Answer | None:
        engine.flush_local()
        answer, _, pool = engine.hits_of(lambda: engine.ask(seed))
        return answer if pool == FULL_BLOCKS * BLOCK else None

    return wait_until(from_the_pool, idle_seconds, "all blocks of the prompt come from the pool")
