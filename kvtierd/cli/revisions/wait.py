"""Follows a revision through any node that answers, until the hosts have their verdicts. It decides nothing for them."""

import contextlib
import dataclasses
import time
from collections.abc import Mapping, Sequence
from typing import Any

from kvtierd.base.deadline import LONGEST_WAIT_SECONDS
from kvtierd.base.wording import join_names
from kvtierd.cli.progress import ProgressLine
from kvtierd.cli.revisions.nodes import ClusterNodes
from kvtierd.errors import ClusterError
from kvtierd.revisions.model import ClusterRevision, HostReport, HostStage, Progress
from kvtierd.revisions.order import combine_verdicts, has_ended
from kvtierd.rollout.verdict.checks import RolloutCheck, RolloutVerdict, Thresholds

POLL_SECONDS = 0.5
NO_NODE_SECONDS = 60.0
MAX_WINDOWS = 4  # of a trial, beside its warm-up


@dataclasses.dataclass(frozen=True, slots=True)
class RevisionOutcome:
    """How a revision has ended.

    Attributes:
        hosts: A few words for each host.
        checks: Of the hosts that have tried it first, by host.
        way_back: How the way back has ended, if the revision was withdrawn.
        applied_on: The hosts that have applied it.
    """

    verdict: RolloutVerdict
    why: str
    hosts: Mapping[str, str]
    checks: Mapping[str, Sequence[RolloutCheck]] = dataclasses.field(default_factory=dict)
    way_back: RevisionOutcome | None = None
    applied_on: Sequence[str] = ()

    def lines(self) -> list[str]:
        lines = []
        for name, checks in self.checks.items():
            lines += [f"checks on {name}:", *(f"  {c.result:<9}{c.name:<18}{c.detail}" for c in checks)]
        names_by_state: dict[str, list[str]] = {}
        for name, state in self.hosts.items():
            names_by_state.setdefault(state, []).append(name)
        lines += [f"{join_names(names, at_most=8)}: {state}" for state, names in names_by_state.items()]
        return [*lines, f"verdict: {self.verdict}", *([f"  why: {self.why}"] if self.why else [])]

    def json_fields(self) -> dict[str, Any]:
        checks = [{"node": name} | dataclasses.asdict(c) for name, each in self.checks.items() for c in each]
        fields: dict[str, Any] = {"verdict": self.verdict, "why": self.why, "checks": checks}
        if self.way_back is not None:
            fields["rollback"] = {"verdict": self.way_back.verdict, "why": self.way_back.why}
        return fields


def wait_for_outcome(
    nodes: ClusterNodes, revision: ClusterRevision, limits: Thresholds, *, is_quiet: bool
) -> RevisionOutcome:
    """Waits until every host that answers has ended, also with a way back. Raises ``ClusterError``.

    Each host keeps to the revision's limits by itself. A timeout that the operator has given also ends this wait.
    """
    measuring_seconds = limits.window_seconds and MAX_WINDOWS * limits.window_seconds + limits.warmup_seconds
    seconds = (
        LONGEST_WAIT_SECONDS if limits.timeout_follows_starts else limits.timeout_seconds + measuring_seconds
    )
    deadline = time.monotonic() + seconds
    has_failed = False
    with ProgressLine(quiet=is_quiet) as say:
        while True:
            progress = _ask_any_node(nodes, revision)
            if progress.failure is not None and not has_failed:
                has_failed = True
                deadline = time.monotonic() + seconds  # the way back has the same time
            is_halted = progress.failure is not None and not revision.takes_back
            is_finished = has_ended(progress.nodes, progress.reports, progress.absent)
            if is_halted or is_finished or time.monotonic() > deadline:
                break
            say(_describe_progress(progress))
            time.sleep(POLL_SECONDS)
    return _judge_progress(progress, revision, _collect_checks(nodes, progress, revision))


