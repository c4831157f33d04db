"""kvtierctl against a gRPC server with set answers: apply's question, an older daemon, mistakes in the settings."""

import io
import json
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from kvtierd.cli import main
from kvtierd.cli.units import unit_reason
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.v1 import control_pb2_grpc
from kvtierd.settings.runtime_dir import find_runtime_dir


class Daemon(control_pb2_grpc.ControlServicer):
    blocks, older, applied = "lost", False, 0

    def PreviewApply(self, request, context):
        if self.older:
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        return pb.ReloadReply(stale_units=["kvtier-pool-0"], cached_blocks=self.blocks, dry_run=True)

    def Reload(self, request, context):
        self.applied += 1
        return pb.ReloadReply(stale_units=["kvtier-pool-0"])

    def Status(self, request, context):
        return pb.StatusReply(node="here")

    def Pause(self, request, context):
        return pb.PeersReply(mode="standalone", paused=request.on)


@pytest.fixture
def daemon(capsys, monkeypatch):
    def run(*arguments):
        with pytest.raises(SystemExit) as ended:
            main(["--settings", str(made.file), *arguments])
        return ended.value.code, *capsys.readouterr()

    monkeypatch.delenv("KVTIERD_SOCKET", raising=False)
    with tempfile.TemporaryDirectory() as directory:  # short enough for a socket
        made, server = Daemon(), grpc.server(ThreadPoolExecutor(1))
        made.run, made.file = run, Path(directory, "s.toml")
        made.file.write_text(f'[paths]\nruntime = "{directory}"\n[pool]\ndram = "1GiB"\n')
        control_pb2_grpc.add_ControlServicer_to_server(made, server)
        server.add_insecure_port(f"unix:{directory}/kvtierd.sock")
        server.start()
        yield made
        server.stop(None).wait()


@pytest.mark.parametrize(
    ("terminal", "blocks", "flags", "answer", "code", "applied"),
    [
        (True, "lost", (), "y\n", 0, 1),
        (True, "lost", (), "\n", 1, 0),
        (True, "lost", (), "", 130, 0),
        (True, "lost", ("--yes",), "", 0, 1),
        (True, "lost", ("--json",), "", 0, 1),
        (True, "lost", ("--dry-run", "--yes"), "", 0, 0),
        (True, "lost", ("--dry-run", "--json"), "", 0, 0),
        (True, "kept", (), "", 0, 1),
        (False, "lost", (), "", 0, 1),
    ],
)
def test_when_apply_asks(daemon, monkeypatch, terminal, blocks, flags, answer, code, applied):
    monkeypatch.setattr("kvtierd.cli.apply._on_terminal", lambda: terminal)
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    daemon.blocks = blocks
    ended, out, _ = daemon.run("apply", *flags)
    assert (ended, daemon.applied) == (code, applied)
    assert "kvtier-pool-0" in (json.loads(out)["stale_units"] if "--json" in flags else out)


def test_a_dry_run_never_makes_an_older_daemon_apply(daemon):
    daemon.older = True
    code, out, _ = daemon.run("apply", "--dry-run", "--json")
    assert (code, json.loads(out)["error"]["code"], daemon.applied) == (1, "control.unsupported", 0)
    assert (daemon.run("apply")[0], daemon.applied) == (0, 1)


@pytest.mark.parametrize(
    "typo",
    [
        ("dram", "drma"),
        ('"1GiB"', "1GiB"),
        ("runtime", "runtme"),
        ("[paths]", "[path"),
        ("[paths]", ""),
        ('"', ""),
    ],
)
def test_a_typo_is_one_line_and_the_daemon_is_still_asked(daemon, typo):
    daemon.file.write_text(daemon.file.read_text().replace(*typo))
    assert find_runtime_dir(daemon.file, {}) == daemon.file.parent
    code, out, err = daemon.run("status", "--json")
    assert (code, json.loads(out)["node"]) == (0, "here")
    (line,) = err.splitlines()
    assert str(daemon.file) in line
    assert (daemon.run("apply")[0], daemon.applied) == (1, 0)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("nonsense", None),
        ('[paths]\nruntime = "relative"\n[pool]', None),
        ("[pool]\n[paths]\nruntime =", None),
        ('[pool]\n[meta]\nruntime = "wheel"\n[paths]\n# runtime = "/old"', "/run/kvtierd"),
        ('paths = { runtime = "/a b", state = "/s" }\n[pool]', "/a b"),
        ("paths.runtime = '/a'\n[engine.args]\nruntime = '/b'", "/a"),
    ],
)
def test_the_runtime_directory_is_never_another_daemon_s(tmp_path, text, found):
    file = tmp_path / "s.toml"
    assert find_runtime_dir(file, {}) is None
    file.write_text(text)
    assert find_runtime_dir(file, {}) == (found and Path(found))
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/a.toml").write_text('[paths]\nruntime = "/drop-in"')
    assert find_runtime_dir(file, {}) == Path("/drop-in")
    assert find_runtime_dir(file, {"KVTIERD_PATHS__RUNTIME": "/env"}) == Path("/env")


def test_pause_and_resume_say_so(daemon):
    assert "is paused" in daemon.run("pause")[1]
    assert "is resumed" in daemon.run("resume")[1]
    assert json.loads(daemon.run("pause", "--json")[1])["paused"]


def test_a_failure_says_whether_it_is_tried_again():
    again = unit_reason(pb.Unit(state="backoff", next_try_in_seconds=3))
    final = unit_reason(pb.Unit(id="kvtier-pool-0", state="failed"))
    assert ("next try" in again, "for good" in again) == (True, False)
    assert ("next try" in final, "kvtierctl start pool-0" in final) == (False, True)
