"""As whom systemd is asked to run a command outside the sandbox."""

import os
import pwd
import sys

import pytest

from kvtierd.host import outside
from kvtierd.host.view import HostView
from tests.support.recorded_runner import RecordedRunner


@pytest.mark.parametrize(
    ("user", "expected"), [("engine", ["--property=User=1234", "--property=Group=5678"]), (None, [])]
)
async def test_a_command_runs_as_the_units_user(tmp_path, monkeypatch, user, expected):
    users = {"engine": pwd.struct_passwd(("engine", "x", 1234, 5678, "", "/", "/bin/false"))}
    monkeypatch.setattr(pwd, "getpwnam", users.__getitem__)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(outside, "is_sandboxed", lambda _view: True)
    runner = RecordedRunner()

    await outside.run_outside(HostView(tmp_path, runner), [sys.executable], timeout_seconds=5, user=user)

    (argv,) = runner.asked
    assert argv[0] == "systemd-run"
    options = argv[: argv.index("--")]
    assert [
        word for word in options if word.startswith(("--property=User=", "--property=Group="))
    ] == expected
