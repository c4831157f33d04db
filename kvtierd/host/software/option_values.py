"""Chooses the values that an installed engine's parser is asked to judge. Pure."""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from kvtierd.base.secrets.redact import redact
from kvtierd.plan.engine_profile import digest_value

# They all go into one variable, of which Linux allows 128 KiB. A container's wrapper quotes it once more.
MAX_VALUES_CHARS: Final = 32_000


class OptionValue(NamedTuple):
    """One word of a command line after the option ``name``, which has its dashes. ``ask_engine`` reads it as a list."""

    name: str
    word: str
    digest: str


def words_of_args(args: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields each option of ``[engine.args]`` with each word that a driver may make of its value.

    A verdict counts only where the planned command line has that word, so a word too many does no harm.
    """
    for key, value in args.items():
        items = [*value, value] if isinstance(value, list | tuple) else [value]
        for item in items:
            if isinstance(item, Mapping | list | tuple):
                yield f"--{key}", json.dumps(item, default=str)
            elif not isinstance(item, bool):
                yield f"--{key}", str(item)


def choose_values(words: Iterable[tuple[str, str]]) -> tuple[OptionValue, ...]:
    """Returns the distinct values to be judged among these options and words, up to ``MAX_VALUES_CHARS``.

    Secrets are left out, since a verdict may quote its value and is stored. So are paths, which the engine may see only
    when it runs as a unit.
    """
    chosen = []
    room_chars = MAX_VALUES_CHARS
    for name, word in dict.fromkeys(words):
        value = OptionValue(name.replace("_", "-"), word, digest_value(word))
        size_chars = len(json.dumps(value))
        if size_chars > room_chars or word.startswith("/") or redact([name, word]) != [name, word]:
            continue
        chosen.append(value)
        room_chars -= size_chars
    return tuple(chosen)
