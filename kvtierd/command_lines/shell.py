"""Turns a command as operators pass it to doctor into the words that the program would get. Nothing is run."""

from __future__ import annotations

import re
from collections.abc import Sequence

from kvtierd.command_lines.compose import is_compose, read_compose
from kvtierd.command_lines.script import Command, read_script, shell_script
from kvtierd.command_lines.words import as_written, unknowns


def command_words(argv: Sequence[str]) -> tuple[str, ...]:
    """Removes the quotes and line continuations that ``$(cat FILE)`` leaves, and splits the script of ``sh -c``."""
    words = [word.removeprefix("\ufeff").removesuffix("\r") for word in argv]
    has_blanks = any(re.search(r"[ \t\n]", word) for word in words)
    has_shell_syntax = any(re.match(r"""\\$|([\w.-]+=)?['"]""", word) for word in words)
    if len(words) == 1:
        words = _split(words[0]) or words
    elif has_shell_syntax and not has_blanks:
        # The line breaks are lost, so the end of a comment is unknown: start at the command.
        start = next((at for at, word in enumerate(words) if _begins_command(word)), 0)
        uncommented = words[start:] if words[0].startswith("#") else words
        words = _split(" ".join(word for word in uncommented if word != "\\")) or words
    if (at := shell_script(words)) is not None:
        return (*words[:at], *(_split(words[at]) or [words[at]]), *words[at + 1 :])
    return tuple(words)


def lost_backslashes(argv: Sequence[str]) -> tuple[str, ...]:
    """Says where a shell would end a command of a script that is given as one word, although it goes on."""
    words = (word for command in _commands(argv[0]) for word in command.words) if len(argv) == 1 else ()
    return tuple(f"line {u.line}: {u.text} {u.why}" for word in words for u in unknowns(word) if u.cuts_short)


def _begins_command(word: str) -> bool:
    return (
        re.fullmatch(r"[A-Z_]+=.*|(.*/)?(docker|podman|nerdctl|vllm|sglang|python[\d.]*)", word) is not None
    )


def _commands(text: str) -> list[Command]:
    text = text.removeprefix("\ufeff")
    try:
        return (read_compose(text) if is_compose(text) else read_script(text)).commands
    except ValueError:
        return []


def _split(text: str) -> list[str]:
    """The words of all commands of a script or compose file, with unknown parts as written; empty if it is unreadable."""
    words = (
        word
        for command in _commands(text)
        if not command.piped
        for word in (*command.assigned, *command.words)
    )
    return [as_written(word) for word in words if not any(unknown.cuts_short for unknown in unknowns(word))]
