"""Collects the engine command lines that doctor checks: planned engines, running ones, and the one given to it."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from typing import Final

from kvtierd.checks import CannotTellError, CheckContext
from kvtierd.command_lines.docker import read_docker_line
from kvtierd.command_lines.engine import EngineLine, read_line
from kvtierd.doctor.processes import host_processes
from kvtierd.host.interpreters import probe_interpreter
from kvtierd.models.layers import is_hybrid
from kvtierd.plan.inventory import MemcacheInstall
from kvtierd.plan.model import UnitSpec

PACKAGES: Final = ("sglang", "vllm", "vllm-ascend")
_PATH: Final = ("/usr/local/bin", "/usr/bin", "/bin", "/usr/local/sbin")


async def engine_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    """The command given to doctor and the planned engines, with their versions where known."""
    lines: tuple[EngineLine, ...] = await context.once("engine-lines", lambda: _engine_lines(context))
    return lines


async def running_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    """Engines that run on the host, without their versions. Raises ``CannotTellError``: there is no /proc."""
    lines = [
        (read_line(p.argv, p.shown, "running", p.env or {}), p.container)
        for p in (await host_processes(context)).values()
        if p.is_server
    ]
    return tuple(
        dataclasses.replace(line, container=container) for line, container in lines if line is not None
    )


async def planned_engines(context: CheckContext) -> tuple[UnitSpec, ...]:
    """Engine units of the plan; none where there is no plan (another check says why)."""
    try:
        plan = await context.plan()
    except CannotTellError:
        return ()
    return () if plan is None else tuple(unit for unit in plan.units if unit.kind == "engine")


async def _engine_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    candidates = [read_line(context.engine_argv, "the command line", "given")]
    candidates += [
        read_line(unit.argv, f"engine {unit.name}", "plan", unit.env)
        for unit in await planned_engines(context)
    ]
    lines = [line for line in candidates if line is not None]
    return tuple([await _with_versions(context, line) for line in lines])


async def _with_versions(context: CheckContext, line: EngineLine) -> EngineLine:
    if line.model.startswith("/"):
        config = await context.look(line.model, lambda: context.view.text(f"{line.model}/config.json"))
        line = dataclasses.replace(line, hybrid_by_config=is_hybrid(config) if config else None)
    if line.source == "given" and (docker := read_docker_line(context.engine_argv)):
        # What is installed on the host says nothing about the image.
        return dataclasses.replace(line, python=None, versions=docker.versions, docker=docker)
    python = line.python
    if python is None or "/" not in python:
        program = python or line.kind
        python = await context.look(f"programs named {program}", lambda: _interpreter_of(context, program))
    engines = context.settings.engine if context.settings else ()
    configured = next((engine for engine in engines if line.who == f"engine {engine.name}"), None)
    user = configured.user if configured else None
    install = await _install(context, python, user) if python else None
    versions = dict(install.packages) if install else {}
    if configured is not None and configured.version is not None:
        package = {"vllm-ascend": "vllm-ascend", "sglang": "sglang"}.get(configured.plugin, "vllm")
        versions[package] = configured.version
    memcache = install.memcache_version if install else None
    return dataclasses.replace(line, python=python, versions=versions, memcache=memcache)


async def _install(context: CheckContext, python: str, user: str | None) -> MemcacheInstall | None:
    inventoried = None
    with contextlib.suppress(CannotTellError):
        inventoried = (await context.inventory()).install_in(python)
    if inventoried is not None and inventoried.packages:
        return inventoried

    async def asking() -> MemcacheInstall:
        return await probe_interpreter(
            context.view, python, packages=PACKAGES, timeout_seconds=4.0, user=user
        )

    install: MemcacheInstall = await context.once(("interpreter", python), asking)
    return install if install.packages or install.memcache_version else inventoried


def _interpreter_of(context: CheckContext, program: str) -> str | None:
    """The interpreter of a program found on a service's PATH: itself, or the first line of the script."""
    for directory in _PATH:
        path = f"{directory}/{program}"
        if not context.view.exists(path):
            continue
        if program.startswith("python"):
            return path
        text = context.view.text(path) or ""
        match = re.match(r"#!\s*(/\S*python[\d.]*)\s", text)
        return match[1] if match else None
    return None
