"""Text of others is shown whole, and does nothing."""

import io
import json
import sys

import pytest
import structlog
from hypothesis import given

from kvtierd.base.sanitize import sanitize, sanitize_lines
from kvtierd.daemon.notify import configure_logging
from tests.support.hostile_text import FEW, HOSTILE, assert_fit_for_people


@pytest.mark.parametrize(
    "text",
    [
        "",
        "a\tb",
        "[rank0] 50% \\x1b",
        "中文，输出　",
        "é e\u0301 ñ",
        "👩‍👩‍👧 ❤️ 🇨🇳",
        "می‌خواهم שלום",
        "10 000 €",
    ],
)
def test_ordinary_text_stays(text):
    assert sanitize(text) == text


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("\x1b[1;31mred\x1b[0m \x1b[2J", r"red \x1b[2J"),
        ("one\r\ntwo\x00\x7f", r"one\r\ntwo\x00\x7f"),
        ("\x9b2J\x85\u2028", r"\x9b2J\x85\u2028"),
        ("gpj\u202eexe\u2066", r"gpj\u202eexe\u2066"),
        ("pass\u200bword pass\u200dword\ufeff", r"pass\u200bword pass\u200dword\ufeff"),
        ("file-\udcff", r"file-\udcff"),
        ("\U000e0041", r"\U000e0041"),
    ],
)
def test_what_acts_hides_or_reorders_is_written_out(text, shown):
    assert sanitize(text) == shown


def test_several_lines_stay_several_lines():
    assert sanitize_lines("one\n\x1btwo\n") == "one\n\\x1btwo\n"


@pytest.mark.slow
@FEW
@given(HOSTILE)
def test_any_text_is_fit_for_people_and_shown_the_same_way_twice(text):
    shown = sanitize(text)
    assert "\n" not in shown
    assert_fit_for_people(shown, text)
    assert sanitize(shown) == shown


@pytest.fixture
def logged(monkeypatch):
    """What a call of the logger writes, in one of the daemon's two formats."""
    before = structlog.get_config()
    monkeypatch.setattr("logging.root.handlers", [])

    def write(form, text):
        monkeypatch.setattr(
            sys, "stderr", io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True)
        )
        configure_logging("info", form)
        try:
            raise ValueError(text)
        except ValueError:
            structlog.get_logger().exception(text, why=text)
        return sys.stderr.buffer.getvalue().decode()

    yield write
    structlog.configure(**before)


@pytest.mark.slow
def test_the_daemon_s_log_on_a_terminal_and_in_the_journal(logged):
    @FEW
    @given(HOSTILE)
    def check(text):
        assert_fit_for_people(logged("console", text), text)
        (line,) = logged("json", text).splitlines()
        assert line.isascii()
        assert json.loads(line)["why"] == text

    check()
