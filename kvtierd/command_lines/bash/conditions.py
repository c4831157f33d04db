"""Decides the tests that compare texts and numbers of the script. ``None`` is the answer to all others."""

from __future__ import annotations

import fnmatch
import operator
import re
from collections.abc import Iterable, Sequence
from typing import Final

from kvtierd.command_lines.bash.expansion import WordExpander
from kvtierd.command_lines.bash.state import IGNORE_CASE
from kvtierd.command_lines.bash.tree import ShellWord
from kvtierd.command_lines.words import is_known

_MAX_MATCHED_CHARS: Final = 1000
_NUMBER: Final = re.compile(r"0|-?[1-9][0-9]{0,17}")
_COMPARISONS: Final = {
    "-eq": operator.eq,
    "-ne": operator.ne,
    "-lt": operator.lt,
    "-le": operator.le,
    "-gt": operator.gt,
    "-ge": operator.ge,
}


def decide_test(arguments: Sequence[str]) -> bool | None:
    """The result of ``test`` or ``[ ... ]``."""
    if not is_known(*arguments):
        return None
    match arguments:
        case []:
            return False
        case [text] | ["-n", text]:
            return bool(text)
        case ["-z", text]:
            return not text
        case [left, "=" | "==", right]:
            return left == right
        case [left, "!=", right]:
            return left != right
        case [left, comparison, right] if comparison in _COMPARISONS:
            if _NUMBER.fullmatch(left) and _NUMBER.fullmatch(right):
                return bool(_COMPARISONS[comparison](int(left), int(right)))
        case ["!", *rest] if len(rest) <= 3:
            return _negated(decide_test(rest))
    return None


def decide_brackets(words: Sequence[ShellWord], expander: WordExpander) -> bool | None:
    """The result of ``[[ ... ]]``."""
    expander.budget.spend(words[0].line if words else 1, steps=len(words))
    if any(word.written in {"(", "=~"} for word in words):
        return None
    return _any_holds(
        _all_hold(_comparison(term, expander) for term in _split_at("&&", alternative))
        for alternative in _split_at("||", words)
    )


def matches_any(text: str, patterns: Iterable[ShellWord], expander: WordExpander) -> bool | None:
    """Whether a branch of ``case`` is taken."""
    return _any_holds(_matches(text, pattern, expander) for pattern in patterns)


def _matches(text: str, word: ShellWord, expander: WordExpander) -> bool | None:
    expander.budget.spend(word.line)
    pattern = expander.pattern(word)
    if pattern == "*":
        return True
    if pattern is None or len(text) + len(pattern) > _MAX_MATCHED_CHARS:
        return None
    if not is_known(text, pattern) or expander.state.text(IGNORE_CASE):
        return None
    expander.budget.spend(word.line, steps=len(pattern))
    return fnmatch.fnmatchcase(text, pattern)


def _comparison(words: Sequence[ShellWord], expander: WordExpander) -> bool | None:
    match [word.written for word in words]:
        case ["!", *rest] if len(rest) <= 3:
            return _negated(_comparison(words[1:], expander))
        case [_, "=" | "==" | "!=" as comparison, _]:
            left, _, right = words
            result = _matches(expander.text(left.parts, left.line), right, expander)
            return _negated(result) if comparison == "!=" else result
    return decide_test([expander.text(word.parts, word.line) for word in words])


def _split_at(separator: str, words: Sequence[ShellWord]) -> list[list[ShellWord]]:
    groups: list[list[ShellWord]] = [[]]
    for word in words:
        if word.written == separator:
            groups.append([])
        else:
            groups[-1].append(word)
    return groups


def _negated(result: bool | None) -> bool | None:
    return None if result is None else not result


def _any_holds(results: Iterable[bool | None]) -> bool | None:
    answer: bool | None = False
    for result in results:
        if result:
            return True
        if result is None:
            answer = None
    return answer


def _all_hold(results: Iterable[bool | None]) -> bool | None:
    return _negated(_any_holds(map(_negated, results)))
