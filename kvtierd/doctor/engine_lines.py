"""Collects the engine command lines that doctor checks: planned engines, running ones, and the one given to it."""

from __future__ import annotations

import dataclasses
from typing import Final

from kvtierd.base.tasks import suppressed
from kvtierd.checks import CannotTellError, CheckContext
from kvtierd.command_lines.docker import read_docker_line
from kvtierd.command_lines.engine import EngineLine, read_line
from kvtierd.command_lines.shebang import parse_interpreter
from kvtierd.doctor.processes import host_processes
from kvtierd.errors import HostError
from kvtierd.host.interpreters import probe_interpreter
from kvtierd.host.mounted_paths import look_at
from kvtierd.models.cache import read_model_cache
from kvtierd.plan.inventory import MemcacheInstall
from kvtierd.plan.model import UnitSpec
from kvtierd.settings.engine import EngineSettings

PACKAGES: Final = ("sglang", "vllm", "vllm-ascend")
_PROBE_SECONDS: Final = 4.0
_SERVICE_PATH: Final = ("/usr/local/bin", "/usr/bin", "/bin", "/usr/local/sbin")


async def engine_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    """The command given to doctor and the planned engines, with their versions where known."""
    lines: tuple[EngineLine, ...] = await context.once("engine-lines", lambda: _engine_lines(context))
    return lines


async def running_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    """Engines that run on the host, without their versions. Raises ``CannotTellError``: there is no /proc."""
    lines = []
    for process in (await host_processes(context)).values():
        if not process.is_server:
            continue
        line = read_line(process.argv, process.shown, "running", process.env or {})
        if line is not None:
            lines.append(dataclasses.replace(line, container=process.container))
    return tuple(lines)


async def planned_engines(context: CheckContext) -> tuple[UnitSpec, ...]:
    """Engine units of the plan; none where there is no plan (another check says why)."""
    try:
        plan = await context.plan()
    except CannotTellError:
        return ()
    return () if plan is None else tuple(unit for unit in plan.units if unit.kind == "engine")


async def _engine_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    candidates = [read_line(context.engine_argv, "the command line", "given")]
    # "engine NAME" is not only for messages: _settings_of finds the engine's settings by it.
    candidates += [
        read_line(unit.argv, f"engine {unit.name}", "plan", unit.env)
        for unit in await planned_engines(context)
    ]
    lines = []
    for candidate in candidates:
        if candidate is not None:
            line = await _with_model_kind(context, candidate)
            lines.append(await _with_versions(context, line))
    return tuple(lines)


async def _with_model_kind(context: CheckContext, line: EngineLine) -> EngineLine:
    """Adds whether the model is hybrid, if it is a directory with a readable config.json."""
    if not line.model.startswith("/"):
        return line
    path = f"{line.model}/config.json"
    if not context.view.live:
        config = context.view.text(path)
    else:
        try:
            config = (await look_at(path, with_text=True, seconds=_PROBE_SECONDS)).text
        except HostError:
            return line  # the inventory names the path, and the other engines are still checked
    return dataclasses.replace(line, hybrid_by_config=read_model_cache(config).is_hybrid if config else None)


async def _with_versions(context: CheckContext, line: EngineLine) -> EngineLine:
    """Adds the interpreter and its packages' versions. A version in the settings overrides the installed one."""
    docker = read_docker_line(context.engine_argv) if line.source == "given" else None
    if docker is not None:
        # What is installed on the host says nothing about the image.
        return dataclasses.replace(line, python=None, versions=docker.versions, docker=docker)
    python = line.python
    if python is None or "/" not in python:
        program = python or line.kind
        python = await context.look(f"programs named {program}", lambda: _interpreter_of(context, program))
    configured = _settings_of(context, line)
    user = configured.user if configured else None
    install = await _install(context, python, user) if python else None
    versions = dict(install.packages) if install else {}
    if configured is not None and configured.version is not None:
        package = configured.plugin if configured.plugin in PACKAGES else "vllm"
        versions[package] = configured.version
    memcache = install.memcache_version if install else None
    return dataclasses.replace(line, python=python, versions=versions, memcache=memcache)


def _settings_of(context: CheckContext, line: EngineLine) -> EngineSettings | None:
    """The ``[[engine]]`` that the line was planned from, if any."""
    engines = context.settings.engine if context.settings else ()
    for engine in engines:
        if line.who == f"engine {engine.name}":
            return engine
    return None


async def _install(context: CheckContext, python: str, user: str | None) -> MemcacheInstall | None:
    """What the interpreter has installed. It is asked only if the inventory lists none of its packages."""
    inventoried = None
    with suppressed("taking the inventory", CannotTellError):
        inventoried = (await context.inventory()).install_in(python)
    if inventoried is not None and inventoried.packages:
        return inventoried

    async def probe() -> MemcacheInstall:
        return await probe_interpreter(
            context.view, python, packages=PACKAGES, timeout_seconds=_PROBE_SECONDS, user=user
        )

    install: MemcacheInstall = await context.once(("interpreter", python), probe)
    return install if install.packages or install.memcache_version else inventoried


def _interpreter_of(context: CheckContext, program: str) -> str | None:
    """The interpreter of a program found on a service's PATH: itself, or the first line of the script."""
    for directory in _SERVICE_PATH:
        path = f"{directory}/{program}"
        if not context.view.exists(path):
            continue
        if program.startswith("python"):
            return path
        interpreter = parse_interpreter(context.view.text(path) or "")
        return interpreter if interpreter.startswith("/") else None
    return None
