"""Turns a command as operators pass it to doctor into the words that the program would get. Nothing is run."""

import re
from collections.abc import Sequence

from kvtierd.command_lines.unknown_parts import as_written, find_unknown_parts
from kvtierd.tools.shell.compose import is_compose, read_compose
from kvtierd.tools.shell.script import Command, find_inline_script_index, read_script


def normalize_command_words(argv: Sequence[str]) -> tuple[str, ...]:
    """Removes the quotes and line continuations that ``$(cat FILE)`` leaves, and splits the script of ``sh -c``.

    A single word is split as a whole script or compose file. Text that cannot be parsed stays as it is.
    """
    words = [word.removeprefix("\ufeff").removesuffix("\r") for word in argv]
    has_blanks = any(re.search(r"[ \t\n]", word) for word in words)
    has_shell_syntax = any(re.match(r"""\\$|([\w.-]+=)?['"]""", word) for word in words)
    if len(words) == 1:
        words = _script_words(words[0]) or words
    elif has_shell_syntax and not has_blanks:
        # The line breaks are lost, so the end of a comment is unknown: start at the command.
        start = next((at for at, word in enumerate(words) if _is_command_start(word)), 0)
        uncommented = words[start:] if words[0].startswith("#") else words
        words = _script_words(" ".join(word for word in uncommented if word != "\\")) or words
    if (at := find_inline_script_index(words)) is not None:
        return (*words[:at], *(_script_words(words[at]) or [words[at]]), *words[at + 1 :])
    return tuple(words)


def find_broken_continuations(argv: Sequence[str]) -> tuple[str, ...]:
    """Returns a message for each missing or broken line continuation of a script that is given as one word."""
    words = (word for command in _parse_commands(argv[0]) for word in command.words) if len(argv) == 1 else ()
    return tuple(
        f"line {u.line}: {u.text} {u.why}" for word in words for u in find_unknown_parts(word) if u.cuts_short
    )


def _is_command_start(word: str) -> bool:
    """Returns whether the word is an assignment, or names a container client, an engine or Python."""
    return (
        re.fullmatch(r"[A-Z_]+=.*|(.*/)?(docker|podman|nerdctl|vllm|sglang|python[\d.]*)", word) is not None
    )


def _parse_commands(text: str) -> list[Command]:
    """Returns the commands of a script or compose file; empty if the text cannot be parsed."""
    text = text.removeprefix("\ufeff")
    try:
        return (read_compose(text) if is_compose(text) else read_script(text)).commands
    except ValueError:
        return []


def _script_words(text: str) -> list[str]:
    """Returns the words of a script's or compose file's commands in one list; empty if the text is unreadable.

    Unknown parts stay as written. Commands that read from a pipe are left out.
    """
    words = (
        word
        for command in _parse_commands(text)
        if not command.piped
        for word in (*command.assigned, *command.words)
    )
    return [
        as_written(word)
        for word in words
        if not any(unknown.cuts_short for unknown in find_unknown_parts(word))
    ]
