"""Completes the launch that a driver returned: CANN's variables, the operator's search paths, and the engine's home."""

from __future__ import annotations

import dataclasses

from kvtierd.plan.engine_context import installed_version
from kvtierd.plan.engines import PlannedEngine
from kvtierd.plan.environment import (
    CANN_VARIABLE,
    ascend_env,
    expand_references,
    is_same_version,
    split_references,
    with_npu_env,
)
from kvtierd.plan.homes import Home, homes_directory, without_working_directory
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.units import engine_id


def in_its_environment(node: NodeContext, planned: PlannedEngine) -> PlannedEngine:
    """The engine with its whole environment and its home. What is missing or unexpected becomes a note."""
    engine = planned.settings
    launch = planned.launch
    start = node.start_of(engine)
    env = launch.env
    where = start.image or "this host"

    def note(code: str, text: str) -> None:
        node.remarks.note(code, f"engine {engine.name}: {text}")

    if engine.devices and not node.emulated:
        env = with_npu_env(env, ascend_env(start, node.inventory), planned.context.python)
        if CANN_VARIABLE not in start.env | env:
            note(
                "engine.cann-unknown",
                f"{where} has no CANN that kvtierd can find, so ASCEND_* and its library paths are not set."
                " Install it, or set them under [engine.env]",
            )
    env, unknown = expand_references(env, split_references(engine.env)[1], start)
    if unknown:
        note("engine.env-unknown", f"left out, since the engine has no such variable: {', '.join(unknown)}")
    driver = node.drivers[engine.plugin]
    installed = installed_version(node, driver, engine)
    if driver.package and installed is None:
        on_host = None if start.image else node.inventory.install_in(planned.context.python)
        if start.install is not None:
            note("engine.not-asked", f"{planned.context.python} in {where} does not have {driver.package}")
        elif on_host is not None and on_host.interpreter_fault:
            note("engine.not-asked", f"its version and options are unknown: {on_host.problem}")
    if engine.version and installed and not is_same_version(engine.version, installed):
        note(
            "engine.version-differs",
            f"version is {engine.version}, but {where} has {installed}; the plan is for the written one."
            " Leave version out to use the installed one",
        )
    home = Home(f"{homes_directory(node.settings.paths.state)}/{engine_id(engine.name)}", start)
    if relative := home.relative_path(launch.argv):
        note(
            "engine.relative-path",
            f"{relative} is a relative path, so the engine does not run in its home; write an absolute path",
        )
    changes = {"argv": without_working_directory(launch.argv), "env": home.env(env, weights=True)}
    return dataclasses.replace(
        planned,
        launch=launch.model_copy(update=changes),
        home=home.directory,
        workdir=home.working_directory(launch.argv),
    )
