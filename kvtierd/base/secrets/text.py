"""Masks the values that follow the name of a secret in free text. Pure.

A value is a string, a list, an indented YAML block or a bare word. Further comma-separated values are masked up to
the next name. After an option (``--api-key KEY [KEY ...]``) or a name at the start of a line, space-separated values
are masked too, up to the next option.
"""

from __future__ import annotations

import re
from typing import Final

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.rules import is_harmless, is_spaced, means_secret

# Repetitions are possessive or bounded: a line of 64 KiB must not take a minute. A group is repeated as (?>(?:...)*),
# because (?:...)*+ matches too much before Python 3.11.5, and Debian 12 has 3.11.2.
OPTION: Final = r"""(?:--[A-Za-z]|-[A-Za-z][a-z-]*+\d{0,3}+(?![^\s=.:"'\\]))"""
"""How an option begins; a secret may begin with a dash too."""
_STRING: Final = r"""(?:"(?>(?:[^"\\\n]|\\.)*)"|'(?>(?:[^'\\\n]|\\.)*)')"""
_NAMED: Final = re.compile(  # NAME=, NAME: , "NAME": , --name= , --name , "--name",
    rf"""(?P<first>^[ \t]*+(?:(?:-|\#+|export)[ \t]++)?)?  # what may stand before it at the beginning of its line
    (?P<outer>(?<!\\)\\{{0,3}}+["'])?  # opened just before it: "NAME=VALUE"
    (?<![\w.-])(?<!/etc/)(?P<dash>--?)?(?P<name>[A-Za-z_][\w.-]*+)
    (?(dash)(?:=|(?:(?P<item>\\*+["']\s*+,\s*+(?=\\*+["']))|(?>(?:[ \t]|\\\r?\n)+))(?!\\*+["']?{OPTION}))
    |(?P<shut>\\*+["'])?[ \t]*+(?:=[=>]?|:(?!//|:))[ \t]*+)""",
    re.MULTILINE | re.VERBOSE,
)

_BLOCK: Final = (
    r"""(?:[|>][-+\d]*)?[ \t\r]*(?P<before>\n[ \t]{%d}(?:-?[ \t])[ \t]*).*(?>(?:\n[ \t]{%d}(?:-?[ \t]).*)*)"""
)
_LIST: Final = re.compile(
    rf"""[\[({{](?>(?:\s|\#.*)*)  # over several lines, with comments, as TOML has it
    (?>(?:(?>(?:{_STRING}|\\.|[^\s,\[\](){{}}"'\\])+)[ \t]*+(?>(?:,(?>(?:\s|\#.*)*))?))*)
    \s*+[\])}}](?=,?(?:[\s;)\]}}"']|\Z))""",
    re.VERBOSE,
)
_QUOTE: Final = re.compile(r"""\\*+(?:"{3}|'{3}|["'])""")
_GLUED: Final = re.compile(rf"""(?>(?:{_STRING}|\\'|[^\s,;:)\]}}"'&|<>\\])*)""")  # 'it'"'"'s'
_BARE: Final = re.compile(r"""(?>(?:(?!\\{0,3}["'](?:[\s,;)\]}]|\Z))\S)*)""")
_BARE_FIRST: Final = re.compile(r"\S*+")
_BARE_IN_JSON: Final = re.compile(r"[^\s,)\]}]*+")
_BARE_IN_ADDRESS: Final = re.compile(r"""[^\s&#"'<>]*+""")
_CLOSING: Final = ",;)]}"

_COMMA: Final = re.compile(
    rf"""\s*+,\s*+(?=\\*+["'])(?!\\*+["'](?:{OPTION}|[\w. -]*+\\*+["']\s*+[:=]))
    |,[ \t]*+(?=[^\s"'\\])(?!{OPTION}|[A-Za-z_][\w.-]*+(?:[ \t]*+:|[ \t]++=|=(?![=,;\s]|\Z)))""",
    re.VERBOSE,
)
_BLANKS: Final = re.compile(rf"(?>(?:[ \t,;]|\\\r?\n)+)(?=\S)(?!{OPTION}|(?:&&|\|\|?|\d?>>?|<|\\)(?:\s|\Z))")


def mask_named_values(text: str) -> str:
    """``text`` with ``***`` in the place of each value after the name of a secret."""
    parts = []
    done = 0
    at = 0
    while name_match := _NAMED.search(text, at):
        at = name_match.end()
        if means_secret((name_match["dash"] or "") + name_match["name"]):
            end, shown = _values(text, name_match)
            parts += [text[done:at], shown]
            done = at = end
    return "".join([*parts, text[done:]])


def _values(text: str, named: re.Match[str]) -> tuple[int, str]:
    """Where the last value after this name ends, and what is shown in their place."""
    at = named.end()
    name = named["name"]
    first = named["first"]
    if first is not None:
        block = re.compile(_BLOCK % (len(first), len(first))).match(text, at)
        if block:
            return block.end(), block["before"] + MASK
    value_match = _LIST.match(text, at)
    if (
        value_match
        and named["outer"]
        and not named["shut"]
        and _value(text, named, at)[2] > value_match.end()
    ):
        value_match = None  # in "NAME=[a] b" the value goes on to the closing quote
    if value_match:
        empty = not value_match[0].strip("""[](){}"'*, \t\n""")
        return (at, "") if empty else (value_match.end(), f'{text[at]}"{MASK}"{value_match[0][-1]}')
    start, stop, end = _value(text, named, at)
    spaced = start == at and not named["shut"] and (first is not None or is_spaced(name))
    between = _BLANKS if spaced or (named["dash"] and not named["item"]) else _COMMA
    word = text[start:stop]
    sentence = spaced and word[-1:] not in ",;" and _BLANKS.match(text, end)  # "no country" is no "no"
    if is_harmless(name, word.rstrip(_CLOSING)) and (word[:1].isdigit() or not sentence):
        return at, ""
    shown = text[at:start] + MASK + text[stop:end]
    while more := between.match(text, end):
        end = _value(text, named, more.end())[2]
    return end, shown


def _value(text: str, named: re.Match[str], at: int) -> tuple[int, int, int]:
    """The start and end of the value at ``at`` without its quotes, and its end with them."""
    if named["outer"] and not (named["shut"] or named["item"]):
        end = _end(_up_to(named["outer"], rf"|[ \t]{OPTION}"), text, at)
        return at, end, end
    if quote := _QUOTE.match(text, at):
        stop = _end(_up_to(quote[0]), text, quote.end())
        end = stop + len(quote[0]) if text.startswith(quote[0], stop) else stop
        glued = _end(_GLUED, text, end)
        return (quote.end(), stop, end) if glued == end else (at, glued, glued)
    if named["shut"]:
        bare = _BARE_IN_JSON
    elif text[max(0, named.start("name") - 1)] in "?&":
        bare = _BARE_IN_ADDRESS
    else:
        bare = _BARE if named["first"] is None else _BARE_FIRST
    end = _end(bare, text, at)
    if bare is _BARE and not named["dash"]:
        end = at + len(text[at:end].rstrip(_CLOSING))
    return at, end, end


def _up_to(quote: str, or_else: str = "") -> re.Pattern[str]:
    """All up to this quote, or to the end of the line where it is missing."""
    flags = re.DOTALL if quote in {3 * "'", 3 * '"'} else re.NOFLAG
    return re.compile(rf"(?>(?:(?!{re.escape(quote)}{or_else})\\?.)*)", flags)


def _end(pattern: re.Pattern[str], text: str, at: int) -> int:
    match = pattern.match(text, at)
    return match.end() if match else at
