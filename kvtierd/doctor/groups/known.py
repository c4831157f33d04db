"""Checks the versions in use against the table of known issues, and has the plugins judge their engines."""

from typing import get_args

from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, warn, worst
from kvtierd.doctor.engine_lines import engine_lines, plan_if_possible
from kvtierd.doctor.groups.engine import run_driver_rule
from kvtierd.doctor.known_issues import (
    CONDITIONS,
    Component,
    KnownIssue,
    evaluate_conditions,
    load_known_issues,
)

GROUP = Group("known")


@GROUP.check(
    "issues",
    title="Known upstream issues",
    why="These bugs have been reported in MemCache, the engines, the driver or CANN, and are hard to diagnose from"
    " their symptoms.",
    fix="kvtierctl doctor --known-issues shows the issues by version, with advice and where each was reported",
)
async def check_known_issues(context: CheckContext) -> Outcome:
    """No issue that kvtierd cannot work around affects these versions and settings.

    Each such issue gives its own severity, or a note if its conditions are undecided. The drivers' rule ``known-issues``
    adds those of each engine. Does not apply if no version is known and no engine has an issue.
    """
    versions = await _find_versions_in_use(context)
    outcomes = await run_driver_rule(context, "known-issues", await engine_lines(context))
    if not versions and not outcomes:
        return absent("no version of MemCache, an engine, driver or CANN is known")
    holds = evaluate_conditions(context.settings)
    handled = 0
    for issue in load_known_issues():
        version = next((v for v in versions.get(issue.component, ()) if issue.affects_version(v)), None)
        if version is None or any(holds.get(word) is False for word in issue.when):
            continue
        if issue.handled:
            handled += 1
            continue
        outcomes.append(_issue_outcome(issue, version, [word for word in issue.when if word not in holds]))
    good = f"{handled} that kvtierd works around; checked: " + ", ".join(
        f"{name} {' and '.join(package_versions)}" for name, package_versions in versions.items()
    )
    return worst(outcomes, good)


def _issue_outcome(issue: KnownIssue, version: str, undecided_conditions: list[str]) -> Outcome:
    """Returns an outcome with the issue's severity and advice; only a note if some conditions are undecided."""
    make = {"note": note, "warn": warn, "fail": fail}[issue.severity] if not undecided_conditions else note
    condition = (
        f", if {' and '.join(CONDITIONS[word] for word in undecided_conditions)}"
        if undecided_conditions
        else ""
    )
    return make(
        f"{issue.component} {version}{condition}: {issue.title} ({issue.fix}; {issue.source})", issue.advice
    )


async def _find_versions_in_use(context: CheckContext) -> dict[str, list[str]]:
    """Maps each component to the versions that the plan and the given engine use; without a plan, to all installed."""
    inventory = await context.inventory()
    plan = await plan_if_possible(context)
    found: list[tuple[str, str | None]] = []
    if plan is None:
        for install in inventory.memcache:
            found += [("memcache", install.memcache_version), *install.packages.items()]
    elif plan.meta is not None:
        found.append(("memcache", plan.memcache_version))
    for line in await engine_lines(context):
        found += line.versions.items()
        if line.uses_memcache:
            found.append(("memcache", line.memcache))
    found += [("driver", inventory.ascend.driver_version), ("cann", inventory.ascend.cann_version)]
    versions: dict[str, list[str]] = {}
    for component, version in dict.fromkeys(found):
        if version and component in get_args(Component):
            versions.setdefault(component, []).append(version)
    return versions
