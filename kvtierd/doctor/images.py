"""Runs short Python programs in the images of the planned units, without cards or network."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from kvtierd.checks import COMMAND_SECONDS, CheckContext
from kvtierd.host.software.environments import EnvironmentProber
from kvtierd.host.view import CommandResult
from kvtierd.node.planning.container_check import container_sections
from kvtierd.node.planning.inputs import make_toolchain
from kvtierd.plan.environment import (
    SEARCH_PATHS,
    WITHOUT_TORCH_NPU,
    UnitSettings,
    ascend_env,
    find_start_environment,
    with_operator_env,
)
from kvtierd.plan.inventory import StartEnvironment
from kvtierd.plan.runner.homes import IGNORE_WORKING_DIRECTORY


class PlannedImage(NamedTuple):
    """An image as one or more units run it."""

    asker: EnvironmentProber
    unit: UnitSettings
    start: StartEnvironment
    env: Mapping[str, str]
    has_driver: bool

    async def run_python(self, program: str) -> CommandResult:
        """Runs Python source in a container of this image, without cards or network, and returns the result."""
        unit = self.unit
        # A privileged unit has no seccomp profile. Its other privileges would expose the cards to this program.
        if unit.privileged:
            docker_args = (*unit.docker_args, "--security-opt", "seccomp=unconfined")
            unit = unit.model_copy(update={"docker_args": docker_args})
        run = self.asker.make_runner(unit, self.env, has_driver=self.has_driver)
        return await run([self.start.python, "-c", f"{IGNORE_WORKING_DIRECTORY}\n{program}"], COMMAND_SECONDS)


async def find_planned_images(context: CheckContext, *, only_with_memcache: bool) -> list[PlannedImage]:
    """Returns the images whose interpreter has answered the planner, once for each way in which units run them.

    Returns none for a recorded host. ``only_with_memcache`` leaves out the engines that do not use the pool.
    """
    settings = context.settings
    if settings is None or not context.view.live or not container_sections(settings):
        return []
    inventory = await context.inventory()
    plan = await context.plan()
    asker = EnvironmentProber(context.view, settings, make_toolchain(settings), inventory)
    images = {}
    for unit_id, unit in container_sections(settings).items():
        spec = plan.unit(unit_id) if plan else None
        start = find_start_environment(settings, unit, inventory)
        if spec is None or start.install is None or start.problem:
            continue
        is_engine = spec.kind == "engine"
        if only_with_memcache and is_engine and not spec.uses_pool:
            continue
        # Of the operator's variables only those that decide an import: the others may be secrets, or ask for a card.
        written = {
            name: unit.env[name] for name in (*sorted(SEARCH_PATHS), *WITHOUT_TORCH_NPU) if name in unit.env
        }
        ascend = ascend_env(start, inventory) if is_engine else {}
        env, _ = with_operator_env(ascend | WITHOUT_TORCH_NPU, written, start)
        way = (start.key, is_engine, unit.privileged, unit.docker_args, tuple(written.items()))
        images[way] = PlannedImage(asker, unit, start, env, has_driver=is_engine)
    return list(images.values())
