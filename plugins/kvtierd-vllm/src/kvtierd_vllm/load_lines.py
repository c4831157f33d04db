"""Finds failed loads from the pool in the log of vLLM and of vllm-ascend 0.13 to 0.35. No I/O.

- Up to 0.20, each rank writes ``Failed to get key [all keys],res:[all results]`` once for each key that has failed.
- From 0.21 on, each rank writes ``Failed to get N keys out of M`` once. Layer-wise loads have other lines from 0.23 on.
- vLLM's scheduler adds a line for the requests that it recomputes or fails, if the connector tells it of them.
"""

from __future__ import annotations

import re
from typing import Final

from kvtierd.plugin_api import EngineObservation

# Up to 0.19, a failed save has the very words of a failed load. Only their places in memcache_backend.py differ.
# These are the loads of 0.13.0rc1, 0.13, 0.14 to 0.17, 0.18 and 0.19, and 0.20. No release has its save on one of them.
_LOAD_LINE_NUMBERS: Final = frozenset({"58", "82", "74", "67", "115"})
_KEY_LIST: Final = re.compile(r"memcache_backend\.py:(?P<number>\d+)\] Failed to get key \['(?P<key>[^']*)")
_RESULTS: Final = re.compile(r"'\],res:\[([-\d, ]*)\]")
_EXCEPTION_FOLLOWS: Final = "']. "  # a save's exception says "put"
_LAYER: Final = re.compile(r"@\d{1,3}$")

_SCHEDULER: Final = re.compile(
    r"Recovered from KV load failure: (\d+) request|Failing (\d+) request\(s\) due to KV load failure"
)
_WORKER: Final = re.compile(
    r"Failed to get \d+ keys out of|MemCache bulk GET failed|MemcacheBackend\.get called before store init"
    r"|Layerwise batch_get_start failed"
    # These two are repeated for each block or layer.
    r"|load_gvas: req=(?P<request>\S+) .* load failed|(?P<copy>batch_copy load\(G2L\) FAILED)"
)
# Without DP: its engines have requests of their own, so their failures add up.
_RANK: Final = re.compile(r"_((?:PP|PCP|TP|DCP)\d+)")
_PID: Final = re.compile(r"\((?:Worker|RayWorkerWrapper) pid=(\d+)")
# With --enable-log-requests, and in some errors, a line quotes a client, who must not be able to cause restarts.
# The API server loads nothing, but a process that it has forked writes its own name after the server's.
_CLIENT_TEXT: Final = re.compile(
    r"\(A(?:PI|pi)Server[^)]*\) +[A-Z]{4}|Received request|Generated response|prompt[:=]"
)


def read_failed_load(text: str) -> EngineObservation | None:
    """What a cleaned line says of failed loads; ``None`` if nothing."""
    if not ("ail" in text or "FAILED" in text or "MemcacheBackend" in text):
        return None
    match = _KEY_LIST.search(text) or _WORKER.search(text) or _SCHEDULER.search(text)
    if match is None:
        return None
    prefix = text[: match.start()]
    if _CLIENT_TEXT.search(prefix):
        return None
    if match.re is _SCHEDULER:
        return EngineObservation(failed_loads=int(match[1] or match[2]), failed_load_source="scheduler")
    rank = " ".join(_RANK.findall(prefix) or _PID.findall(prefix))
    if match.re is _KEY_LIST:
        return _from_key_list(match, rank)
    load_id = match["request"] or match["copy"]
    return EngineObservation(failed_loads=1, failed_load_source=rank, failed_load_id=load_id)


def _from_key_list(match: re.Match[str], rank: str) -> EngineObservation | None:
    has_exception = _EXCEPTION_FOLLOWS in match.string
    if match["number"] not in _LOAD_LINE_NUMBERS and not has_exception:
        return None
    first_key, is_layerwise = _LAYER.subn("", match["key"])
    results = _RESULTS.search(match.string)
    if has_exception:
        line_count = 1
    elif results is not None:
        line_count = sum(result.strip() != "0" for result in results[1].split(","))
    else:
        line_count = None  # a long line was cut
    return EngineObservation(
        failed_loads=1,
        failed_load_source=rank,
        failed_load_id=first_key,
        failed_load_lines=None if is_layerwise else line_count,
    )
