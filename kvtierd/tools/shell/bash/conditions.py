"""Decides the tests that compare texts and numbers of the script. ``None`` is the answer to all others."""

import fnmatch
import operator
import re
from collections.abc import Iterable, Sequence
from typing import Final

from kvtierd.command_lines.unknown_parts import is_known
from kvtierd.tools.shell.bash.expansion import WordExpander
from kvtierd.tools.shell.bash.state import IGNORE_CASE
from kvtierd.tools.shell.bash.tree import ShellWord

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


def evaluate_test(arguments: Sequence[str]) -> bool | None:
    """Returns the result of ``test`` or ``[ ... ]`` on known texts or numbers; ``None`` for any other test."""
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
            return _three_valued_not(evaluate_test(rest))
    return None


def evaluate_double_brackets(words: Sequence[ShellWord], expander: WordExpander) -> bool | None:
    """Returns the result of ``[[ ... ]]``; ``None`` if it cannot be decided, or has ``=~`` or parentheses."""
    expander.budget.spend(words[0].line if words else 1, steps=len(words))
    if any(word.written in {"(", "=~"} for word in words):
        return None
    return _three_valued_or(
        _three_valued_and(_evaluate_term(term, expander) for term in _split_at("&&", alternative))
        for alternative in _split_at("||", words)
    )


def matches_any(text: str, patterns: Iterable[ShellWord], expander: WordExpander) -> bool | None:
    """Returns whether the text matches a pattern of a ``case`` branch; ``None`` if that cannot be decided."""
    return _three_valued_or(_match_pattern(text, pattern, expander) for pattern in patterns)


def _match_pattern(text: str, word: ShellWord, expander: WordExpander) -> bool | None:
    """Returns whether the text matches the word as a glob pattern; ``None`` if that cannot be decided."""
    expander.budget.spend(word.line)
    pattern = expander.expand_pattern(word)
    if pattern == "*":
        return True
    if pattern is None or len(text) + len(pattern) > _MAX_MATCHED_CHARS:
        return None
    if not is_known(text, pattern) or expander.state.get_text(IGNORE_CASE):
        return None
    expander.budget.spend(word.line, steps=len(pattern))
    return fnmatch.fnmatchcase(text, pattern)


def _evaluate_term(words: Sequence[ShellWord], expander: WordExpander) -> bool | None:
    """Returns the result of one term between the ``&&`` and ``||`` of ``[[ ... ]]``; ``None`` if undecided."""
    match [word.written for word in words]:
        case ["!", *rest] if len(rest) <= 3:
            return _three_valued_not(_evaluate_term(words[1:], expander))
        case [_, "=" | "==" | "!=" as comparison, _]:
            left, _, right = words
            result = _match_pattern(expander.expand_text(left.parts, left.line), right, expander)
            return _three_valued_not(result) if comparison == "!=" else result
    return evaluate_test([expander.expand_text(word.parts, word.line) for word in words])


def _split_at(separator: str, words: Sequence[ShellWord]) -> list[list[ShellWord]]:
    groups: list[list[ShellWord]] = [[]]
    for word in words:
        if word.written == separator:
            groups.append([])
        else:
            groups[-1].append(word)
    return groups


def _three_valued_not(result: bool | None) -> bool | None:
    return None if result is None else not result


def _three_valued_or(results: Iterable[bool | None]) -> bool | None:
    answer: bool | None = False
    for result in results:
        if result:
            return True
        if result is None:
            answer = None
    return answer


def _three_valued_and(results: Iterable[bool | None]) -> bool | None:
    return _three_valued_not(_three_valued_or(map(_three_valued_not, results)))
