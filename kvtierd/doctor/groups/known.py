"""Checks the installed versions against the table of known issues."""

from __future__ import annotations

from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, warn, worst
from kvtierd.doctor.known_issues import CONDITIONS, KnownIssue, evaluate_conditions, load_known_issues
from kvtierd.plan.inventory import Inventory
from kvtierd.settings import Settings

GROUP = Group("known")
ENGINES = ("vllm", "vllm-ascend", "sglang")


@GROUP.check(
    "issues",
    title="Known upstream issues",
    why="These bugs have been reported in MemCache, the engines, the driver or CANN, and are hard to diagnose from"
    " their symptoms.",
    fix="kvtierctl doctor --known-issues shows the whole table, with advice and where each was reported",
)
async def check_known_issues(context: CheckContext) -> Outcome:
    """No issue that kvtierd cannot work around affects these versions and settings.

    Each such issue gives its own severity, or a note if its conditions are undecided. Does not apply if no version is
    known.
    """
    versions = installed_versions(await context.inventory(), context.settings)
    if not versions:
        return absent("no version of MemCache, an engine, driver or CANN is known")
    holds = evaluate_conditions(context.settings)
    outcomes = []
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


def installed_versions(inventory: Inventory, settings: Settings | None) -> dict[str, list[str]]:
    """Maps each component to its versions on this host: all that were detected, and all that the settings state."""
    by_package: dict[str, dict[str, None]] = {}

    def add_version(component: str, version: str | None) -> None:
        """Records a version of the component, unless the version is unknown or recorded already."""
        if version:
            by_package.setdefault(component, {})[version] = None

    for install in inventory.memcache:
        add_version("memcache", install.memcache_version)
        for name in ENGINES:
            add_version(name, install.packages.get(name))
    for start in inventory.environments:
        add_version("memcache", start.install.memcache_version if start.install else None)
    add_version("driver", inventory.ascend.driver_version)
    add_version("cann", inventory.ascend.cann_version)
    if settings is not None:
        add_version("memcache", settings.meta.version)
        for engine in settings.engine:
            if engine.plugin in ENGINES:
                add_version(engine.plugin, engine.version)
    return {name: list(versions) for name, versions in by_package.items()}
