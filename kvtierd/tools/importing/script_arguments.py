"""Reads the values of ``import --args``, and tells when a refusal should advise that option. Pure."""

import re
import shlex
from collections.abc import Iterable
from typing import Final

from kvtierd.command_lines.unknown_parts import IS_ARGUMENT, NOT_READ
from kvtierd.errors import KvtierError

ARGUMENTS_HINT: Final = (
    "name the script first and give its arguments, as in kvtierctl import SCRIPT --args '0,1 8000',"
    " or --args '' if it gets none"
)
_ARGUMENT_REFERENCE: Final = re.compile(r"\$\{?[1-9@*]|\$#")


def split_arguments(text: str) -> list[str]:
    """Splits one value as a shell does, without expanding anything. Raises ``KvtierError`` (``import.arguments``)."""
    # The script's reader keeps the first control characters for its marks.
    if re.search(r"[\0-\4\ud800-\udfff]", text):
        raise arguments_error("it has a control character, or is not UTF-8")
    try:
        return shlex.split(text)
    except ValueError:
        raise arguments_error("a quote in it is not closed, or it ends with a backslash") from None


def arguments_error(why: str) -> KvtierError:
    return KvtierError("--args cannot be used", why=why, hint=ARGUMENTS_HINT, code="import.arguments")


def may_need_arguments(reasons: Iterable[str], scripts: Iterable[str]) -> bool:
    """Returns whether the reasons for a refusal may come from the unknown arguments of these scripts."""
    text = "\n".join(reasons)
    if IS_ARGUMENT in text:
        return True
    # The result of a condition or of arithmetic does not tell which of its values was unknown.
    is_derived = "condition" in text or NOT_READ in text
    return is_derived and any(map(_ARGUMENT_REFERENCE.search, scripts))
