r"""Parses SGLang's log: KV cache sizes, batch statistics, failed loads and fatal errors.

Formats, from 0.5.23's source and logs: a prefix ``[2026-07-01 15:19:55 TP10]`` (also ``DP0 TP0``), colour codes, a
trailing CR, two records on one line, a line cut in the middle. A number counts only when what follows it in SGLang's
own text is there too, so a cut line gives ``None`` and never a shorter number. Every rank writes its own lines: the
engine's value is the smallest over the ranks.
"""

import re
from typing import Final

from kvtierd.plugin_api import EngineObservation

GIB: Final = 1024**3
MAX_LINE_CHARS: Final = 65536
READY: Final = "The server is fired up and ready to roll!"
LISTENS: Final = "Uvicorn running on "
"""The only startup line that is missing when the port is taken: the warm-up goes to the port's owner."""

_ANSI: Final = re.compile(r"\x1b\[[0-9;:?]*[ -/]*[@-~]")
_MAX_TOKENS: Final = re.compile(r"max_total_num_tokens=(\d{1,18}),")
_KV_POOL: Final = re.compile(
    r"KV [Cc]ache (?:is )?allocated\."
    r"(?: dtype: [\w.]+,)? #tokens: (?P<tokens>\d{1,18}), "
    r"(?:KV size: (?P<kv>\d{1,9}(?:\.\d+)?) GB|K size: (?P<k>\d{1,9}(?:\.\d+)?) GB, V size: (?P<v>\d{1,9}(?:\.\d+)?) GB)"
)

_FAILED_LOAD: Final = re.compile(
    r"Prefetch operation (\S+) failed to retrieve page"
    r"|(?:Sharded storage read|HiCache prefetch transfer|HiCache sidecar prefetch) failed for request ([^\s.;]+)"
)

PORT_TAKEN: Final = "[Errno 98] error while attempting to bind on address"
NO_MODEL: Final = "OSError: We couldn't connect to 'https://huggingface.co' to load the files"
NOT_CACHED: Final = "huggingface_hub.errors.LocalEntryNotFoundError"
CONTEXT_TOO_LONG: Final = "is greater than the derived context_length"
BAD_ARGUMENTS: Final = ("sglang serve: error: ", "launch_server.py: error: ")
FATAL: Final = (
    PORT_TAKEN,
    NO_MODEL,
    NOT_CACHED,
    *BAD_ARGUMENTS,
    "Not enough host memory available. Requesting",
    "Ascend MemCache configuration failed:",
    "Ascend MemCache store initialization failed:",
    "Scheduler hit an exception:",
    "DataParallelController hit an exception:",
    "DetokenizerManager hit an exception:",
    "TokenizerManager hit an exception:",
    "MultiTokenizerRouter hit an exception:",
    "MultiDetokenizerRouter hit an exception:",
    "Initialization failed. warmup error:",
    "Received sigquit from a child process",
    "SIGQUIT received. signum=",
)
"""Prefixes of fatal error messages."""
# A process has hung or died without a traceback. A soft watchdog only reports, and has "self.soft=True" here.
_LOST_PROCESS: Final = re.compile(
    r"(?:\b\w{1,40} w|W)atchdog timeout \(self\.watchdog_timeout=[\d.]+(?:, self\.soft=False)?\)"
    r"|Subprocess \S{1,80} \(pid=\d+\) crashed with exit code"
    r"|Rank \d+ scheduler (?:died during initialization|is dead)"
)
# With --log-requests a line holds the client's own text, which may say anything. The client also chooses the rid.
_CLIENT_TEXT: Final = re.compile(r'(?:Receive|Receive OpenAI|Finish): obj=|"event": ?"request\.|\brid[=:]')
_HEADER: Final = re.compile(r"\[\d{4}-\d\d-\d\d [^\]]{8,100}\] ")


def clean_line(line: str) -> str:
    """Returns the line without colour codes and line ending, cut to 64 Ki characters."""
    text = line[:MAX_LINE_CHARS]
    return (_ANSI.sub("", text) if "\x1b" in text else text).rstrip("\r\n")


def read_line(line: str) -> EngineObservation | None:
    """Parses one log line up to any text of a client; ``None`` if that part has no known information.

    ``max_total_num_tokens`` is the authority on L1's capacity; the pools' own token figures are not the engine's.
    """
    observation = _parse_unfiltered_line(line)
    if observation is None:  # most lines, which are spared the search for a client's text
        return None
    may_quote_client = "obj=" in line or "rid" in line or '"event"' in line
    label = _CLIENT_TEXT.search(line) if may_quote_client else None
    return _parse_unfiltered_line(line[: label.start()]) if label else observation


