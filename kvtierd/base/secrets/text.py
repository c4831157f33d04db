"""Masks the values that follow the name of a secret in free text. Pure.

A value is a string, a list, an indented YAML block or a bare word. Further comma-separated values are masked up to
the next name. After an option (``--api-key KEY [KEY ...]``) or a name at the start of a line, space-separated values
are masked too, up to the next option.
"""

import re
from typing import Final, NamedTuple

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.rules import has_multiword_value, is_no_secret, is_secret_name

# Repetitions are possessive or bounded: a line of 64 KiB must not take a minute.
OPTION: Final = r"""(?:--[A-Za-z]|-[A-Za-z][a-z-]*+\d{0,3}+(?![^\s=.:"'\\]))"""
"""How an option begins: ``--port``, ``-tp``, ``-O3``. A secret may begin with a dash too: ``-xK9q`` is no option."""
# A string on one line, with its quotes and escapes: "a\"b" or 'ab'.
_STRING: Final = r"""(?:"(?:[^"\\\n]|\\.)*+"|'(?:[^'\\\n]|\\.)*+')"""
# Any name, and what separates it from its value. The groups tell where the value ends:
#   first  the name begins its line; may be empty     export NAME=value
#   outer  a quote that opens before the name         "NAME=value"
#   shut   a quote that closes after the name         "NAME": value
#   dash   the name is an option                      --name value
#   item   the value is the next item of a list       "--name", "value"
# Quotes may have backslashes before them, as in JSON inside a JSON string.
_NAMED: Final = re.compile(  # NAME=, NAME: , "NAME": , --name= , --name , "--name",
    rf"""(?P<first>^[ \t]*+(?:(?:-|\#+|export)[ \t]++)?)?  # what may stand before it at the beginning of its line
    (?P<outer>(?<!\\)\\{{0,3}}+["'])?  # opened just before it: "NAME=VALUE"
    (?<![\w.-])(?<!/etc/)(?P<dash>--?)?(?P<name>[A-Za-z_][\w.-]*+)
    (?(dash)(?:=|(?:(?P<item>\\*+["']\s*+,\s*+(?=\\*+["']))|(?:[ \t]|\\\r?\n)++)(?!\\*+["']?{OPTION}))
    |(?P<shut>\\*+["'])?[ \t]*+(?:=[=>]?|:(?!//|:))[ \t]*+)""",
    re.MULTILINE | re.VERBOSE,
)

# The YAML lines below "name:" or "name: |" that are indented further or begin with "- ". Both %d are the
# indentation of the name. The group "before" is the line break and indentation that stay in front of the mask.
_BLOCK: Final = (
    r"""(?:[|>][-+\d]*)?[ \t\r]*(?P<before>\n[ \t]{%d}(?:-?[ \t])[ \t]*).*(?:\n[ \t]{%d}(?:-?[ \t]).*)*+"""
)
# A list without nested ones: ["a", "b"], (a, b) or {a}.
_LIST: Final = re.compile(
    rf"""[\[({{](?:\s|\#.*)*+  # over several lines, with comments, as TOML has it
    (?:(?:{_STRING}|\\.|[^\s,\[\](){{}}"'\\])++[ \t]*+(?:,(?:\s|\#.*)*+)?+)*+
    \s*+[\])}}](?=,?(?:[\s;)\]}}"']|\Z))""",
    re.VERBOSE,
)
# An opening quote: single, double or triple, perhaps escaped.
_QUOTE: Final = re.compile(r"""\\*+(?:"{3}|'{3}|["'])""")
# What follows a closing quote without a space, which a shell takes as part of the same word.
_GLUED: Final = re.compile(rf"""(?:{_STRING}|\\'|[^\s,;:)\]}}"'&|<>\\])*+""")  # 'it'"'"'s'
# Values without quotes; each example yields abc. This one ends at a space or a closing quote: "use token=abc", ...
_BARE: Final = re.compile(r"""(?:(?!\\{0,3}["'](?:[\s,;)\]}]|\Z))\S)*+""")
# TOKEN=abc at the start of a line, where only a space ends it
_BARE_FIRST: Final = re.compile(r"\S*+")
# {"token": abc}
_BARE_IN_JSON: Final = re.compile(r"[^\s,)\]}]*+")
# /path?token=abc&page=2
_BARE_IN_ADDRESS: Final = re.compile(r"""[^\s&#"'<>]*+""")
_CLOSING: Final = ",;)]}"

# A comma before a further value, as in a,b or "a", "b"; not before an option or a name, as in a, user=b.
_COMMA: Final = re.compile(
    rf"""\s*+,\s*+(?=\\*+["'])(?!\\*+["'](?:{OPTION}|[\w. -]*+\\*+["']\s*+[:=]))
    |,[ \t]*+(?=[^\s"'\\])(?!{OPTION}|[A-Za-z_][\w.-]*+(?:[ \t]*+:|[ \t]++=|=(?![=,;\s]|\Z)))""",
    re.VERBOSE,
)
# Separators before a further value, as in --api-key a b; not before an option or a shell's &&, | or >.
_BLANKS: Final = re.compile(rf"(?:[ \t,;]|\\\r?\n)++(?=\S)(?!{OPTION}|(?:&&|\|\|?|\d?>>?|<|\\)(?:\s|\Z))")


