"""Collects the engine command lines that doctor checks: planned engines, running ones, and the one given to it."""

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
from kvtierd.plan.environment import find_start_environment
from kvtierd.plan.inventory import MemcacheInstall
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.model_cache import ModelCache
from kvtierd.settings.engine import EngineSettings

PACKAGES: Final = ("sglang", "vllm", "vllm-ascend")
_PROBE_SECONDS: Final = 4.0
_SERVICE_PATH: Final = ("/usr/local/bin", "/usr/bin", "/bin", "/usr/local/sbin")


async def engine_lines(context: CheckContext) -> tuple[EngineLine, ...]:
    """Returns the command lines of the given and the planned engines, with known versions, cached for all checks.

    A command that is not recognised as an engine's is left out.
    """

    async def read_lines() -> tuple[EngineLine, ...]:
        given = await given_line(context)
        planned = [await planned_line(context, unit) for unit in await planned_engines(context)]
        return tuple(filter(None, (given, *planned)))

    return await context.once("engine-lines", read_lines)


async def given_line(context: CheckContext) -> EngineLine | None:
    """Returns the engine's command line that was given after ``--``, or ``None``."""
    parsed = read_line(context.engine_argv, "the command line", "given")
    return await _complete_line(context, parsed, None)


async def planned_line(context: CheckContext, unit: UnitSpec) -> EngineLine | None:
    """Returns a planned engine's command line; ``None`` unless it is vLLM's or SGLang's."""
    engines = context.settings.engine if context.settings else ()
    configured = next((engine for engine in engines if engine.name == unit.name), None)
    parsed = read_line(unit.argv, f"engine {unit.name}", "plan", unit.env)
    return await _complete_line(context, parsed, configured)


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


async def plan_if_possible(context: CheckContext) -> NodePlan | None:
    """Returns the plan; ``None`` if there is none, which the check settings.plan explains."""
    try:
        return await context.plan()
    except CannotTellError:
        return None


async def planned_engines(context: CheckContext) -> tuple[UnitSpec, ...]:
    """Returns the plan's engine units; none without a plan."""
    plan = await plan_if_possible(context)
    return () if plan is None else tuple(unit for unit in plan.units if unit.kind == "engine")


async def _complete_line(
    context: CheckContext, parsed: EngineLine | None, configured: EngineSettings | None
) -> EngineLine | None:
    """Returns the line with its model's kind and its packages' versions, which are looked up once for all checks."""
    if parsed is None:
        return None

    async def look_up() -> EngineLine:
        line = _with_model_cache(parsed, await _find_model_cache(context, parsed, configured))
        return await _with_versions(context, line, configured)

    return await context.once(("engine-line", parsed.who), look_up)


async def _find_model_cache(
    context: CheckContext, line: EngineLine, configured: EngineSettings | None
) -> ModelCache:
    """Returns the kind of cache that the model's config.json describes; an unknown one if that cannot be read."""
    if configured is not None:
        # Its line may name a link that exists only after the first start.
        return (await context.inventory()).model_caches.get(configured.model, ModelCache())
    if not line.model.startswith("/"):
        return ModelCache()
    path = f"{line.model}/config.json"
    if not context.view.live:
        return read_model_cache(context.view.text(path) or "")
    try:
        answer = await inspect_path(path, with_text=True, seconds=_PROBE_SECONDS)
    except HostError:
        return ModelCache()  # the rest of the line is still checked
    return read_model_cache(answer.text)


def _with_model_cache(line: EngineLine, cache: ModelCache) -> EngineLine:
    if cache.kind == "unknown":
        return line
    return dataclasses.replace(line, hybrid_by_config=cache.is_hybrid, cache_by_config=cache)


async def _with_versions(
    context: CheckContext, line: EngineLine, configured: EngineSettings | None
) -> EngineLine:
    """Returns the line with its interpreter and its packages' versions, probing the interpreter if needed.

    A version in the settings overrides the installed version. A given ``docker`` command gets no interpreter, and only
    the versions that the command itself shows. A planned container has the versions of its image.
    """
    docker = read_docker_line(context.engine_argv) if line.source == "given" else None
    if docker is not None:
        # What is installed on the host says nothing about the image.
        return dataclasses.replace(line, python=None, versions=docker.versions, docker=docker)
    python = line.python
    if context.settings and configured and configured.runner == "docker":
        install = find_start_environment(context.settings, configured, await context.inventory()).install
    else:
        if python is None or "/" not in python:
            program = python or line.kind
            python = await context.look(
                f"programs named {program}", lambda: _find_interpreter(context, program)
            )
        user = configured.user if configured else None
        install = await _find_installed_packages(context, python, user) if python else None
    versions = dict(install.packages) if install else {}
    if configured is not None and configured.version is not None:
        package = configured.plugin if configured.plugin in PACKAGES else "vllm"
        versions[package] = configured.version
    memcache = install.memcache_version if install else None
    return dataclasses.replace(line, python=python, versions=versions, memcache=memcache)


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

    install = await context.once(("interpreter", python), probe)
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
