"""A bundle of a host full of planted secrets has none of them, and says what is missing."""

import asyncio
import json
import os
import sqlite3
import stat
import tarfile
from unittest import mock

import pytest

from kvtierd.base.events import EventLog
from kvtierd.checks import Check, ok
from kvtierd.control.client import ControlClient
from kvtierd.doctor.bundle import TAIL_BYTES, read_journal_rows, read_tail, write_bundle
from kvtierd.doctor.context import build_context
from kvtierd.doctor.stored_node import StoredNode
from kvtierd.errors import KvtierError
from kvtierd.node.host_setup import save_plan
from kvtierd.plugins import PluginSet, load_plugins
from kvtierd.settings import check_settings

PLANTED = "pl4nted-s3cret"
SLASHED = "/pl4nted+s3cret/Zg=="
CHECK = Check("x.y", "t", "w", "f", lambda _: ok(f"token={PLANTED}"))


def content(path):
    with tarfile.open(path) as archive:
        return {
            m.name.partition("/")[2]: archive.extractfile(m).read().decode()
            for m in archive.getmembers()
            if m.isfile()
        }


@pytest.fixture
def host(tmp_path, monkeypatch):
    # The settings have the default ports, on which anything may listen.
    monkeypatch.setattr(
        "kvtierd.doctor.bundle.http_request", mock.AsyncMock(side_effect=ConnectionRefusedError)
    )
    for name in ("state/conf", "state/engines/e", "logs/units", "root/.commands", "conf.d", "run"):
        (tmp_path / name).mkdir(parents=True)
    settings = tmp_path / "kvtierd.toml"
    settings.write_text(
        f'[node]\nseries = "emulated"\n[paths]\nstate = "{tmp_path}/state"\nlogs = "{tmp_path}/logs"\n'
        f'runtime = "{tmp_path}/run"\n[pool]\ndram = "1GiB"\n[[engine]]\nname = "e"\nplugin = "refengine"\n'
        f'env = {{ HF_TOKEN = "{PLANTED}", PATH_X = "/a" }}\nargs = {{ api-key = ["{PLANTED}", "{SLASHED}"] }}\n'
    )
    (tmp_path / "conf.d" / "10.toml").write_text(f'# password: {PLANTED}\n[node]\nname = "n"\n')
    (tmp_path / "state" / "conf" / "mmc-meta.conf").write_text("ock.mmc.log_level = info\n")
    secret_file = tmp_path / "state" / "engines" / "e" / "admin.key"
    secret_file.write_text("admin-api-key: kn0wn-to-be-a-secret-word\n")
    secret_file.chmod(0o600)
    (tmp_path / "logs" / "units" / "e.log").write_text(
        f"INFO --api-key {PLANTED} {SLASHED} --port 8000\nVAULT_PASS={SLASHED}\nserving for {SLASHED}\n"
        f"using kn0wn-to-be-a-secret-word\n"
        f"Authorization: Bearer {PLANTED}\n277,760 tokens\n"
    )
    (tmp_path / "logs" / "units" / "link.log").symlink_to("/etc/passwd")
    os.mkfifo(tmp_path / "logs" / "units" / "pipe.log")
    with sqlite3.connect(tmp_path / "state" / "actions.sqlite") as db:
        db.execute("CREATE TABLE actions (id INTEGER PRIMARY KEY, what TEXT)")
        db.execute("INSERT INTO actions (what) VALUES (?)", (f"set password={PLANTED}",))
    (tmp_path / "root" / ".commands" / "ps -eo pid,ppid,user,rss,etimes,stat,args --sort=-rss").write_text(
        f"1 0 root vllm serve --api-key={PLANTED}\n2 0 root vllm serve --api-key {SLASHED} {PLANTED} --port 8000\n"
    )
    return tmp_path


def bundle_of(host, **more):
    context = build_context(PluginSet({}, ()), root=host / "root", settings_file=host / "kvtierd.toml")
    output = host / "b.tar.gz"
    client = ControlClient(host / "run" / "kvtierd.sock")
    return asyncio.run(write_bundle(output, context, (CHECK,), client, **more))


