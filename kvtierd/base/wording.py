"""Words that all output for people shares: the names and states of units, counts and lists. Pure."""

import re
from collections.abc import Iterable, Sequence
from typing import Final

UNIT_PREFIX: Final = "kvtier-"
EMULATED_NOTICE: Final = "EMULATED: not measured on an NPU. The figures show behaviour, not speed."
# A unit's id as a word of a sentence. In a path or option, or as a service or container, it names another thing.
_UNIT_ID: Final = re.compile(
    r"(?<![\w/.=@-])(?<!container )kvtier-(?=(?:endpoint|meta|pool|engine|gateway|door)-[\w-]++(?![./*]\w|[/*]))"
)
_ENGINE_NOTE: Final = re.compile(r"engine ([\w.-]+): (.+)", re.DOTALL)
_STATES: Final = {"planned": "has not started", "backoff": "waits for its next try", "failed": "has failed"}


def unit_name(unit_id: str) -> str:
    """Returns what people call a unit: ``engine-a`` for the id ``kvtier-engine-a``."""
    return unit_id.removeprefix(UNIT_PREFIX)


def with_unit_names(text: str) -> str:
    """Returns the text with each unit's id replaced by its name. Messages keep the ids for programs, as in JSON.

    An id stays in a path or an option, and as the name of a service or container.
    """
    return _UNIT_ID.sub("", text) if UNIT_PREFIX in text else text


def state_sentence(subject: str, state: str, reason: str = "") -> str:
    """Returns a sentence with a unit's state and the reason: ``engine-a has failed: exit status 1``."""
    sentence = f"{subject} {_STATES.get(state, f'is {state}')}"
    return f"{sentence}: {reason}" if reason else sentence


def pluralize(number: int, noun: str) -> str:
    """Returns the number with its noun, which has a regular plural: ``1 process``, ``2 processes``."""
    if number == 1:
        return f"{number} {noun}"
    ending = "es" if noun.endswith("s") else "s"
    return f"{number} {noun}{ending}"


def join_names(names: Sequence[str], at_most: int = 4) -> str:
    """Returns the names for a sentence: ``a, b and c``, or ``a, b, c and 5 others``."""
    if len(names) > at_most:
        names = [*names[: at_most - 1], f"{len(names) - at_most + 1} others"]
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def merge_engine_notes(notes: Iterable[str]) -> list[str]:
    """Returns one line for each distinct note; ``engine NAME: TEXT`` notes with the same text share a line."""
    engines: dict[str, list[str]] = {}
    for note in notes:
        match = _ENGINE_NOTE.fullmatch(note)
        if match:
            name, text = match.groups()
            engines.setdefault(text, []).append(name)
        else:
            engines.setdefault(note, [])
    lines = []
    for text, names in engines.items():
        noun = "engines" if len(names) > 1 else "engine"
        lines.append(f"{noun} {join_names(names, len(names))}: {text}" if names else text)
    return lines
