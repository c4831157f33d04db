"""Streams the requests of a vLLM log as records.

Older versions log a request in one line, "Received request ID: prompt: ..., params: ...". Newer ones log the prompt
at DEBUG level, "Request ID details: prompt: ...", and then the parameters in "Received request ID: params: ...".
"""

import ast
import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any, Final

from kvtierd.tools.dataset.forms import FROM_LOG_FIELD
from kvtierd.tools.dataset.skips import Skips

HOW_TO_LOG: Final = (
    "vLLM logs prompts with VLLM_LOGGING_LEVEL=DEBUG in its environment and --enable-log-requests"
)

_MAX_PENDING: Final = 64  # prompts that wait for their second line, while other processes write theirs
_MIN_LOG_LINES: Final = 20  # fewer may be a greeting above a dataset
_REQUEST: Final = re.compile(r"Received\srequest\s(?P<received>\S+):\s|Request\s(?P<details>\S+)\sdetails:\s")
# A Python string literal, as in: prompt: 'Hello', params: ...
_PROMPT: Final = re.compile(r"""\bprompt: ('(?:[^'\\]++|\\.)*+'|"(?:[^"\\]++|\\.)*+")[,.]""")
_TOKEN_IDS: Final = re.compile(r"prompt[_ ]token[_ ]ids: (\[\d[\d, ]*\])")
_MAX_TOKENS: Final = re.compile(r"\bmax_tokens=(\d{1,9})")
# "INFO 07-01 15:19:55", also with colour codes between the level and the date.
_TIME: Final = re.compile(r"(?:INFO|DEBUG|WARNING)\S* \S*?(\d\d-\d\d \d\d:\d\d:\d\d(?:\.\d+)?)")
# "max_log_len=100" or "'max_log_len': 100"
_MAX_LOG_LEN: Final = re.compile(r"max_log_len(?:=|': )(\d{1,9})")


def is_log(head: str) -> bool:
    """Returns whether a file that begins with ``head`` is a vLLM log. Lines quoted in a dataset do not count."""
    starts = [_unwrap_json_log_line(line)[:400].partition('"')[0] for line in head.split("\n")]
    if any(_REQUEST.search(start) for start in starts):
        return True
    timed_lines = [start for start in starts if _TIME.search(start)]
    return len(timed_lines) >= _MIN_LOG_LINES


def read(lines: Iterator[tuple[int, str]], name: str, skips: Skips) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the location and record of each request that was logged with its prompt or token ids."""
    pending: dict[str, tuple[str, dict[str, Any]]] = {}
    max_log_len = -1  # no limit was logged; no prompt has this length
    first_other_line = ""
    has_requests = False
    for number, raw in lines:
        # Other lines are not parsed. The test covers both "Request" and "request".
        line = _unwrap_json_log_line(raw) if "equest" in raw else ""
        if (match := _REQUEST.search(line)) is None:
            if limit := _MAX_LOG_LEN.search(raw):
                max_log_len = int(limit[1])
            if not first_other_line and raw.strip():
                first_other_line = f"{name}:{number}"
            continue
        where = f"{name}:{number}"
        request_id = match["received"] or match["details"]
        has_requests = True
        fields = _parse_request_fields(line, match)
        if prompt := fields.get("prompt_token_ids") or fields.get("prompt"):
            if len(prompt) == max_log_len:
                skips.add("a prompt was shortened in the log", where, hint="run vLLM without --max-log-len")
            # The oldest leaves first, also to make room for a repeated id, which keeps the order of the log.
            while request_id in pending or len(pending) >= _MAX_PENDING:
                yield pending.pop(next(iter(pending)))
            pending[request_id] = where, fields
        elif request_id in pending:
            _, earlier_fields = pending[request_id]
            earlier_fields.update(fields)
        elif match["received"] and "params: " in line:
            skips.add("a logged request without its prompt or tokens", where, hint=HOW_TO_LOG)
        elif "prompt: None" not in line:
            skips.add("a logged prompt that is cut off", where)
    yield from pending.values()
    if first_other_line and not has_requests:
        skips.add(
            "text that is neither JSON, nor CSV with a known column, nor a log of requests", first_other_line
        )


def _unwrap_json_log_line(line: str) -> str:
    """Returns the message in a line of Docker's, journald's or Python's JSON log.

    A JSON object without a message gives "". Any other line is returned unchanged.
    """
    if line.startswith("{"):
        with contextlib.suppress(ValueError, RecursionError):
            entry = json.loads(line)
            return str(entry.get("log") or entry.get("MESSAGE") or entry.get("message") or "")
    return line


def _parse_request_fields(line: str, request: re.Match[str]) -> dict[str, Any]:
    """Returns a record with the timestamp, prompt, ``max_tokens`` and token ids, as far as the line has them."""
    fields: dict[str, Any] = {FROM_LOG_FIELD: True}
    if time := _TIME.search(line, 0, request.start()):
        fields["timestamp"] = time[1]
    rest = line[request.end() :]
    with contextlib.suppress(ValueError, SyntaxError):
        if prompt := _PROMPT.search(rest):
            fields["prompt"] = ast.literal_eval(prompt[1])
            rest = rest[: prompt.start()] + rest[prompt.end() :]  # the client's text could hold any label
        if limit := _MAX_TOKENS.search(rest):
            fields["max_tokens"] = int(limit[1])
        if ids := _TOKEN_IDS.search(rest):
            fields["prompt_token_ids"] = json.loads(ids[1])
    return fields
