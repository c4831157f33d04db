"""kvtierctl against a gRPC server with set answers: apply's question, an older daemon, mistakes in the settings."""

import io
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from kvpack import completion

from kvtierd.base.releases import PREVIOUS_RELEASE
from kvtierd.cli import main
from kvtierd.cli.events import parse_since
from kvtierd.cli.units import unit_reason
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.v1 import control_pb2_grpc
from kvtierd.control.wire import pack_error
from kvtierd.errors import UnitError
from kvtierd.settings.runtime_dir import find_runtime_dir, record_validated, validated_runtime_dir

REASON = " ".join(f"word{n}" for n in range(60))
UNITS = [
    pb.Unit(id="kvtier-meta-main", kind="meta", name="main", state="ready"),
    pb.Unit(id="kvtier-engine-qwen", kind="engine", name="qwen", state="backoff", reason=REASON),
]
META, QWEN = (unit.id for unit in UNITS)
TIER = pb.Tier(
    name="L1", where="HBM of qwen3-32b", state="degraded", capacity_tokens=1234567, hit_rate=0.5, hit_rate_5m=0.25,
    hit_tokens=10**10, query_tokens=2 * 10**10, age_seconds=1,
)  # fmt: skip


class Daemon(control_pb2_grpc.ControlServicer):
    blocks, version, applied, state_at_end, removed = "lost", PREVIOUS_RELEASE, 0, "ready", ""

    def __init__(self):
        self.controlled, self.peers, self.state_after_start = [], [], "ready"

    def Version(self, request, context):
        return pb.VersionReply(version=self.version)

    def StopAll(self, request, context):
        return pb.StopAllReply(units=[pb.Unit(id=unit.id, state="stopped") for unit in UNITS])

    def PreviewApply(self, request, context):
        return pb.ReloadReply(stale_units=["kvtier-pool-0"], cached_blocks=self.blocks, dry_run=True)

    def Reload(self, request, context):
        self.applied += 1
        return pb.ReloadReply(stale_units=["kvtier-pool-0"])

    def Status(self, request, context):
        units = [pb.Unit(id=u.id, state=self.state_at_end) if u.id in self.controlled else u for u in UNITS]
        return pb.StatusReply(node="here", units=units, tiers=[TIER])

    def ControlUnit(self, request, context):
        if request.unit == self.removed:
            context.set_trailing_metadata(pack_error(UnitError("there is no such unit", code="unit.unknown")))
            context.abort(grpc.StatusCode.NOT_FOUND, "")
        if request.unit == "fatal":
            ended = threading.Event()
            context.add_callback(ended.set)
            self.server.stop(0)
            ended.wait(30)
        self.controlled.append(request.unit)
        state = "stopped" if request.action == request.ACTION_STOP else self.state_after_start
        return pb.ControlUnitReply(unit=pb.Unit(id=request.unit, state=state))

    def Events(self, request, context):
        past = [pb.Event(id=n, at=n, unit=QWEN if n < 3 else META) for n in range(100)]
        yield from past[-request.last :]
        if request.follow:
            yield from (pb.Event(id=100, at=100, unit=META), pb.Event(id=101, at=101, unit=QWEN))

    def Peers(self, request, context):
        return pb.PeersReply(mode="lease" if self.peers else "standalone", peers=self.peers)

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
        made.server = server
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
    monkeypatch.setattr("kvtierd.cli.apply.is_interactive", lambda: terminal)
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    daemon.blocks = blocks
    ended, out, _ = daemon.run("apply", *flags)
    assert (ended, daemon.applied) == (code, applied)
    if "--json" in flags:
        assert json.loads(out)["stale_units"] == ["kvtier-pool-0"]
    else:
        assert "restarts          pool-0" in out


def test_too_old_a_daemon_is_refused_but_for_the_verbs_that_the_step_needs(daemon):
    daemon.version = "0.6.0"
    for verb in ("apply", "events"):
        code, out, _ = daemon.run(verb, "--json")
        assert (code, json.loads(out)["error"]["code"], daemon.applied) == (1, "upgrade.too-old", 0)
    assert json.loads(daemon.run("version", "--json")[1])["daemon"] == "0.6.0"
    assert daemon.run("stop", "--all")[0] == 0