@pytest.mark.slow
def test_no_planted_secret_is_in_it_and_what_helps_is(host):
    bundle = bundle_of(host)
    files = content(bundle.path)
    for name, text in files.items():
        assert PLANTED not in text, name
        assert SLASHED[1:8] not in text, name
        assert "kn0wn-to-be" not in text, name
    assert 'HF_TOKEN = "***"' in files["settings.toml"]
    assert 'name = "n"' in files["settings.toml"]
    assert "277,760 tokens" in files["logs/units/e.log"]
    assert files["state/conf/mmc-meta.conf"] == "ock.mmc.log_level = info\n"
    assert json.loads(files["journal.jsonl"]) == {"id": 1, "what": "set password=***"}
    assert json.loads(files["doctor.json"])[0]["found"] == "token=***"
    listed = next(text for name, text in files.items() if "ps -eo" in name)
    assert listed == "1 0 root vllm serve --api-key=***\n2 0 root vllm serve --api-key *** *** --port 8000\n"
    assert not any("link.log" in name or "pipe.log" in name or "admin.key" in name for name in files)


@pytest.mark.slow
def test_an_engines_log_tag_is_left_out(host):
    (host / "logs/units/e.log").write_text("(Worker pid=7) [kv:0123456789ab] INFO hello\n")
    assert content(bundle_of(host).path)["logs/units/e.log"] == "(Worker pid=7) INFO hello\n"


@pytest.mark.slow
def test_of_a_unit_s_home_only_the_logs_are_in_it(host):
    for name in ("e/ascend/log/debug/plog/plog-1.log", "e.memfabric/ptracer_1.dat", "e/.cache/other.conf"):
        (host / "state/homes" / name).parent.mkdir(parents=True)
        (host / "state/homes" / name).write_text(f"EZ9999 token={PLANTED}\n")
    files = content(bundle_of(host).path)
    assert {name: text for name, text in files.items() if "homes/" in name} == {
        "logs/homes/e/ascend/log/debug/plog/plog-1.log": "EZ9999 token=***\n",
        "logs/homes/e.memfabric/ptracer_1.dat": "EZ9999 token=***\n",
    }


@pytest.mark.slow
def test_a_file_name_that_is_not_utf_8_or_has_control_characters(host):
    (host / "logs/units" / os.fsdecode("日志".encode("gbk") + b"\n\x1b.log")).write_text("a line\n")
    files = content(bundle_of(host).path)
    (name,) = (name for name, text in files.items() if text == "a line\n")
    assert name.isprintable()
    assert f"  {name}\n" in files["MANIFEST.txt"]


@pytest.mark.slow
def test_no_key_of_the_gateway_is_in_it(host):
    (host / "conf.d/20.toml").write_text(
        '[gateway]\napi_key_file = "/clients"\ntls_cert_file = "/c.pem"\ntls_key_file = "/k.pem"\n'
    )
    keys = ("short!one", "MIGHAgEAMBMGByqG", "kGenerated0123456789", "of-the-engine")
    with (host / "kvtierd.toml").open("a") as settings:
        settings.write('api_key_file = "/engine"\n')
    (host / "root/engine").write_text(keys[3])
    (host / "root/clients").write_text(f"clients: {keys[0]}\n")
    (host / "root/k.pem").write_text(f"-----BEGIN PRIVATE KEY-----\n{keys[1]}\n-----END PRIVATE KEY-----\n")
    (host / "state/gateway").mkdir()
    (host / "state/gateway/admin.key").touch(0o600)
    (host / "state/gateway/admin.key").write_text(f"{keys[2]}\n")
    (host / "logs/units/gateway.log").write_text(f"saw {' and '.join(keys)}\n")
    files = content(bundle_of(host).path)
    assert files["logs/units/gateway.log"] == "saw *** and *** and *** and ***\n"
    assert [name for name, text in files.items() if any(key in text for key in keys)] == []


