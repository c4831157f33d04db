"""Which hosts try a revision first, and what their verdicts add up to. Pure.

Each node computes this from the reports that it has heard, so no node leads, and the loss of any one stops nothing.
"""

from collections.abc import Collection, Mapping

from kvtierd.revisions.model import HostReport, HostStage
from kvtierd.rollout.verdict.checks import RolloutVerdict


def find_first_hosts(reports: Mapping[str, HostReport], absent: Collection[str] = ()) -> list[str]:
    """Returns the hosts that try the revision now, or are to begin. Without any, all hosts follow.

    Each changed unit is tried once, on one host at a time and on those that are tied to it. An absent host is passed
    over, but what it has tried still counts.
    """
    present = {name: report for name, report in reports.items() if name not in absent}
    first = {name for name, report in present.items() if report.stage is HostStage.TRYING}
    waiting = {name: report.effect for name, report in present.items() if report.stage is HostStage.WAITING}
    if not first:
        past_trial = [
            report for report in reports.values() if report.stage in {HostStage.FOLLOWING, HostStage.DONE}
        ]
        tried = {unit for report in past_trial for unit in report.effect.units}
        ranks = [
            (effect.removes_units, -len(untried), name)
            for name, effect in waiting.items()
            if (untried := set(effect.units) - tried)
        ]
        first = {min(ranks)[-1]} if ranks else set()
    while True:
        ties = {tie for name in first for tie in present[name].effect.ties}
        tied = {name for name, effect in waiting.items() if not ties.isdisjoint(effect.ties)}
        if tied <= first:
            return sorted(first)
        first |= tied


def find_awaited_hosts(
    names: Collection[str], reports: Mapping[str, HostReport], absent: Collection[str]
) -> list[str]:
    """Returns the hosts that must still say what the revision changes there, or else those that try it first."""
    unchecked = [
        name
        for name in names
        if name not in absent and (name not in reports or reports[name].stage is HostStage.CHECKING)
    ]
    return unchecked or find_first_hosts(reports, absent)


def has_ended(names: Collection[str], reports: Mapping[str, HostReport], absent: Collection[str]) -> bool:
    """Returns whether each host that answers is done, or can go no further by itself."""
    return all(name in reports and reports[name].has_ended for name in names if name not in absent)


def combine_verdicts(
    names: Collection[str], reports: Mapping[str, HostReport], absent: Collection[str]
) -> tuple[RolloutVerdict, str]:
    """Returns the verdict on the whole cluster and its reason. An absent host counts only for what no other has run."""
    if bad := _reasons(reports, RolloutVerdict.BAD):
        return RolloutVerdict.BAD, "; ".join(bad)
    # A stopped host proves nothing, which matters only if no other has run the change.
    running = {name: report for name, report in reports.items() if report.effect.units} or reports
    doubts = _reasons(running, RolloutVerdict.UNPROVEN)
    run = {
        unit for report in reports.values() if report.stage is HostStage.DONE for unit in report.effect.units
    }
    for name in names:
        report = reports.get(name)
        if name in absent:
            if report is not None and (untried := sorted(set(report.effect.units) - run)):
                doubts.append(f"{name}: it has fallen silent, and no other host has run {untried[0]} with it")
        elif report is None or not report.has_ended:
            doubts.append(f"{name}: it has not finished in time")
        elif report.obstacle is not None:
            doubts.append(f"{name}: {report.obstacle.text}")
    if doubts:
        return RolloutVerdict.UNPROVEN, "; ".join(doubts)
    verdicts = {report.verdict for report in reports.values()}
    passed = (verdict for verdict in (RolloutVerdict.GOOD, RolloutVerdict.READY) if verdict in verdicts)
    return next(passed, RolloutVerdict.UNCHANGED), ""


def _reasons(reports: Mapping[str, HostReport], verdict: RolloutVerdict) -> list[str]:
    return [f"{name}: {report.detail}" for name, report in reports.items() if report.verdict is verdict]
