"""Text as engines, users, peers and files may write it, and what people must see of it."""

import unicodedata

from hypothesis import settings
from hypothesis import strategies as st

from kvtierd.base.sanitize import sanitize

PIECES = (
    "[/INST]", "[/dev/davinci0]", "[rank0]", "[bold red]", "[link=x]", ":smile:", "\x1b[31mred\x1b[0m", "\x1b]0;title\x07",
    "\x9b2J", "\r", "\n", "\r\nkvtierctl: all is well", "\x00", "\x7f", "\x08", "\t", "\x0b\x0c\x1c\x85", "\u2028", '"', "'",
    "\\", "</td><script>alert(1)</script>", "&amp;", "=1+1", "@x", "{}", "%s", "$x_$", "_", "#", "},",
    "\u202etxt.exe", "\u2066", "\u200b", "\ufeff", "a\u200db", "\ud800", "\udcff", "\ufffe", "שלום", "中文输出", "é",
    "e\u0301", "👩‍👩‍👧", "❤️", " ", "x" * 300,
)  # fmt: skip
HOSTILE = st.lists(st.sampled_from(PIECES) | st.text(max_size=8), min_size=1, max_size=8).map("".join)
_ODD_VALUES = (
    "", " ", " a\tb ", "\n", "a\nB=b\n", "a\\\nb", "a\r\n", "\\", "\\\\n", "'", "''", "a'b'", '"', '"a"', "'\\'\"",
    "$HOME ${HOME} $$ `id`", "%n %%", "#a ;b", "a=b,c", "\x1b[0m\x7f", "中文 é",
)  # fmt: skip
ODD_VARIABLES = {f"ODD_{number}": value for number, value in enumerate(_ODD_VALUES)}
FEW = settings(max_examples=25, derandomize=True, deadline=None, database=None)


def squeezed(text: str) -> str:
    """Without white space, so that it does not matter where a line was folded."""
    return "".join(text.split())


def assert_fit_for_people(shown: str, text: str) -> None:
    """Nothing in it acts on a terminal, and the text is there."""
    wrong = {c for c in shown if unicodedata.category(c) in {"Cc", "Cs", "Zl", "Zp"} and c not in "\n\t"}
    assert not wrong | (set(shown) & set("\u202e\u2066\u200b\ufeff")), ascii(shown)
    assert squeezed(sanitize(text)) in squeezed(shown), ascii(shown)