@pytest.mark.slow
def test_a_drop_in_that_does_not_parse_is_quoted_nowhere_and_the_logs_stay_masked(host):
    (host / "conf.d/20.toml").write_text("[meta]\nuser = “unrec0gnisable”\n")
    (problem,) = check_settings(host / "kvtierd.toml")[1]
    assert "unrec0gnisable" in str(problem)
    EventLog(host / "state").add("error", "reload", f"the settings have 1 problem:\n{problem}")
    (host / "root/.commands/journalctl --no-pager --lines=2000 --unit=kvtierd.service").write_text(
        "".join(
            f"Jan 04 13:00:00 h kvtierd[7]: {line}\n" for line in (*str(problem).splitlines(), "it goes on")
        )
    )
    files = content(bundle_of(host).path)
    for secret in ("unrec0gnisable", PLANTED, SLASHED[1:8], "kn0wn-to-be"):
        assert [name for name, text in files.items() if secret in text] == []
    assert "20.toml has 35 bytes, and is not TOML at line 2" in files["settings.toml"]
    assert "20.toml:2" in files["events.jsonl"]
    assert "it goes on" in next(text for name, text in files.items() if "--unit=kvtierd" in name)
    assert "277,760 tokens" in files["logs/units/e.log"]


@pytest.mark.slow
def test_the_output_of_units_under_systemd_comes_from_the_journal(host, monkeypatch):
    context = build_context(load_plugins(), settings_file=host / "kvtierd.toml")
    save_plan(context.settings, asyncio.run(context.plan()))
    entry = json.dumps({"__CURSOR": "s=1;i=1", "MESSAGE": f"serving for {SLASHED}"})
    program = host / "journalctl"
    program.write_text(f"#!/bin/sh\ncase $* in *=kvtier-engine-e.service*) echo '{entry}';; esac\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{host}:{os.environ['PATH']}")
    monkeypatch.setattr("kvtierd.units.stored_output.SYSTEMD_BOOTED_PATH", host)
    assert content(bundle_of(host).path)["logs/journal/kvtier-engine-e.log"] == "serving for ***\n"
    node = StoredNode.find(host / "kvtierd.toml", None)
    assert asyncio.run(node.output("kvtier-engine-e", 5)) == [f"serving for {SLASHED}"]


@pytest.mark.slow
def test_it_is_private_and_its_manifest_says_what_is_not_there(host):
    bundle = bundle_of(host)
    assert stat.S_IMODE(bundle.path.stat().st_mode) == 0o600
    manifest = content(bundle.path)["MANIFEST.txt"]
    assert "status.json  NOT THERE: " in manifest
    assert "may hold prompts" in manifest
    assert {part.name for part in bundle.parts if part.problem} >= {
        "status.json",
        "peers.json",
        "events.jsonl",
    }
    assert {part.name for part in bundle.parts if not part.problem} == content(bundle.path).keys() - {
        "MANIFEST.txt"
    }


@pytest.mark.slow
def test_its_size_is_bounded_and_what_matters_most_comes_first(host):
    (host / "logs" / "units" / "e.log").write_text("x" * 300_000)
    bundle = bundle_of(host, max_bytes=100_000)
    assert sum(part.size_bytes for part in bundle.parts) <= 100_000
    assert next(part for part in bundle.parts if part.name == "logs/units/e.log").problem.startswith(
        "left out"
    )
    assert "doctor.json" in content(bundle.path)


@pytest.mark.slow
def test_an_output_that_is_there_is_not_overwritten(host):
    (host / "b.tar.gz").write_text("mine")
    with pytest.raises(KvtierError) as caught:
        bundle_of(host)
    assert caught.value.stable_code == "bundle.write"
    assert (host / "b.tar.gz").read_text() == "mine"


@pytest.mark.slow
def test_of_a_long_file_the_end_from_a_whole_line_on(tmp_path):
    path = tmp_path / "long"
    path.write_bytes(b"".join(b"line %d \xff\n" % n for n in range(200_000)))
    text = read_tail(path)
    assert len(text) <= TAIL_BYTES + 100
    assert text.startswith("[the last")
    assert text.splitlines()[1].startswith("line ")
    assert text.endswith("line 199999 \ufffd\n")


def test_a_directory_or_a_pipe_where_a_file_should_be(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(OSError, match="no regular file"):
        read_tail(tmp_path / "pipe")
    with pytest.raises(OSError, match="directory"):
        read_tail(tmp_path)


def test_a_journal_that_is_damaged_is_an_error_that_can_be_told(tmp_path):
    (tmp_path / "j").write_text("no database")
    with pytest.raises(sqlite3.Error):
        read_journal_rows(tmp_path / "j")
