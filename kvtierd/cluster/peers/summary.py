"""Converts the problems of a node's summary and outages to and from protobuf, within the protocol's limits."""

from __future__ import annotations

from collections.abc import Iterable

from kvtierd.base.problems import Problem
from kvtierd.cluster.peers.events import sanitize_line
from kvtierd.cluster.peers.wire import PROBLEM_TEXTS
from kvtierd.cluster.v1 import peers_pb2 as pb

MAX_LINE_CHARS = 500


def add_problems(summary: pb.NodeSummary, problems: Iterable[Problem]) -> None:
    """Appends problems to a summary, each text as one short line. The caller keeps to ``MAX_PROBLEMS``."""
    for problem in problems:
        summary.problems.append(problem_to_wire(problem))
        summary.problem_lines.append(to_short_line(problem.text))


def problems_of(summary: pb.NodeSummary) -> list[Problem]:
    """Returns a summary's problems as records."""
    return [problem_from_wire(wire) for wire in summary.problems]


def problem_to_wire(problem: Problem) -> pb.NodeSummary.Problem:
    texts = {name: to_short_line(getattr(problem, name)) for name in PROBLEM_TEXTS}
    return pb.NodeSummary.Problem(**texts, is_cluster_wide=problem.is_cluster_wide)


def problem_from_wire(wire: pb.NodeSummary.Problem) -> Problem:
    texts = {name: getattr(wire, name) for name in PROBLEM_TEXTS}
    return Problem(**texts, is_cluster_wide=wire.is_cluster_wide)


def to_short_line(text: str) -> str:
    """Returns the text as one printable line of at most ``MAX_LINE_CHARS`` characters."""
    return sanitize_line(text)[:MAX_LINE_CHARS]
