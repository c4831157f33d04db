"""Works out what ``hostname -I`` prints, and the filters with which a script picks one address from that. Pure."""

import re
from collections.abc import Sequence
from typing import Final

_LISTS_ADDRESSES: Final = (["hostname", "-I"], ["hostname", "--all-ip-addresses"])
# Each is matched against a command's words, with a tab between them.
_AWK: Final = re.compile(r"g?awk\t(-F\t? \t)? *\{ *print *\$(?P<field>[1-9]) *;? *\} *")
_CUT: Final = re.compile(r"cut(?=.*\t-d)(?=.*\t-f)(\t-d\t? |\t-f\t?(?P<field>[1-9])){2}")
_SPLIT_INTO_LINES: Final = re.compile(r"tr\t \t(\\n|\n)")
_FIRST_LINE: Final = re.compile(r"head\t(-1|-n\t?1)")
PROGRAMS: Final = frozenset({"hostname", "awk", "gawk", "cut", "tr", "head", "xargs"})


def find_printed_addresses(pipeline: Sequence[list[str]], addresses: Sequence[str]) -> str | None:
    """Returns what a pipeline prints on a host with these addresses, which may be nothing; ``None`` if that is not known.

    ``pipeline`` has the words of each command, and ``addresses`` are in the order of ``hostname -I``.
    """
    source, *filters = pipeline
    if source not in _LISTS_ADDRESSES or not addresses:
        return None
    lines = ["".join(f"{address} " for address in addresses)]
    for words in filters:
        command = "\t".join(words)
        if picks := _AWK.fullmatch(command) or _CUT.fullmatch(command):
            if len(lines) > 1 or " " not in lines[0]:  # awk and cut differ on a line without a blank
                return None
            field = int(picks["field"])
            lines = lines[0].split()[field - 1 : field] or [""]
        elif _SPLIT_INTO_LINES.fullmatch(command):
            lines = "\n".join(lines).split() or [""]
        elif _FIRST_LINE.fullmatch(command):
            lines = lines[:1]
        elif command == "xargs":
            lines = [" ".join("\n".join(lines).split())]
        else:
            return None
    return "\n".join(lines)