def test_a_call_that_the_daemon_lacks_has_a_code(daemon):
    code, out, _ = daemon.run("purge", "--yes", "--json")
    assert (code, json.loads(out)["error"]["code"]) == (1, "control.unsupported")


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
    record_validated(daemon.file, daemon.file.parent)
    daemon.file.write_text("\n" + daemon.file.read_text().replace(*typo))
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
    assert ("next try" in final, "kvtierctl start kvtier-pool-0" in final) == (False, True)


def test_validation_is_skipped_only_for_the_files_that_the_daemon_found_valid(daemon):
    file, runtime = daemon.file, daemon.file.parent
    assert validated_runtime_dir(file, {}) is None
    record_validated(file, runtime)
    assert validated_runtime_dir(file, {}) == runtime
    assert validated_runtime_dir(file, {"KVTIERD_PATHS__RUNTIME": "/other"}) is None
    (runtime / "conf.d").mkdir()
    (runtime / "conf.d/a.toml").write_text("typo = 1")
    record_validated(file, runtime)
    assert validated_runtime_dir(file, {}) is None


HEAVY = {
    "grpc", "google.protobuf", "rich", "rich.table", "numpy", "aiohttp", "cryptography", "psutil", "pydantic_settings",
    "kvtierd.settings.model", "kvtierd.plan", "kvtierd.plugins", "kvtierd.workload", "kvtierd.node.state",
    "kvtierd.tools", "kvtierd.cli.workload.bench", "kvtierd.cli.examples",
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "allowed"),
    [
        ("--help", set()),
        ("--version", set()),
        ("version", {"grpc", "google.protobuf"}),
        ("status", {"grpc", "google.protobuf", "rich"}),
        ("conf check s.toml", {"kvtierd.settings.model", "kvtierd.plan", "kvtierd.plugins"}),
    ],
)
def test_quick_verbs_import_only_what_they_need(daemon, words, allowed):
    record_validated(daemon.file, daemon.file.parent)
    code = "import sys, kvtierd.cli\ntry: kvtierd.cli.main()\nfinally: print(*sys.modules, file=sys.stderr)"
    done = subprocess.run(
        [sys.executable, "-c", code, "-s", daemon.file, *words.split()],
        cwd=daemon.file.parent, env={}, capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert HEAVY & set(done.stderr.split()) == allowed


@pytest.mark.parametrize("verb", ["start", "stop", "restart"])
def test_several_units_are_all_resolved_before_any_is_touched(daemon, verb):
    daemon.state_at_end = "stopped" if verb == "stop" else "ready"
    assert (daemon.run(verb, "qwen", "mtea")[0], daemon.controlled) == (2, [])
    code, out, _ = daemon.run(verb, "qwen", "meta", QWEN, "--json")
    assert (code, [unit["id"] for unit in json.loads(out)]) == (0, [QWEN, META])


def test_a_failed_restart_spares_the_remaining_units(daemon):
    daemon.state_after_start = "failed"
    code, _, err = daemon.run("restart", "qwen", "meta")
    assert (code, daemon.controlled, "not restarted: meta-main" in err) == (1, [QWEN], True)


@pytest.mark.parametrize(
    ("flags", "code", "ids"),
    [
        ("--unit qwen", 0, [0, 1, 2]),
        ("-u qwen -n 1 --follow", 0, [2, 101]),
        ("--since 1970-01-01T00:00:10Z", 0, list(range(10, 100))),
        ("--since 1970-01-01T00:00:10Z -n 1", 0, [99]),
        ("--since 10m", 0, []),
        ("--since soon", 2, [None]),
        ("--unit qwne", 2, [None]),
    ],
)
def test_events_are_filtered_before_they_are_counted(daemon, flags, code, ids):
    ended, out, _ = daemon.run("events", "--json", *flags.split())
    assert (ended, [json.loads(line).get("id") for line in out.splitlines()]) == (code, ids)


@pytest.mark.parametrize("text", ["2h30m", "9:30", "09:30:00", "2026-01-31 09:30"])
def test_since_is_local_time(text):
    noon = time.mktime((2026, 1, 31, 12, 0, 0, 0, 0, -1))
    assert parse_since(text, noon) == noon - 9000


def test_status_fits_80_columns_and_is_not_wrapped_in_a_pipe(daemon, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    piped = daemon.run("status")[1]
    assert any(line.startswith("engine-qwen") and line.endswith(REASON) for line in piped.splitlines())
    monkeypatch.setenv("COLUMNS", "80")
    narrow = daemon.run("status", "--all")[1]
    assert max(map(len, narrow.splitlines())) <= 80
    assert REASON in " ".join(narrow.split())
    assert all(
        cell in narrow for cell in (TIER.where, "1234567 tokens", "10000000000 / 20000000000", "25.0%")
    )


def test_tables_are_neither_wrapped_nor_padded_in_a_pipe(daemon, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    issues = json.loads(daemon.run("doctor", "--known-issues", "--json")[1])["issues"]
    out = daemon.run("doctor", "--known-issues")[1]
    assert all(issue["advice"] in out for issue in issues)
    assert " \n" not in out


def test_peers_without_a_cluster_has_no_table(daemon):
    code, out, _ = daemon.run("peers")
    assert (code, len(out.splitlines())) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "offers"),
    [
        ("-s s.toml stop qwen m", ["meta"]),
        ("--settings = s.toml drain ''", ["qwen"]),
        ("events --socket kvtierd.sock --unit ''", ["meta", "qwen"]),
        ("-s s.toml switchover ''", ["b"]),
        ("--socket absent.sock logs ''", []),
    ],
)
def test_bash_completes_names(daemon, line, offers):
    daemon.peers = [pb.Peer(name="b")]
    press_tab = (
        f'COMP_WORDS=(kvtierctl {line}); COMP_CWORD={len(line.split())}; _kvtierctl; echo "${{COMPREPLY[@]}}"'
    )
    done = subprocess.run(
        ["bash", "-c", completion.render_bash_script() + press_tab], cwd=daemon.file.parent, capture_output=True, text=True,
        env={"PATH": f"{Path(sys.executable).parent}:{os.defpath}"},
    )  # fmt: skip
    assert (done.stdout.split(), done.stderr) == (offers, "")


def test_start_all_fails_if_a_unit_is_not_up_at_its_end(daemon):
    assert daemon.run("start", "--all")[0] == 0
    daemon.state_at_end = "stopped"
    assert daemon.run("start", "--all")[:2] == (1, "meta-main is stopped\nengine-qwen is stopped\n")


def test_start_all_leaves_out_a_unit_that_a_reload_has_removed(daemon):
    daemon.removed = QWEN
    assert daemon.run("start", "--all")[:2] == (0, "meta-main is ready\n")


def test_an_unknown_unit_is_a_mistake_of_usage_whoever_finds_it(daemon):
    daemon.removed = "nobody"
    assert daemon.run("restart", "nobody")[0] == daemon.run("events", "-u", "nobody")[0] == 2
    assert "'qwen' is named too" in daemon.run("start", "qwen", "--all")[2]


def test_a_daemon_that_ends_in_a_call_is_reported_as_that(daemon):
    code, _, err = daemon.run("restart", "fatal")
    assert (code, "ended before it had answered" in err, "root" in err) == (3, True, False)


def test_a_socket_that_nobody_listens_on_blames_no_permissions(daemon):
    with socket.socket(socket.AF_UNIX) as left_behind:
        left_behind.bind(path := str(daemon.file.with_name("old.sock")))
    code, _, err = daemon.run("status", "--socket", path)
    assert (code, "no kvtierd answers" in err, "root" in err) == (3, True, False)