class _Span(NamedTuple):
    """Where a value is: ``text[start:stop]`` is without its quotes, and ``end`` is behind them."""

    start: int
    stop: int
    end: int


def mask_named_values(text: str) -> str:
    """Returns ``text`` with one ``***`` in place of the values after each name of a secret.

    Harmless values, such as ``true`` or a version, stay.
    """
    parts = []
    copied_to = 0
    at = 0
    while name_match := _NAMED.search(text, at):
        at = name_match.end()
        if is_secret_name((name_match["dash"] or "") + name_match["name"]):
            end, shown = _mask_values(text, name_match)
            parts += [text[copied_to:at], shown]
            copied_to = at = end
    return "".join([*parts, text[copied_to:]])


def _mask_values(text: str, named: re.Match[str]) -> tuple[int, str]:
    """Returns where the last value after this name ends, and the masked text that replaces the values.

    For a harmless value, returns the value's start and "".
    """
    at = named.end()
    name = named["name"]
    line_prefix = named["first"]
    if line_prefix is not None:
        block = re.compile(_BLOCK % (len(line_prefix), len(line_prefix))).match(text, at)
        if block:
            return block.end(), block["before"] + MASK
    if list_match := _match_list(text, named, at):
        whole_list = list_match[0]
        if not whole_list.strip("""[](){}"'*, \t\n"""):  # empty, or masked already
            return at, ""
        return list_match.end(), f'{whole_list[0]}"{MASK}"{whole_list[-1]}'
    start, stop, end = _find_value_span(text, named, at)
    is_unquoted = start == at and not named["shut"]
    has_several_words = is_unquoted and (line_prefix is not None or has_multiword_value(name))
    is_shell_option = named["dash"] and not named["item"]
    separator = _BLANKS if has_several_words or is_shell_option else _COMMA
    word = text[start:stop]
    # "password: no" is harmless, but "password: no country for me" is a passphrase.
    words_follow = has_several_words and word[-1:] not in ",;" and _BLANKS.match(text, end)
    begins_phrase = words_follow and not word[:1].isdigit()
    if is_no_secret(name, word.rstrip(_CLOSING)) and not begins_phrase:
        return at, ""
    shown = text[at:start] + MASK + text[stop:end]
    while more := separator.match(text, end):
        end = _find_value_span(text, named, more.end()).end
    return end, shown


def _match_list(text: str, named: re.Match[str], at: int) -> re.Match[str] | None:
    """Returns the match of a bracketed list at ``at`` if the list is the whole value; else ``None``."""
    list_match = _LIST.match(text, at)
    is_inside_quotes = named["outer"] and not named["shut"]
    if list_match and is_inside_quotes and _find_value_span(text, named, at).end > list_match.end():
        return None  # in "NAME=[a] b" the value goes on to the closing quote
    return list_match


def _find_value_span(text: str, named: re.Match[str], at: int) -> _Span:
    """Returns the start and end of the value at ``at`` without its quotes, and the end with them."""
    if named["outer"] and not (named["shut"] or named["item"]):
        end = _match_end(_pattern_up_to_quote(named["outer"], rf"|[ \t]{OPTION}"), text, at)
        return _Span(at, end, end)
    if quote := _QUOTE.match(text, at):
        stop = _match_end(_pattern_up_to_quote(quote[0]), text, quote.end())
        end = stop + len(quote[0]) if text.startswith(quote[0], stop) else stop
        glued = _match_end(_GLUED, text, end)
        return _Span(quote.end(), stop, end) if glued == end else _Span(at, glued, glued)
    if named["shut"]:
        bare = _BARE_IN_JSON
    elif text[max(0, named.start("name") - 1)] in "?&":
        bare = _BARE_IN_ADDRESS
    else:
        bare = _BARE if named["first"] is None else _BARE_FIRST
    end = _match_end(bare, text, at)
    if bare is _BARE and not named["dash"]:
        end = at + len(text[at:end].rstrip(_CLOSING))
    return _Span(at, end, end)


def _pattern_up_to_quote(quote: str, or_else: str = "") -> re.Pattern[str]:
    """Returns a pattern that matches up to this quote or ``or_else``, or to the line's end if both are missing."""
    flags = re.DOTALL if quote in {3 * "'", 3 * '"'} else re.NOFLAG
    return re.compile(rf"(?:(?!{re.escape(quote)}{or_else})\\?.)*+", flags)


def _match_end(pattern: re.Pattern[str], text: str, at: int) -> int:
    """Returns where the pattern's match at ``at`` ends; ``at`` if there is no match."""
    match = pattern.match(text, at)
    return match.end() if match else at
