"""Splits a line of vLLM's log into the logger's header and the message, and finds where a client's text begins."""

import re
from typing import Final, NamedTuple

# "ERROR 01-02 03:04:05 [core.py:9] ". At the level DEBUG the file has a path, and old versions lack the first bracket.
_HEADER: Final = re.compile(
    r"(?P<level>DEBUG|INFO|WARNING|ERROR|CRITICAL) (?:[\d-]{5,10} [\d:.,]{8,15} )?"
    r"\[?(?:[\w./]{0,200}/)?(?P<file>\w{1,80}\.py):(?P<number>\d{1,6})\] "
    r"(?:\[vllm-ascend\] (?:\[\w+\] )?- )?"
)
# What stands before a request's id, which the client chooses, or before its prompt or answer.
_CLIENT_TEXT_LABELS: Final = (
    "equest ", "equest(s) ", "Reqid: ", "req_id", "request_id", "Generated response ", "prompt:", "prompt=", "JSON body: ",
)  # fmt: skip


class VllmRecord(NamedTuple):
    """A line with vLLM's header. ``prefix`` is what stands before the header, such as the name of the process."""

    prefix: str
    level: str
    file: str
    line_number: str
    message: str


def split_record(text: str) -> VllmRecord | None:
    """Splits a line at its first header, since a later header may be quoted; ``None`` if the line has no header."""
    header = _HEADER.search(text)
    if header is None:
        return None
    return VllmRecord(
        text[: header.start()], header["level"], header["file"], header["number"], text[header.end() :]
    )


def before_client_text(text: str) -> str:
    """Returns the text through the first label of a request id, prompt or answer; all of it without such a label."""
    for label in _CLIENT_TEXT_LABELS:
        if label in text:
            text = text[: text.index(label) + len(label)]
    return text


def introduces_client_text(text: str) -> bool:
    """Returns whether a request id, prompt or answer begins in the text or right after it."""
    return any(label in text for label in _CLIENT_TEXT_LABELS)
