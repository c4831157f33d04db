"""Checks the installed versions against the table of known issues."""

from __future__ import annotations

from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, warn, worst
from kvtierd.doctor.known_issues import CONDITIONS, KnownIssue, evaluate_conditions, known_issues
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
async def issues(context: CheckContext) -> Outcome:
    """No issue that kvtierd cannot work around affects these versions and settings."""
    versions = installed(await context.inventory(), context.settings)
    if not versions:
        return absent("no version of MemCache, an engine, driver or CANN is known")
    holds = evaluate_conditions(context.settings)
    outcomes = []
    handled = 0
    for issue in known_issues():
        version = next((v for v in versions.get(issue.component, ()) if issue.concerns(v)), None)
        if version is None or any(holds.get(word) is False for word in issue.when):
            continue
        if issue.handled:
            handled += 1
            continue
        outcomes.append(_outcome(issue, version, [word for word in issue.when if word not in holds]))
    good = f"{handled} that kvtierd works around; checked: " + ", ".join(
        f"{name} {' and '.join(package_versions)}" for name, package_versions in versions.items()
    )
    return worst(outcomes, good)


def _outcome(issue: KnownIssue, version: str, unsure: list[str]) -> Outcome:
    make = {"note": note, "warn": warn, "fail": fail}[issue.severity] if not unsure else note
    condition = f", if {' and '.join(CONDITIONS[word] for word in unsure)}" if unsure else ""
    return make(
        f"{issue.component} {version}{condition}: {issue.title} ({issue.fix}; {issue.source})", issue.advice
    )


def installed(inventory: Inventory, settings: Settings | None) -> dict[str, list[str]]:
    """Maps each component to its versions on this host: detected, or for containers taken from the settings."""
    by_package: dict[str, dict[str, None]] = {}

    def add(component: str, version: str | None) -> None:
        if version:
            by_package.setdefault(component, {})[version] = None

    for install in inventory.memcache:
        add("memcache", install.memcache_version)
        for name in ENGINES:
            add(name, install.packages.get(name))
    for start in inventory.environments:
        add("memcache", start.install.memcache_version if start.install else None)
    add("driver", inventory.ascend.driver_version)
    add("cann", inventory.ascend.cann_version)
    if settings is not None:
        add("memcache", settings.meta.version)
        for engine in settings.engine:
            if engine.plugin in ENGINES:
                add(engine.plugin, engine.version)
    return {name: list(versions) for name, versions in by_package.items()}
