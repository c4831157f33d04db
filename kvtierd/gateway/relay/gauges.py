"""Reads an engine's load from what it shows, with one ``Load`` for each data-parallel rank. Pure."""

import contextlib
import json
from collections.abc import Sequence
from typing import Final

from kvtierd.gateway.relay.room import Load
from kvtierd.plan.samples import read_samples

_RUNNING: Final = "vllm:num_requests_running"
_WAITING: Final = "vllm:num_requests_waiting"
_WAITING_BY_REASON: Final = "vllm:num_requests_waiting_by_reason"
_USED: Final = "vllm:kv_cache_usage_perc"
_NAMES: Final = (_RUNNING, _WAITING, _WAITING_BY_REASON, _USED)

SGLANG_PAGES: Final = ("/v1/loads?include=core",)
# The first costs vLLM a small part of the second, but is empty if it has several API servers.
VLLM_PAGES: Final = ("/metrics/?" + "&".join(f"name%5B%5D={name}" for name in _NAMES), "/metrics")


def read_vllm_loads(metrics: bytes) -> list[Load]:
    """Returns none if a gauge is missing."""
    with contextlib.suppress(ValueError, LookupError):
        samples = read_samples(metrics.decode(), _NAMES)
        # One that waits for its KV from the pool or from a prefill engine has its place already.
        for_room = [
            each for each in samples.get(_WAITING_BY_REASON, ()) if each.labels["reason"] == "capacity"
        ]
        ranks = zip(samples[_RUNNING], for_room or samples[_WAITING], samples[_USED], strict=True)
        return [Load(int(running.value), int(waiting.value), used.value) for running, waiting, used in ranks]
    return []


def read_sglang_loads(page: bytes) -> list[Load]:
    """Returns none if it is not that page."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        ranks = sorted(json.loads(page)["loads"], key=lambda rank: rank["dp_rank"])
        return [
            Load(int(rank["num_running_reqs"]), int(rank["num_waiting_reqs"]), float(rank["token_usage"]))
            for rank in ranks
        ]
    return []


def join_loads(loads: Sequence[Load]) -> Load:
    """Returns the load of an engine that deals its requests to these ranks by itself."""
    running, waiting, used_shares, _ = zip(*loads, strict=True)
    return Load(sum(running), sum(waiting), sum(used_shares) / len(loads), len(loads))
