"""Gives a guarded engine's command line the pool's options back, as its guard does. See ``EnginePatch.guards_pool``."""

import json
from collections.abc import Mapping

from kvtierd.plan.engines.pool_options import drop_options
from kvtierd.plan.model import POOL_ARGS_VARIABLE


def with_pool_args(argv: tuple[str, ...], env: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the command with the options in ``KVTIERD_POOL_ARGS``; unchanged if that is missing or not valid."""
    try:
        words = json.loads(env.get(POOL_ARGS_VARIABLE, "[]"))
    except ValueError, RecursionError:
        return argv
    if not (words and isinstance(words, list) and all(isinstance(word, str) for word in words)):
        return argv
    return (*drop_options(argv, frozenset(words[::2]), None), *words)
