"""Turns a command as operators pass it to doctor into the words that the program would get. Nothing is expanded or run."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence


def command_words(argv: Sequence[str]) -> tuple[str, ...]:
    """Removes the quotes and line continuations that ``$(cat FILE)`` leaves, and splits the script of ``sh -c``."""
    words = [word.removeprefix("\ufeff").removesuffix("\r") for word in argv]
    if len(words) == 1:
        words = _split(words[0]) or words
    elif not any(re.search(r"[ \t\n]", word) for word in words) and any(
        re.match(r"""\\$|([\w.-]+=)?['"]""", word) for word in words
    ):
        # The line breaks are lost, so the end of a comment is unknown: start at the command.
        start = next((at for at, word in enumerate(words) if _begins_command(word)), 0)
        kept = words[start:] if words[0].startswith("#") else words
        words = _split(" ".join(word for word in kept if word != "\\")) or words
    for at in range(1, len(words) - 1):
        if re.fullmatch(r"-[eilux]*c", words[at]) and any(
            re.search(r"(^|[/=])(ba|da|z)?sh$", word) for word in words[:at]
        ):
            return (*words[: at + 1], *(_split(words[at + 1]) or [words[at + 1]]), *words[at + 2 :])
    return tuple(words)


def _begins_command(word: str) -> bool:
    return (
        re.fullmatch(r"[A-Z_]+=.*|(.*/)?(docker|podman|nerdctl|vllm|sglang|python[\d.]*)", word) is not None
    )


def _split(script: str) -> list[str]:
    """The words of a script without comments, separators, redirections and pipes; empty if a quote is not closed."""
    tokens = (
        r"""('[^']*'|"(?:\\.|[^"\\])*"|\\.)|(?<!\S)#[^\n]*|;|&&|(?<!\S)(?:[\d&]?>>?\s*[^\s;]+|\|[^\n;&]*|&)"""
    )
    joined = re.sub(r"\r\n?", "\n", script).replace("\\\n", "")
    try:
        return shlex.split(re.sub(tokens, lambda match: match[1] or " ", joined))
    except ValueError:
        return []