def _parse_unfiltered_line(line: str) -> EngineObservation | None:
    """Parses a log line without removing a client's text first; ``None`` if it has no known information."""
    if "max_total_num_tokens=" in line:
        return _parse_l1_capacity(clean_line(line))
    if " batch" in line and "#running-req" in line:
        return _parse_batch_record(clean_line(line))
    if "llocated. " in line:
        return _parse_l1_pool(clean_line(line))
    if " failed to retrieve page" in line or " failed for request " in line:
        return _parse_failed_load(clean_line(line))
    # Each fatal message must contain one of these. They are written out for speed: this runs on every log line.
    names_error = "rror" in line or "Errno 98" in line or "hit an exception" in line
    names_loss = "sigquit" in line or "SIGQUIT" in line or "atchdog timeout" in line or " is dead" in line
    if names_error or names_loss or "nough host mem" in line or "MemCache " in line:
        return _parse_fatal_error(clean_line(line))
    return None


def _parse_l1_capacity(text: str) -> EngineObservation | None:
    """Returns the smallest ``max_total_num_tokens`` in the line as L1's capacity, or ``None``."""
    tokens = [int(digits) for digits in _MAX_TOKENS.findall(text)]
    return EngineObservation(kv_tokens=min(tokens), l1_capacity_tokens=min(tokens)) if tokens else None


def _parse_l1_pool(text: str) -> EngineObservation | None:
    """Returns the size of the L1 pool that the line reports (GB is 2^30 bytes here); ``None`` for none or several."""
    pools = list(_KV_POOL.finditer(text))
    if len(pools) != 1:
        return None
    (pool,) = pools
    size_gib = sum(float(size) for size in pool.group("kv", "k", "v") if size)
    return EngineObservation(kv_memory_bytes=round(size_gib * GIB), kv_pool_tokens=int(pool["tokens"]))


def _parse_batch_record(text: str) -> EngineObservation | None:
    """Returns the running and waiting requests and L1's usage from the line's last batch record, or ``None``.

    The record's ``#cached-token`` counts all tiers, so it is no rate of L1's.
    """
    at = max(text.rfind("Prefill batch"), text.rfind("Decode batch"))
    if at < 0:
        return None
    record = text[at:]
    running = _parse_labelled_int(record, "#running-req: ")
    # A decode record ends with its queue, a prefill record does not.
    waiting = _parse_labelled_int(record, "#queue-req: ", may_end=record.startswith("Decode"))
    usage = _parse_token_usage(record)
    if running is None and waiting is None and usage is None:
        return None
    return EngineObservation(running=running, waiting=waiting, l1_used_ratio=usage)


def _parse_labelled_int(record: str, label: str, *, may_end: bool = False) -> int | None:
    """Returns the integer after the label, or ``None``. A comma must follow, unless the number ``may_end`` the record."""
    at = record.find(label)
    if at < 0:
        return None
    digits, comma, _ = record[at + len(label) :].partition(",")
    if not comma:
        if not may_end:
            return None
        digits = digits.partition("[")[0].rstrip()
    return int(digits) if digits.isascii() and digits.isdigit() and len(digits) < 10 else None


def _parse_token_usage(record: str) -> float | None:
    """Returns ``token usage`` or ``full token usage``, or ``None``. Skips those of hybrid models (swa, mamba)."""
    label = "token usage: "
    at = -1
    while (at := record.find(label, at + 1)) >= 0:
        if record.endswith((", ", ", full "), 0, at):
            number, comma, _ = record[at + len(label) :].partition(",")
            whole, point, cents = number.partition(".")
            if comma and point and whole.isdecimal() and cents.isdecimal() and number.isascii():
                return float(number)
    return None


def _parse_failed_load(text: str) -> EngineObservation | None:
    """Returns the failed load that the beginning of the line's first record reports, or ``None``.

    In another log format, the report may stand anywhere.
    """
    header = _HEADER.search(text)
    match = _FAILED_LOAD.match(text, header.end()) if header else _FAILED_LOAD.search(text)
    if match is None:
        return None
    return EngineObservation(failed_loads=1, failed_load_id=match[1] or match[2])


def _parse_fatal_error(text: str) -> EngineObservation | None:
    """Returns an observation with the line from its first fatal message on, or ``None``."""
    positions = [text.index(sign) for sign in FATAL if sign in text]
    if lost := _LOST_PROCESS.search(text):
        positions.append(lost.start())
    if not positions:
        return None
    return EngineObservation(fatal=text[min(positions) :].strip())
