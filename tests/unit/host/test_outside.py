"""How systemd is asked to run a command outside the sandbox. tests/host and tests/systemd ask the real one."""

import asyncio
import os
import pwd
import stat
import sys
from pathlib import Path

import pytest

from kvtierd.host import sandbox, service_runner
from kvtierd.host.service_runner import ServiceRunner
from kvtierd.host.view import OUTPUT_LIMIT_BYTES, CommandResult, HostView
from tests.support.recorded_runner import RecordedRunner


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.setattr(service_runner, "COMMANDS_DIRECTORY", tmp_path / "commands")
    return tmp_path / "commands"


class SystemdStandIn:
    """Its service prints ``output``, and then ends as ``result`` says, or never."""

    def __init__(self, output="", **result):
        self.output = output
        self.result = result
        self.started = asyncio.Event()
        self.running = set()

    async def run(self, argv, *, timeout_seconds):
        if argv[:2] == ["systemctl", "stop"]:
            self.running.remove(argv[-1])
            return CommandResult(tuple(argv), code=0)
        self.start(argv)
        if not self.result:
            await asyncio.Event().wait()
        return CommandResult(tuple(argv), **self.result)

    def start(self, argv):
        self.argv = argv
        self.given = dict(word.removeprefix("--property=").split("=", 1) for word in argv if "=" in word)
        environment = Path(self.given["EnvironmentFile"])
        self.environment = environment.read_text()
        self.modes = {stat.S_IMODE(path.stat().st_mode) for path in environment.parents[1].rglob("*")}
        Path(self.given["StandardOutput"].removeprefix("append:")).write_text(self.output)
        self.running.add(self.given["--unit"])
        self.started.set()


def run(systemd, **options):
    return ServiceRunner(systemd).run([sys.executable], timeout_seconds=5, **options)


async def test_secrets_and_output_go_through_private_files_and_no_descriptor(directory):
    systemd = SystemdStandIn("answer", code=3)
    result = await run(systemd, env={"TOKEN": "s3cret"})
    assert (result.code, result.stdout) == (3, "answer")
    assert not any(word in " ".join(systemd.argv) for word in ("--pipe", "--pty", "/proc/", "s3cret"))
    assert (systemd.given["StandardInput"], systemd.environment) == ("null", "TOKEN=s3cret\n")
    assert systemd.modes == {0o700, 0o600}
    assert os.listdir(directory) == []


@pytest.mark.parametrize(
    "env",
    [{"A-B": "s3cret"}, {"A\nB": "s3cret"}, {"A=s3cret": ""}, {"A": "s3cret\udcff"}, {"A": "s3cret\uffff"}],
)
async def test_a_variable_that_systemd_would_drop_and_log_is_refused_without_its_value(env):
    systemd = SystemdStandIn("answer", code=0)
    result = await run(systemd, env=env)
    assert result.error.startswith("cannot be run: systemd takes only")
    assert "s3cret" not in result.error
    assert not systemd.started.is_set()


async def test_a_service_that_prints_too_much_is_stopped():
    systemd = SystemdStandIn("y" * (OUTPUT_LIMIT_BYTES + 1))
    result = await run(systemd)
    assert (result.truncated, len(result.stdout), systemd.running) == (True, OUTPUT_LIMIT_BYTES, set())


async def test_a_service_that_takes_too_long_is_stopped():
    systemd = SystemdStandIn("half", timed_out=True)
    result = await run(systemd)
    assert (result.timed_out, result.stdout, systemd.running) == (True, "half", set())


async def test_a_cancelled_call_leaves_nothing(directory):
    systemd = SystemdStandIn()
    call = asyncio.create_task(run(systemd))
    await systemd.started.wait()
    call.cancel()
    await asyncio.wait([call])
    assert (call.cancelled(), systemd.running, os.listdir(directory)) == (True, set(), [])


async def test_only_the_files_of_a_killed_caller_are_removed(directory):
    for pid in (os.getpid(), 99_999_999):
        (directory / f"{pid}-x").mkdir(parents=True)
    await run(SystemdStandIn(code=0))
    assert os.listdir(directory) == [f"{os.getpid()}-x"]


async def test_files_that_cannot_be_opened_or_made_are_named(directory):
    assert f"systemd cannot open the files in {directory}" in (await run(SystemdStandIn(code=209))).describe()
    directory.rmdir()
    directory.touch()
    assert f"needs to write to {directory}" in (await run(SystemdStandIn(code=0))).describe()


@pytest.mark.parametrize(
    ("user", "expected"), [("engine", ["--property=User=1234", "--property=Group=5678"]), (None, [])]
)
async def test_a_command_runs_as_the_units_user(tmp_path, monkeypatch, user, expected):
    users = {"engine": pwd.struct_passwd(("engine", "x", 1234, 5678, "", "/", "/bin/false"))}
    monkeypatch.setattr(pwd, "getpwnam", users.__getitem__)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(sandbox, "is_sandboxed", lambda _view: True)
    runner = RecordedRunner()

    await sandbox.run_outside(HostView(tmp_path, runner), [sys.executable], timeout_seconds=5, user=user)

    (argv,) = runner.asked
    assert argv[0] == "systemd-run"
    options = argv[: argv.index("--")]
    assert [
        word for word in options if word.startswith(("--property=User=", "--property=Group="))
    ] == expected
