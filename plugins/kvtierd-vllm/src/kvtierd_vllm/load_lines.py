"""Finds failed loads from the pool in the log of vLLM and of vllm-ascend 0.13 to 0.35. No I/O.

The pool guard reports failed loads by itself, so this is for the engines without it.

- Up to 0.20, each rank writes ``Failed to get key [all keys],res:[all results]`` once for each key that has failed.
- From 0.21 on, each rank writes ``Failed to get N keys out of M`` once. Layer-wise loads have other lines from 0.23 on.
- vLLM's scheduler adds a line for the requests that it recomputes or fails, if the connector tells it of them.

A report is the beginning of a warning or error from the files that load. Elsewhere, its words may be a client's.
"""

import re
from typing import Final

from kvtierd.plugin_api import EngineObservation
from kvtierd_vllm.records import introduces_client_text, split_record

# Up to 0.19, a failed save has the very words of a failed load. Only their places in memcache_backend.py differ.
# These are the loads of 0.13.0rc1, 0.13, 0.14 to 0.17, 0.18 and 0.19, and 0.20. No release has its save on one of them.
_LOAD_LINE_NUMBERS: Final = frozenset({"58", "82", "74", "67", "115"})
_KEY_LIST: Final = re.compile(r"Failed to get key \['(?P<key>[^']*)")
_OTHER_KEY_LIST: Final = re.compile(rf"memcache_backend\.py:(?P<number>\d+)\] {_KEY_LIST.pattern}")
_RESULTS: Final = re.compile(r"'\],res:\[([-\d, ]*)\]")
_EXCEPTION_FOLLOWS: Final = "']. "  # a save's exception says "put"
_LAYER: Final = re.compile(r"@\d{1,3}$")

_SCHEDULER: Final = re.compile(
    r"Recovered from KV load failure: (\d{1,9}) request|Failing (\d{1,9}) request\(s\) due to KV load failure"
)
_WORKER: Final = re.compile(
    r"Failed to get \d+ keys out of|MemCache bulk GET failed|MemcacheBackend\.get called before store init"
    r"|Layerwise batch_get_start failed"
    # These two are repeated for each block or layer.
    r"|load_gvas: req=(?P<request>\S{1,200}+).{0,500} load failed|(?:\[KVPOOL\] )?(?P<copy>batch_copy load\(G2L\) FAILED)"
)
# As a warning, this beginning is always a failure. Its last words may be on a later line, behind the request's id.
_LOST_ADDRESS: Final = re.compile(r"load_gvas: req=(?P<request>\S{0,200})")
# 0.35's line for a layer-wise load whose keys are gone. Its warnings on single leases ("load_gvas: key=") are not read:
# this line follows them, unless the load has found other keys and succeeds.
_UNPREPARED: Final = re.compile(r"Memcache load preparation failed for (?P<request>\S{0,200})")
# Without DP: its engines have requests of their own, so their failures add up.
_RANK: Final = re.compile(r"_((?:PP|PCP|TP|DCP)\d+)")
_PID: Final = re.compile(r"\((?:Worker|RayWorkerWrapper) pid=(\d+)")
_LOADING_FILES: Final = ("_backend.py", "kv_transfer.py", "pool_worker.py", "gva.py", "scheduler.py")
# The API server loads nothing, but a process that it has forked writes its own name after the server's.
_API_SERVER: Final = re.compile(r"\(A(?:PI|pi)Server[^()]{0,80}\)[^(]*$")


def read_failed_load(text: str) -> EngineObservation | None:
    """Returns the failed loads that a cleaned line reports; ``None`` if none, or if a client may have sent the text."""
    if not ("ail" in text or "FAILED" in text or "MemcacheBackend" in text or "load_gvas" in text):
        return None
    record = split_record(text)
    if record is None:
        return _read_custom_format(text)
    is_from_loader = record.level in {"WARNING", "ERROR"} and record.file.endswith(_LOADING_FILES)
    if not is_from_loader or _may_be_quoted(record.prefix):
        return None
    if record.file == "memcache_backend.py" and (keys := _KEY_LIST.match(record.message)):
        return _read_failed_key_list(keys, record.line_number, _parse_rank(record.prefix))
    if record.file.endswith("scheduler.py"):
        match = _SCHEDULER.match(record.message)
    else:
        message = record.message
        match = _WORKER.match(message) or _LOST_ADDRESS.match(message) or _UNPREPARED.match(message)
    return _read_failure_summary(match, record.prefix) if match else None


def _read_custom_format(text: str) -> EngineObservation | None:
    """Returns the failed loads that a line in the operator's own log format reports, or ``None``.

    Text that may be a client's gives ``None``. kvtierd later counts such a report only with a sign outside the log.
    """
    match = (
        _OTHER_KEY_LIST.search(text)
        or _WORKER.search(text)
        or _UNPREPARED.search(text)
        or _SCHEDULER.search(text)
    )
    if match is None:
        return None
    prefix = text[: match.start()]
    if _may_be_quoted(prefix):
        return None
    if match.re is _OTHER_KEY_LIST:
        return _read_failed_key_list(match, match["number"], _parse_rank(prefix))
    return _read_failure_summary(match, prefix)


def _may_be_quoted(prefix: str) -> bool:
    """Returns whether what follows this beginning of a line may be a client's text."""
    return introduces_client_text(prefix) or _API_SERVER.search(prefix) is not None


def _parse_rank(prefix: str) -> str:
    """Returns the worker's rank labels in a line's prefix without DP, such as "PP0 TP1", else its pid, else ""."""
    return " ".join(_RANK.findall(prefix) or _PID.findall(prefix))


def _read_failure_summary(match: re.Match[str], prefix: str) -> EngineObservation:
    """Returns the failed loads in a matched line: the scheduler's count, or one load of a worker."""
    if match.re is _SCHEDULER:
        return EngineObservation(failed_loads=int(match[1] or match[2]), failed_load_source="scheduler")
    load_id = match["request"] or match.groupdict().get("copy")
    return EngineObservation(failed_loads=1, failed_load_source=_parse_rank(prefix), failed_load_id=load_id)


def _read_failed_key_list(match: re.Match[str], line_number: str, rank: str) -> EngineObservation | None:
    """Returns one failed load for a "Failed to get key" line, or ``None`` if the line may report a save.

    ``line_number`` is the place in memcache_backend.py that logged the line; it tells a load from a save.
    """
    has_exception = _EXCEPTION_FOLLOWS in match.string
    if line_number not in _LOAD_LINE_NUMBERS and not has_exception:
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
