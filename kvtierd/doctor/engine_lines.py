"""Collects the engine command lines that doctor checks: planned engines, running ones, and the one given to it."""

from __future__ import annotations

import dataclasses
from typing import Final

from kvtierd.base.tasks import suppress_and_log
from kvtierd.checks import CannotTellError, CheckContext
from kvtierd.command_lines.docker import read_docker_line
from kvtierd.command_lines.engine import EngineLine, read_line
from kvtierd.command_lines.pool_args import with_pool_args
from kvtierd.command_lines.shebang import parse_interpreter
from kvtierd.doctor.processes import host_processes
from kvtierd.errors import HostError
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.host.software.interpreters import probe_interpreter
from kvtierd.models.cache import read_model_cache
from kvtierd.plan.inventory import MemcacheInstall
from kvtierd.plan.model import UnitSpec
from kvtierd.settings.engine import EngineSettings

PACKAGES: Final = ("sglang", "vllm", "vllm-ascend")
_PROBE_SECONDS: Final = 4.0
_SERVICE_PATH: Final = ("/usr/local/bin", "/usr/bin", "/bin", "/usr/local/sbin")


async def engine_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    """Returns the command lines of the given and the planned engines, with known versions, cached for all checks."""
    lines: tuple[EngineLine, ...] = await context.once("engine-lines", lambda: _load_engine_lines(context))
    return lines


async def running_engine_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    """Returns the running API servers' command lines, without versions. Raises ``CannotTellError`` without /proc."""
    lines = []
    for process in (await host_processes(context)).values():
        if not process.is_server:
            continue
        env = process.env or {}
        line = read_line(with_pool_args(process.argv, env), process.label, "running", env)
        if line is not None:
            lines.append(dataclasses.replace(line, container=process.container))
    return tuple(lines)


async def planned_engines(context: CheckContext) -> tuple[UnitSpec, ...]:
    """Returns the plan's engine units; none if there is no plan, which another check explains."""
    try:
        plan = await context.plan()
    except CannotTellError:
        return ()
    return () if plan is None else tuple(unit for unit in plan.units if unit.kind == "engine")


async def _load_engine_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    """Parses the given and the planned engine commands, and adds each model's kind and the packages' versions.

    A command that is not recognised as an engine's is left out.
    """
    candidates = [read_line(context.engine_argv, "the command line", "given")]
    # "engine NAME" is not only for messages: ``_find_engine_settings`` finds the engine's settings by it.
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
    """Returns the line with ``cache_by_config`` set, if its model is a directory with a readable config.json."""
    if not line.model.startswith("/"):
        return line
    path = f"{line.model}/config.json"
    if not context.view.live:
        config = context.view.text(path)
    else:
        try:
            config = (await inspect_path(path, with_text=True, seconds=_PROBE_SECONDS)).text
        except HostError:
            return line  # the inventory names the path, and the other engines are still checked
    cache = read_model_cache(config or "")
    if cache.kind == "unknown":
        return line
    return dataclasses.replace(line, hybrid_by_config=cache.is_hybrid, cache_by_config=cache)


async def _with_versions(context: CheckContext, line: EngineLine) -> EngineLine:
    """Returns the line with its interpreter and its packages' versions, probing the interpreter if needed.

    A version in the settings overrides the installed version. A given ``docker`` command gets no interpreter, and only
    the versions that the command itself shows.
    """
    docker = read_docker_line(context.engine_argv) if line.source == "given" else None
    if docker is not None:
        # What is installed on the host says nothing about the image.
        return dataclasses.replace(line, python=None, versions=docker.versions, docker=docker)
    python = line.python
    if python is None or "/" not in python:
        program = python or line.kind
        python = await context.look(f"programs named {program}", lambda: _find_interpreter(context, program))
    configured = _find_engine_settings(context, line)
    user = configured.user if configured else None
    install = await _find_installed_packages(context, python, user) if python else None
    versions = dict(install.packages) if install else {}
    if configured is not None and configured.version is not None:
        package = configured.plugin if configured.plugin in PACKAGES else "vllm"
        versions[package] = configured.version
    memcache = install.memcache_version if install else None
    return dataclasses.replace(line, python=python, versions=versions, memcache=memcache)


def _find_engine_settings(context: CheckContext, line: EngineLine) -> EngineSettings | None:
    """Returns the ``[[engine]]`` that the line was planned from, or ``None``."""
    engines = context.settings.engine if context.settings else ()
    for engine in engines:
        if line.who == f"engine {engine.name}":
            return engine
    return None


async def _find_installed_packages(
    context: CheckContext, python: str, user: str | None
) -> MemcacheInstall | None:
    """Returns what the interpreter has installed, or ``None``. Probes it only if the inventory lists no package."""
    inventoried = None
    with suppress_and_log("taking the inventory", CannotTellError):
        inventoried = (await context.inventory()).install_in(python)
    if inventoried is not None and inventoried.packages:
        return inventoried

    async def probe() -> MemcacheInstall:
        """Runs the interpreter as ``user`` and returns the versions of MemCache and the engines' packages."""
        return await probe_interpreter(
            context.view, python, packages=PACKAGES, timeout_seconds=_PROBE_SECONDS, user=user
        )

    install: MemcacheInstall = await context.once(("interpreter", python), probe)
    return install if install.packages or install.memcache_version else inventoried


def _find_interpreter(context: CheckContext, program: str) -> str | None:
    """Returns the interpreter of a program on a service's PATH: the program itself or its shebang; else ``None``."""
    for directory in _SERVICE_PATH:
        path = f"{directory}/{program}"
        if not context.view.exists(path):
            continue
        if program.startswith("python"):
            return path
        interpreter = parse_interpreter(context.view.text(path) or "")
        return interpreter if interpreter.startswith("/") else None
    return None
