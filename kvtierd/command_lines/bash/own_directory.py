"""Works out what the commands print with which a script finds its own directory. No other output is ever known."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from kvtierd.command_lines.bash import tree
from kvtierd.command_lines.bash.state import ShellState
from kvtierd.command_lines.unknown_parts import is_known

_PROGRAMS: Final = frozenset({"cd", "pwd", "dirname", "readlink", "realpath"})


def find_printed_path(
    part: tree.OutputPart, state: ShellState, expand_words: Callable[[Sequence[tree.ShellWord]], list[str]]
) -> str:
    """Returns the output of ``dirname``, ``readlink -f``, ``realpath`` or ``pwd``, which any ``cd`` may precede.

    Returns "" for other commands, and if the path is not known.
    """
    steps = list(_steps_that_succeed(part.commands))
    follow_links = part.location.follow_links
    directory = state.directory
    for step in steps:
        if not isinstance(step, tree.SimpleCommand) or not step.words:
            return ""
        program = step.words[0].written
        if program not in _PROGRAMS or program in state.functions:
            return ""
        words = [word for word in expand_words(step.words) if word != "--"]
        if not is_known(*words):
            return ""
        is_printed = step is steps[-1] and all(text.startswith("2>") for text in step.redirections)
        match words:
            case ["cd", path] if _is_searched_nowhere(path):
                directory = posixpath.normpath(posixpath.join(directory, path))
            case ["cd", "-P", path] if _is_searched_nowhere(path):
                directory = follow_links(posixpath.join(directory, path))
            case ["pwd"] | ["pwd", "-L"] if is_printed:
                return directory if directory.startswith("/") else ""
            case ["pwd", "-P"] if is_printed:
                return follow_links(directory)
            case ["dirname", path] if is_printed and path.startswith("/"):
                return posixpath.dirname(path.rstrip("/")) or "/"
            case ["readlink", "-f" | "-e" | "-m", path] | ["realpath", path] if is_printed and path:
                return follow_links(posixpath.join(directory, path))
            case _:
                return ""
    return ""


def _steps_that_succeed(commands: Sequence[tree.ShellNode]) -> Iterator[tree.ShellNode]:
    """Yields the commands that run if none fails, which leaves out the ``exit`` of ``cd DIR || exit``."""
    for command in commands:
        if isinstance(command, tree.AndOrList):
            yield command.first
            yield from (step for operator, step in command.rest if operator == "&&")
        else:
            yield command


def _is_searched_nowhere(path: str) -> bool:
    """Returns whether ``cd`` takes the path as it stands, and not as an option or a name in ``CDPATH``."""
    return path in {".", ".."} or path.startswith(("/", "./", "../"))
