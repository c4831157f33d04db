"""kvtierctl plugins: list and validate the installed engine plugins."""

from typing import TYPE_CHECKING, Any

import typer

from kvtierd.cli.common import JsonOption, print_json, print_text
from kvtierd.errors import PluginError

if TYPE_CHECKING:
    from kvtierd.drivers import BoundedDriver
    from kvtierd.plan.engine import EngineDriver
    from kvtierd.plugins import PluginInfo, PluginSet


def plugins(as_json: JsonOption = False) -> None:
    """List the installed engine plugins: their drivers, supported engine versions, and problems.

    Exit 1 if one is broken. JSON, a list of plugins: name, distribution, version, drivers, problem ("" when it is
    fine), warnings (deprecations), details: a list of drivers with name, package (the
    engine's distribution, null for none), versions (of it, as PEP 440; "" is any), knows (those whose options are on
    record), default_port, api_version, problems.
    """
    from kvtierd.plugins import load_plugins

    installed = load_plugins()
    rows = [_plugin_as_json(plugin, installed) for plugin in installed.plugins]
    if as_json:
        print_json(rows)
    elif not rows:
        print_text("no engine plugin is installed; to write one: kvtierctl plugin new NAME")
    else:
        _print_plugin_table(rows)
    if any(row["problem"] for row in rows):
        raise typer.Exit(1)


def _plugin_as_json(plugin: PluginInfo, installed: PluginSet) -> dict[str, Any]:
    details = [_driver_as_json(installed.drivers[name], installed.bounded[name]) for name in plugin.drivers]
    problems = [f"{d['name']}: {text}" for d in details for text in d["problems"]]
    return {
        "name": plugin.name,
        "distribution": plugin.distribution,
        "version": plugin.version,
        "drivers": list(plugin.drivers),
        "problem": plugin.problem or "; ".join(problems),
        "warnings": list(plugin.warnings),
        "details": details,
    }


def _driver_as_json(driver: EngineDriver, bounded: BoundedDriver) -> dict[str, Any]:
    """Validates the driver, and returns the fields for --json. A profile that fails is listed as a problem."""
    problems = _attribute_problems(driver)
    try:
        known_versions = list(bounded.profile(None).recorded.known)
    except PluginError as error:
        known_versions = []
        problems.append(error.message)
    return {
        "name": driver.name,
        "package": driver.package,
        "versions": driver.versions,
        "knows": known_versions,
        "default_port": driver.default_port,
        "api_version": driver.api_version,
        "problems": problems,
    }


def _attribute_problems(driver: EngineDriver) -> list[str]:
    """Returns a message for each mistake in the driver's own attributes."""
    from kvtierd.testing.checks import Subject, shape_problems

    return [problem.message for problem in shape_problems(Subject(driver))]


def _print_plugin_table(rows: list[dict[str, Any]]) -> None:
    from kvtierd.tools.report.table import align_columns

    table = [("DRIVER", "ENGINE", "VERSIONS", "KNOWS", "PORT", "PLUGIN", "STATE")]
    for row in rows:
        plugin = f"{row['distribution'] or row['name']} {row['version']}".strip()
        for driver in row["details"]:
            state = "; ".join(driver["problems"]) or "ok"
            table.append(
                (
                    driver["name"],
                    driver["package"] or "-",
                    driver["versions"] or "any",
                    " ".join(driver["knows"]) or "-",
                    str(driver["default_port"]),
                    plugin,
                    state,
                )
            )
        if not row["details"]:
            table.append(("-", "-", "-", "-", "-", plugin, row["problem"]))
    print_text(*align_columns(table, left=len(table[0])))
    for row in rows:
        for text in row["warnings"]:
            print_text(f"warning: {row['distribution'] or row['name']}: {text}")
