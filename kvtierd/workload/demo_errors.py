"""Rewords a node's error for the user of the demo, whose node has been removed by the time they read it."""

import contextlib
import re
from collections.abc import Iterator
from typing import Final

from kvtierd.errors import KvtierError
from kvtierd.units.output.client_text import without_log_tags
from kvtierd.units.output.lines import LOG_PREFIX

COMPARED_CHARS: Final = 60  # a message may quote only the beginning of a long line
_NEEDS_THE_NODE: Final = re.compile(r"\b(kvtierctl|systemctl|journalctl) |kvtierd's log|--ready\b")


@contextlib.contextmanager
def reword_errors() -> Iterator[None]:
    """Re-raises a ``KvtierError`` of the block without repeated causes or advice that needs a running node.

    The error is changed in place, and its codes stay.
    """
    try:
        yield
    except KvtierError as error:
        error.message = _strip_node_advice(error.message)
        error.hint = "; ".join(_drop_clauses_needing_node(error.hint.split("; ")))
        lines = dict.fromkeys(_strip_node_advice(line) for line in error.why.splitlines())
        error.why = "\n".join(line for line in lines if not _is_quoted(line, error.message))
        raise


def _strip_node_advice(text: str) -> str:
    """Returns the text without later clauses that need a running node."""
    cause, *clauses = text.split("; ")
    return "; ".join([cause, *_drop_clauses_needing_node(clauses)])


def _drop_clauses_needing_node(clauses: list[str]) -> list[str]:
    return [clause for clause in clauses if not _NEEDS_THE_NODE.search(clause)]


def _is_quoted(line: str, message: str) -> bool:
    """Returns whether the message already contains the beginning of the log line, without the log prefix."""
    return LOG_PREFIX.sub("", without_log_tags(line)).strip()[:COMPARED_CHARS] in message
