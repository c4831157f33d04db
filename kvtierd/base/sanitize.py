"""Escapes untrusted text for display on a terminal, in a log or on a page. Pure."""

import re
from typing import Final

# Control characters except tab, line separators, bidi controls, zero-width characters (after ASCII also the
# joiners that emoji and some scripts need), surrogates and noncharacters.
_UNSAFE: Final = re.compile(
    "[\x00-\x08\n-\x1f\x7f-\x9f\xad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb\ufffe\uffff"
    "\ud800-\udfff\U000e0000-\U000e007f]|(?<![^\x00-\x7f])[\u200c\u200d]"
)


_COLOUR: Final = re.compile(r"\x1b\[[0-9;:]{0,40}m")


def sanitize(text: str) -> str:
    """Returns the text as one line without colours, with control, invisible and bidi characters escaped.

    Tabs stay as they are.
    """
    if text.isprintable():
        return text
    return _UNSAFE.sub(lambda match: match[0].encode("unicode_escape").decode(), _COLOUR.sub("", text))


def to_printable_line(text: str, max_chars: int) -> str:
    """Sanitizes the text and cuts it with an ellipsis. A tab, or any space but the usual one, becomes that one."""
    shown = sanitize(text)
    if not shown.isprintable():
        shown = "".join(char if char.isprintable() else " " for char in shown)
    return shown if len(shown) <= max_chars else shown[: max_chars - 1] + "…"


def sanitize_lines(text: str) -> str:
    """Returns the text without colours and with unsafe characters escaped, but keeps line breaks."""
    return "\n".join(map(sanitize, text.split("\n")))