def _ask_any_node(nodes: ClusterNodes, revision: ClusterRevision) -> Progress:
    """Returns the view of the first node that holds the revision. Raises ``ClusterError`` if it can no longer end."""
    deadline = time.monotonic() + NO_NODE_SECONDS
    while time.monotonic() < deadline:
        for name in [*nodes.answering, *nodes.silent]:
            try:
                progress = nodes.ask_progress([name])[name]
            except ClusterError:
                continue
            if progress.number > revision.number or (
                progress.number == revision.number and len(progress.held) > 1
            ):
                raise ClusterError(
                    f"revision {revision.number} gets no verdict: somebody has signed another meanwhile",
                    hint="kvtierctl history --cluster shows it; apply the right settings again if it is wrong",
                    code="revision.superseded",
                )
            if progress.number == revision.number:
                return progress
        time.sleep(POLL_SECONDS)
    raise ClusterError(
        f"no node with revision {revision.number} has answered for {NO_NODE_SECONDS:g} s",
        hint="it goes on when they are back; the same command then waits for it",
        code="revision.no-node",
    )


def _collect_checks(
    nodes: ClusterNodes, progress: Progress, revision: ClusterRevision
) -> dict[str, Sequence[RolloutCheck]]:
    first = {name for name, report in progress.reports.items() if report.has_tried}
    first |= {progress.failure.node} if progress.failure else set()
    with contextlib.suppress(ClusterError):  # the verdict stands without them
        answers = nodes.ask_progress([name for name in nodes.answering if name in first])
        return {name: a.checks for name, a in answers.items() if a.checks and a.number == revision.number}
    return {}


def _judge_progress(
    progress: Progress, revision: ClusterRevision, checks: Mapping[str, Sequence[RolloutCheck]]
) -> RevisionOutcome:
    hosts = {name: _describe_host(progress, name) for name in progress.nodes}
    verdict, why = combine_verdicts(progress.nodes, progress.reports, progress.absent)
    if progress.failure is None:
        applied = {HostStage.TRYING, HostStage.FOLLOWING, HostStage.DONE}
        applied_on = sorted(name for name, report in progress.reports.items() if report.stage in applied)
        return RevisionOutcome(verdict, why, hosts, checks, applied_on=applied_on)
    way_back = RevisionOutcome(verdict, why, hosts) if revision.takes_back else None
    return RevisionOutcome(
        RolloutVerdict.BAD, f"{progress.failure.node}: {progress.failure.why}", hosts, checks, way_back
    )


def _describe_host(progress: Progress, name: str) -> str:
    report = progress.reports.get(name)
    has_failed_here = progress.failure is not None and progress.failure.node == name
    if name in progress.absent and not (report and report.has_ended):
        return f"left out: {progress.absent[name]}"
    if report is None or report.stage in {HostStage.CHECKING, HostStage.WAITING}:
        return "has not taken it"
    if report.obstacle is not None:
        return f"blocked: {report.obstacle.message}"
    if report.stage is not HostStage.DONE:
        return "bad" if has_failed_here and not report.is_way_back else "is not finished"
    if report.is_way_back:
        return (
            "not touched" if report.verdict is RolloutVerdict.UNCHANGED else f"taken back, {report.verdict}"
        )
    return f"tried first, {report.verdict}" if report.has_tried else str(report.verdict)


def _describe_progress(progress: Progress) -> str:
    """Returns one line on the hosts that are at work."""
    present = {name: report for name, report in progress.reports.items() if name not in progress.absent}
    if progress.failure is not None:
        busy = [name for name, report in present.items() if not report.has_ended]
        return f"it has failed on {progress.failure.node}, and is being taken back on {join_names(busy) or 'all hosts'}"
    for stage, doing in ((HostStage.TRYING, "it is tried on"), (HostStage.FOLLOWING, "it is applied on")):
        if at_work := {name: report for name, report in present.items() if report.stage is stage}:
            return ": ".join(filter(None, (f"{doing} {join_names(list(at_work))}", _first_detail(at_work))))
    return "the hosts check it"


def _first_detail(reports: Mapping[str, HostReport]) -> str:
    return next((report.detail for report in reports.values() if report.detail), "")
