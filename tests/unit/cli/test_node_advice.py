"""The advice of another node works when it is followed on this one."""

import pytest

from kvtierd.cli.engines import format_ranges
from kvtierd.cli.node_advice import address_commands


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("until kvtierctl start e)", "until kvtierctl start --node b e)"),
        ("kvtierctl why e; kvtierctl apply", "kvtierctl why --node b e; (on b) kvtierctl apply"),
        ("kvtierctl why e shows what it waits on now", "kvtierctl why --node b e shows what it waits on now"),
        ("see journalctl -u kvtierd", "see (on b) journalctl -u kvtierd"),
        ("run kvtierctl status and kvtierctl logs gateway on c", None),
        ("or else kvtierctl start gateway there", None),
        ("stopping: kvtierctl restart", None),
        ("on c: kvtierctl restart e", None),
        ("see kvtierctl events --cluster; kvtierctl switchover c", None),
        ("kvtierctl: warning: none", None),
    ],
)
def test_commands_say_where_they_run(text, shown):
    once = address_commands(text, "b")
    assert once == (shown or text)
    assert address_commands(once, "b") == once


def test_cards_are_shown_as_ranges():
    assert format_ranges([6, 0, 1, 2, 3, 8, 9]) == "0-3,6,8-9"
