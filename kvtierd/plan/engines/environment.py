"""Completes the launch that a driver returned: CANN's variables, the operator's search paths, and the engine's home."""

import dataclasses

from kvtierd.plan.engines.context import installed_version
from kvtierd.plan.engines.identity import with_hub_cache
from kvtierd.plan.engines.launch import PlannedEngine
from kvtierd.plan.environment import (
    CANN_VARIABLE,
    ascend_env,
    expand_references,
    is_same_version,
    split_references,
    with_npu_env,
)
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.runner.homes import UnitHome, homes_directory, without_cwd_imports
from kvtierd.plan.units import engine_id


def with_environment_and_home(node: NodeContext, planned: PlannedEngine) -> PlannedEngine:
    """Returns the engine with its complete environment, home and working directory.

    Adds notes for a missing CANN, variable or package, a differing version and a relative path.
    """
    engine = planned.settings
    launch = planned.launch
    start = node.resolve_start_environment(engine)
    env = launch.env
    where = start.image or "this host"

    def add_engine_note(code: str, text: str) -> None:
        node.remarks.note(code, f"engine {engine.name}: {text}")

    if engine.devices and not node.emulated:
        env = with_npu_env(env, ascend_env(start, node.inventory), planned.context.python)
        if CANN_VARIABLE not in start.env | env:
            add_engine_note(
                "engine.cann-unknown",
                f"{where} has no CANN that kvtierd can find, so ASCEND_* and its library paths are not set."
                " Install it, or set them under [engine.env]",
            )
    env, unknown = expand_references(env, split_references(engine.env)[1], start)
    if unknown:
        add_engine_note(
            "engine.env-unknown", f"left out, since the engine has no such variable: {', '.join(unknown)}"
        )
    driver = node.drivers[engine.plugin]
    installed = installed_version(node, driver, engine)
    if driver.package and installed is None:
        on_host = None if start.image else node.inventory.install_in(planned.context.python)
        if start.install is not None:
            add_engine_note(
                "engine.not-asked", f"{planned.context.python} in {where} does not have {driver.package}"
            )
        elif on_host is not None and on_host.interpreter_fault:
            add_engine_note("engine.not-asked", f"its version and options are unknown: {on_host.problem}")
    if engine.version and installed and not is_same_version(engine.version, installed):
        add_engine_note(
            "engine.version-differs",
            f"version is {engine.version}, but {where} has {installed}; the plan is for the written one."
            " Leave version out to use the installed one",
        )
    home = UnitHome(f"{homes_directory(node.settings.paths.state)}/{engine_id(engine.name)}", start)
    if relative := home.find_relative_path(launch.argv):
        add_engine_note(
            "engine.relative-path",
            f"{relative} is a relative path, so the engine does not run in its home; write an absolute path",
        )
    env = home.extend_env(env, weights=True)
    changes = {"argv": without_cwd_imports(launch.argv), "env": env}
    keys = planned.keys
    if keys is not None and keys.weights:
        is_found_on_host = installed is not None and not start.image
        version = {
            "engine_version": installed or engine.version or "",
            "version_package": (planned.context.python, driver.package) if is_found_on_host else None,
            "version_image": start.image_id,
        }
        keys = with_hub_cache(keys.model_copy(update=version), engine, start.env | env)
    return dataclasses.replace(
        planned,
        launch=launch.model_copy(update=changes),
        keys=keys,
        home=home.directory,
        workdir=home.working_directory(launch.argv),
    )
