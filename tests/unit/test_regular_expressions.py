"""No regular expression repeats a group possessively. Write ``(?>(?:...)*)`` instead.

Before Python 3.11.5, a failed last repetition of such a group leaves the match at a wrong place. Debian 12 has 3.11.2.
One character or a class may be repeated possessively.
"""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ["kvtierd", "plugins", "packaging", "bench", "examples", "proto", "tests", ".ci"]
POSSESSIVE_GROUP = re.compile(r"\)(?:[*+?]|\{[\d,]+\})\+")
ESCAPE_OR_CLASS = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]")
# Only files with this are parsed, which saves seconds.
POSSESSIVE_QUANTIFIER = re.compile(r"[*+?}]\+")


def pattern_text(node):
    """The text of a string literal, or None. A field of an f-string may hold a group, so it counts as one."""
    if isinstance(node, ast.JoinedStr):
        return "".join(part.value if isinstance(part, ast.Constant) else "()" for part in node.values)
    if isinstance(node, ast.Constant) and isinstance(node.value, bytes):
        return node.value.decode("latin-1")
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return None


def lines_with_possessive_groups(source):
    lines = set()
    for node in ast.walk(ast.parse(source)):
        text = pattern_text(node)
        if text and POSSESSIVE_GROUP.search(ESCAPE_OR_CLASS.sub("x", text)):
            lines.add(node.lineno)
    return sorted(lines)


@pytest.mark.slow
def test_no_group_is_repeated_possessively():
    paths = {path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")} - {Path(__file__)}
    places = [
        f"{path.relative_to(ROOT)}:{line}"
        for path in sorted(paths)
        if POSSESSIVE_QUANTIFIER.search(source := path.read_text())
        for line in lines_with_possessive_groups(source)
    ]
    assert not places, f"{places}\n{__doc__}"


@pytest.mark.parametrize(
    "source",
    ['"(?:ab)*+"', 'b"(ab)++"', '"(ab)?+"', '"(ab){1,3}+"', '"(ab)" "*+"', 'f"{WORD}*+"', r'r"(a\\)*+"'],
)
def test_every_spelling_of_the_form_is_found(source):
    assert POSSESSIVE_QUANTIFIER.search(source)
    assert lines_with_possessive_groups(source) == [1]


@pytest.mark.parametrize("source", ['"(?>(?:ab)*)"', '"a*+[ab]++"', r'r"\)*+"', '"[()*+]"', "# (ab)*+"])
def test_other_repetitions_are_allowed(source):
    assert lines_with_possessive_groups(source) == []


def test_the_advised_form_ends_after_the_last_whole_repetition():
    assert re.match(r"(?>(?: *+(?:a++|b))*)", "a b  ")[0] == "a b"
