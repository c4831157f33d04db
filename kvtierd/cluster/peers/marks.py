"""The marks of hosts that are out for maintenance. Every node keeps all, and passes them on in its heartbeats. Pure."""

from collections.abc import Container, Iterable, Mapping
from typing import NamedTuple

# With these limits the marks take a small part of a heartbeat.
MAX_HOSTS_OUT = 64
MAX_MARK_CHARS = 200  # of each text
MAX_MARK_MODELS = 16
MAX_MARK_NUMBER = 2**62


class ServedModel(NamedTuple):
    """The served name and role of an engine."""

    name: str
    role: str


class MaintenanceMark(NamedTuple):
    """The last word of an operator on one host; peers.proto explains the fields, which are also stored.

    Of two marks of a host the greater tuple wins, so all nodes choose the same one.
    """

    node: str
    number: int
    is_out: bool = False
    since_unix_seconds: float = 0.0
    by: str = ""
    reason: str = ""
    models: tuple[ServedModel, ...] = ()


def merge_marks(
    known: Mapping[str, MaintenanceMark], heard: Iterable[MaintenanceMark], nodes: Container[str]
) -> dict[str, MaintenanceMark]:
    """Returns the newest mark of each of the ``nodes``. A host that leaves the cluster loses its mark."""
    merged: dict[str, MaintenanceMark] = {}
    for mark in (*known.values(), *heard):
        if mark.node in nodes:
            merged[mark.node] = max(mark, merged.get(mark.node, mark))
    return merged


def next_mark_number(last: MaintenanceMark | None, now_unix_seconds: float) -> int:
    """Returns a number above that of the last known mark, and by the clock above those that this node has missed."""
    return max(int(now_unix_seconds * 1000), last.number + 1 if last is not None else 0)
