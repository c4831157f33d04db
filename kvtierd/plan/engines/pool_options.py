"""Takes the options that give an engine the pool out of its command line."""

import functools
from collections.abc import Callable
from typing import Final

from kvtierd.base.foreign import DeadlineCalls
from kvtierd.plan.engine import EngineDriver

CALL_SECONDS: Final = 5.0
_CALLS = DeadlineCalls()


def argv_without_pool(argv: tuple[str, ...], driver: EngineDriver | None) -> tuple[str, ...]:
    """Returns ``argv`` with L3 off; unchanged if the driver names no ``pool_options``, raises or hangs."""
    return drop_options(
        argv, driver_options(driver, "pool_options"), getattr(driver, "value_without_pool", None)
    )


@functools.lru_cache
def drop_options(
    argv: tuple[str, ...], options: frozenset[str], value_to_keep: Callable[[str], str | None] | None
) -> tuple[str, ...]:
    """Returns ``argv`` without these options, except what ``value_to_keep`` leaves of their values.

    Each option's value is the next word; ``--name=value`` is not recognised.

    If ``value_to_keep`` raises or hangs, nothing is dropped.
    """
    new_argv: list[str] = []
    words = iter(argv)
    for word in words:
        if word not in options:
            new_argv.append(word)
            continue
        # Each of these options is taken to have one value, in the next word. The driver says what stays of it.
        value = next(words, "")
        if value and value_to_keep:
            try:
                remaining_value = _CALLS.call(
                    word, functools.partial(value_to_keep, value), seconds=CALL_SECONDS
                )
            except Exception:  # noqa: BLE001 - a plugin may raise anything
                return argv
            if remaining_value:
                new_argv += (word, str(remaining_value))
    return tuple(new_argv)


def driver_options(driver: EngineDriver | None, member: str) -> frozenset[str]:
    """Returns the option names in an optional attribute of the driver; empty if it is missing or no list."""
    options = getattr(driver, member, ())
    return frozenset(map(str, options) if isinstance(options, tuple | list) else ())
