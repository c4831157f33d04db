"""Tells a unit's own output from the text of its clients, as far as the lines themselves can. Pure."""

import re
from collections.abc import Iterable
from typing import Final

LOG_TAG_BYTES: Final = 6
LOG_TAG: Final = re.compile(rf"\[kv:[0-9a-f]{{{2 * LOG_TAG_BYTES}}}\] ")
OMITTED: Final = "..."

# The words with which vLLM and SGLang begin to log a request or an answer.
LOGGED_REQUEST: Final = re.compile(
    r"""Received\ request\ |Request\ (?=\S+\ details:\ )|Generated\ response\ |\ JSON\ body:[ ]
    |(?:Receive|Receive\ OpenAI|Finish):\ (?=obj=|rid=)""",
    re.VERBOSE,
)
# Those words, or a field that holds a client's text. An engine's own options can have such a field too.
_BEFORE_REQUEST: Final = re.compile(
    LOGGED_REQUEST.pattern
    + r"""
    |\b(?:prompt|text|messages|content|input_value|prompt_token_ids|input_ids)(?:\\?['"])?[:=]\ ?(?=\\?['"\[])
    |\b(?:input['"]|output):\ (?=['"\[{])""",
    re.VERBOSE,
)


class Continuation(str):
    """The rest of a line that the log has cut. It may begin anywhere, also inside a prompt, so nothing parses it."""

    __slots__ = ()


def format_log_tag(random_bytes: bytes) -> str:
    """Returns a text that ``LOG_TAG`` matches."""
    return f"[kv:{random_bytes.hex()}] "


def without_log_tags(line: str) -> str:
    return LOG_TAG.sub("", line) if "[kv:" in line else line


def without_request(line: str) -> str:
    """Returns the line with "..." in place of everything from a quoted request or answer onwards."""
    label = _BEFORE_REQUEST.search(line)
    return line[: label.end()] + OMITTED if label else line


def without_client_text(lines: Iterable[str]) -> list[str]:
    """Returns what status and events may show of these lines.

    Continuations are dropped, log tags are removed, and a line is cut where a quoted request or answer begins.
    """
    return [without_request(without_log_tags(line)) for line in lines if not isinstance(line, Continuation)]
