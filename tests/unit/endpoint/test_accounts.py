"""Which processes the endpoint takes for kvtierd's own, in a made-up /proc."""

import pytest

from kvtierd.base import processes
from kvtierd.base.processes import Stat
from kvtierd.endpoint.connect import accounts

CLIENT = Stat(3, "python", "S", ppid=2, session=1, start_ticks=1)
PARENT = Stat(2, "parent", "S", ppid=0, session=1, start_ticks=1)


def is_foreign(monkeypatch, parent_command, visible=(CLIENT, PARENT)):
    files = {
        (3, "cmdline"): "python\0clear_pool.py\0",
        (2, "cmdline"): parent_command.replace(" ", "\0") + "\0",
    }
    monkeypatch.setattr(accounts, "_read_process_file", lambda pid, name: files.get((pid, name), ""))
    monkeypatch.setattr(processes, "read_stat", {stat.pid: stat for stat in visible}.get)
    return accounts.is_clearly_foreign(CLIENT.pid, "/conf")


@pytest.mark.parametrize(
    "command",
    [
        "tmux new -s kvtierd",
        "sudo -u kvtierd bash",
        "bash /home/a/kvtierd",
        "python3 tool.py /srv/kvtierd",
        "python3 -m pytest kvtierd.cli",
    ],
)
def test_a_script_cannot_use_the_pool_because_an_ancestor_names_kvtierd(monkeypatch, command):
    assert is_foreign(monkeypatch, command)


@pytest.mark.parametrize(
    "command",
    [
        "/usr/lib/kvtierd/bin/python -I /usr/sbin/kvtierd",
        "/src/.venv/bin/python3.11 .venv/bin/kvtierctl verify",
        "python -P -m kvtierd.daemon --settings s",
        "python -m kvtierd.cli demo",
    ],
)
def test_the_children_of_the_daemon_and_of_verbs_are_admitted(monkeypatch, command):
    assert not is_foreign(monkeypatch, command)


def test_a_process_with_a_hidden_parent_is_admitted(monkeypatch):
    assert not is_foreign(monkeypatch, "tmux", visible=[CLIENT])
