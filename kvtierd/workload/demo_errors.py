"""Rewords a node's error for the user of the demo, whose node has been removed by the time they read it."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Final

from kvtierd.errors import KvtierError
from kvtierd.units.client_text import without_log_tags
from kvtierd.units.output_lines import LOG_PREFIX

COMPARED_CHARS: Final = 60  # a message may quote only the beginning of a long line
_VERDICT: Final = re.compile(
    r"; (trying again cannot help|gave up after \d+ failures in a row): (?P<remedy>.*), then kvtierctl start \S+"
)
_NEEDS_THE_NODE: Final = re.compile(r"\b(kvtierctl|systemctl|journalctl) |kvtierd's log|--ready\b")


@contextlib.contextmanager
def errors_reworded() -> Iterator[None]:
    """An error of the block gives its cause once, and only such advice as needs no node. Its codes stay."""
    try:
        yield
    except KvtierError as error:
        if verdict := _VERDICT.search(error.message):
            error.hint = verdict["remedy"]
        error.message = _cause(error.message)
        error.hint = "; ".join(_usable(error.hint.split("; ")))
        lines = dict.fromkeys(_cause(line) for line in error.why.splitlines())
        error.why = "\n".join(line for line in lines if not _is_quoted(line, error.message))
        raise


def _cause(text: str) -> str:
    cause, *clauses = _VERDICT.sub("", text).split("; ")
    return "; ".join([cause, *_usable(clauses)])


def _usable(clauses: list[str]) -> list[str]:
    return [clause for clause in clauses if not _NEEDS_THE_NODE.search(clause)]


def _is_quoted(line: str, message: str) -> bool:
    return LOG_PREFIX.sub("", without_log_tags(line)).strip()[:COMPARED_CHARS] in message
