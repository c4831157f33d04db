"""Starts an engine so that only its guard can give it the pool. See ``EnginePatch.guards_pool``.

The plan keeps the engine's own command line, which digests, hazards and doctor's rules read. This is applied at the start.
"""

import json
from collections.abc import Sequence
from typing import Final

from kvtierd.errors import UnitError
from kvtierd.plan.docker import with_passed_variable
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.engines.pool_options import argv_without_pool, driver_options, drop_options
from kvtierd.plan.model import POOL_ARGS_VARIABLE, UnitSpec

NOT_GUARDABLE: Final = "engine.not-guardable"


def find_pool_args(argv: Sequence[str], driver: EngineDriver | None) -> list[str]:
    """Returns the driver's ``pool_options`` that the command line has, each followed by its value."""
    options = driver_options(driver, "pool_options")
    return [word for at, option in enumerate(argv) if option in options for word in argv[at : at + 2]]


def split_off_pool(argv: tuple[str, ...], driver: EngineDriver | None) -> tuple[tuple[str, ...], str]:
    """Returns the command line with L3 off, and the value of ``KVTIERD_POOL_ARGS`` that undoes that.

    Raises:
        UnitError: ``engine.not-guardable``: the command line has none of the driver's ``pool_options``.
    """
    pool_args = find_pool_args(argv, driver)
    if not pool_args:
        raise UnitError(
            "the engine would get the pool without its guard",
            why="its plugin is missing, or does not name the pool's options",
            hint="install or update the plugin, and run kvtierctl apply",
            code=NOT_GUARDABLE,
        )
    closed = argv_without_pool(argv, driver)
    if closed == argv:  # the driver has failed to say what stays of the values, so nothing does
        closed = drop_options(argv, driver_options(driver, "pool_options"), None)
    return closed, json.dumps(pool_args)


def with_pool_behind_guard(
    spec: UnitSpec, driver: EngineDriver | None, *, offers_pool: bool = True
) -> UnitSpec:
    """Returns what is executed for a unit whose identity is filled in. The digest stays.

    A unit without a guard is unchanged. Without ``offers_pool``, the guard is not told of the pool either.
    Raises ``UnitError`` as ``split_off_pool`` does.
    """
    if spec.pool_guard is None:
        return spec
    argv, pool_args = split_off_pool(spec.argv, driver)
    env = spec.env
    if offers_pool:
        argv = with_passed_variable(argv, POOL_ARGS_VARIABLE)
        env = {**env, POOL_ARGS_VARIABLE: pool_args}
    return spec.model_copy(update={"argv": argv, "env": env, "planned_digest": spec.digest})
