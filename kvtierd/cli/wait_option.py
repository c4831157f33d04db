"""Lets ``--wait`` stand alone or with seconds, which typer cannot express. Pure.

Releases had a switch for some verbs and an option with a value for others. Each verb keeps its declaration, and the
other spelling is rewritten into it before typer parses the command line.
"""

import re
from collections.abc import Collection, Sequence
from typing import Final

from kvtierd.errors import UsageError

WAIT: Final = "--wait"
TIMEOUT: Final = "--timeout"
WAIT_SECONDS: Final = 1800  # for --wait without seconds, beside the time that starts take
BARE_WAIT: Final = "kvtierd.bare_wait"  # a key of the context's ``meta``: whether --wait came without seconds
_DURATION: Final = re.compile(r"\d+(?:\.\d+)?(?:ms|s|m|h)")


def with_wait_seconds(arguments: Sequence[str], options_with_value: Collection[str]) -> list[str]:
    """Returns the arguments with the default seconds after a bare ``--wait``, for a verb with ``--wait SECONDS``."""
    words = list(arguments)
    for position in reversed(_option_positions(words, options_with_value)):
        if words[position] == WAIT and not _is_followed_by_time(words, position):
            words.insert(position + 1, str(WAIT_SECONDS))
    return words


def with_wait_switch(arguments: Sequence[str], options_with_value: Collection[str]) -> list[str]:
    """Turns ``--wait SECONDS`` into ``--wait --timeout SECONDS``, for a verb that declares the switch.

    ``--wait 0`` is left out, since 0 means "do not wait" to the other verbs. Raises ``UsageError`` if both ``--wait
    SECONDS`` and ``--timeout`` are given.
    """
    words = list(arguments)
    positions = _option_positions(words, options_with_value)
    has_timeout = any(words[position].partition("=")[0] == TIMEOUT for position in positions)
    for position in reversed(positions):
        name, equals, seconds = words[position].partition("=")
        if name != WAIT or not (equals or _is_followed_by_time(words, position)):
            continue
        if has_timeout:
            raise UsageError("--wait SECONDS and --timeout both give the time", hint="leave one out")
        if not equals:
            seconds = words.pop(position + 1)
        words[position : position + 1] = [] if _parse_float(seconds) == 0 else [WAIT, TIMEOUT, seconds]
    return words


def _option_positions(words: Sequence[str], options_with_value: Collection[str]) -> list[int]:
    """Returns the positions of the words that are neither another option's value nor after ``--``."""
    positions = []
    is_value = False
    for position, word in enumerate(words):
        if is_value:
            is_value = False
            continue
        if word == "--":
            break
        positions.append(position)
        is_value = word != WAIT and word in options_with_value
    return positions


def _is_followed_by_time(words: Sequence[str], position: int) -> bool:
    """Returns whether the word after ``position`` is a number or a duration.

    ``5m`` counts, so that it is refused as an invalid number instead of as an unknown unit.
    """
    following = words[position + 1] if position + 1 < len(words) else ""
    return _parse_float(following) is not None or _DURATION.fullmatch(following) is not None


def _parse_float(word: str) -> float | None:
    try:
        return float(word)
    except ValueError:
        return None
