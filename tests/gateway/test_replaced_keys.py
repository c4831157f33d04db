"""A real daemon with the real gateway, whose key, certificate or scheme changes."""

import json
import os
import re
import ssl
import subprocess
import sys
import tarfile
import urllib.request
from pathlib import Path

import pytest

from kvtierd.base.state_formats import GATEWAY_ACCESS
from tests.gateway import keyed_engine
from tests.gateway.recipe_lab import blocks
from tests.support.certificates import write_server_certificate
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import GATEWAY, TINY, GatewayNode, relay_process
from tests.support.mentions import Mentions
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

APPLY = ("apply", "--wait", "--window", "0")
OLD, NEW = "old-key-" * 4, "new-key-" * 4


def write_private(file, text):
    file.write_text(text)
    file.chmod(0o600)
    return str(file)


def bearer(key):
    return {"Authorization": f"Bearer {key}"}


def statuses(url, *keys, model="refengine"):
    return [ask(url, "a prompt", model=model, headers=bearer(key)).status for key in keys]


def key_notes(node):
    return [note for note in node.status().notes if "does not use" in note]


def served_certificate(node):
    return ssl.get_server_certificate(("127.0.0.1", node.read_settings()["gateway"]["port"]), timeout=10)


def run_line(node, line):
    """Runs a line of a recipe, and returns its output."""
    script = re.sub(r"^\S+# ", "", line).replace("/etc/kvtierd", str(node.directory))
    env = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "KVTIERD_SETTINGS": str(node.settings),
    }
    done = subprocess.run(
        ["bash", "-ec", script], cwd=node.directory, env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}\n{node.describe()}"
    return done.stdout


def follow(mark, node):
    """Yields the output of each line of the recipe, once that has run."""
    for _, text in blocks(mark):
        for line in text.splitlines():
            yield run_line(node, line)


@pytest.fixture(scope="module")
def running_node():
    with GatewayNode(count=1) as node:
        yield node, node.settings.read_text()


@pytest.fixture
def node(running_node):
    """With the settings that it was started with."""
    node, settings = running_node
    node.settings.write_text(settings)
    kvtierctl(node, *APPLY)
    return node


@pytest.fixture
def key_file(node):
    file = node.directory / "gateway.key"
    node.configure({"gateway": {"api_key_file": write_private(file, f"{OLD}\n")}})
    assert "all without a key, which get 401" in kvtierctl(node, *APPLY)
    return file


def test_turning_tls_on_under_clients_is_announced_and_taken_back(node):
    good = node.settings.read_text()
    certificate, key = write_server_certificate(node.directory / "first")
    with Load(node.url, reference_texts(node.engines["ref"]), clients=1, pause_seconds=0.1) as load:
        node.wait_for("clients", lambda status: any(row.requests >= 10 for row in status.models))
        node.configure({"gateway": {"tls_cert_file": str(certificate), "tls_key_file": str(key)}})
        kvtierctl(node, "reload")
        load.wait_for_more(15)
        assert not node.status().outages, "it has not restarted yet"

        output = kvtierctl(node, "apply", "--wait", "--window", "4", "--rollback", code=1)

    assert re.search(
        "failed requests +all that come by http: clients must change their scheme to https", output
    )
    assert output == Mentions("verdict: bad", f"{node.url} has moved to https://", "the rollback is finished")
    assert node.settings.read_text() == good
    assert ask(node.url, "a prompt").status == 200
    node.wait_for("the outage's end", lambda status: not status.outages)


def test_apply_brings_a_replaced_key_and_no_rollback_restores_the_old_one(node, key_file):
    engine_pid = node.pid("engine-ref")
    key_file.write_text(new := "other-key-" * 4)
    assert key_notes(node) == [Mentions(str(key_file), "kvtierctl apply")]
    kvtierctl(node, "reload")
    assert statuses(node.url, OLD, new) == [200, 401]

    output = kvtierctl(node, *APPLY)

    assert output == Mentions(
        "unit restarting  gateway-main", "all with the old key, which get 401", "verdict: ready"
    )
    assert statuses(node.url, OLD, new) == [401, 200]
    assert (key_notes(node), node.pid("engine-ref")) == ([], engine_pid)

    relay = relay_process(node)
    key_file.write_bytes(f"{new}\r\n".encode())
    assert key_notes(node) == []
    assert "verdict: unchanged" in kvtierctl(node, *APPLY)
    assert relay_process(node) == relay

    node.configure({"gateway": {"policy": "round_robin"}})
    kvtierctl(node, *APPLY)
    key_file.write_text(NEW)
    kvtierctl(node, *APPLY)
    kvtierctl(node, "rollback", "--wait")
    assert statuses(node.url, OLD, new, NEW) == [401, 401, 200]


def test_a_bad_verdict_does_not_return_to_the_earlier_key_file(node, key_file):
    other = write_private(node.directory / "other.key", NEW)
    broken = {"plugin": "refengine", "env": {"PYTHONMALLOC": "none such"}, **TINY}
    node.configure({"gateway": {"api_key_file": other}, "engine": {"broken": broken}})

    report = json.loads(kvtierctl(node, *APPLY, "--rollback", "--json", code=1))

    assert (report["verdict"], report["rollback"]["error"]["code"]) == ("bad", "rollback.old-key")
    wait_until(lambda: statuses(node.url, OLD, NEW) == [401, 200], what=node.describe)


def test_an_empty_key_leaves_the_gateway_alone_and_a_mended_one_starts_it_again(node, key_file):
    relay = relay_process(node)
    key_file.write_text("")
    refused = node.kvtierctl(*APPLY)
    assert (refused.returncode, refused.stderr) == (1, Mentions(f"{key_file} is empty"))
    assert (relay_process(node), statuses(node.url, OLD), len(key_notes(node))) == (relay, [200], 1)

    relay.kill()
    wait_until(lambda: node.unit(GATEWAY).state == "failed", what=node.describe)
    key_file.write_text(NEW)
    kvtierctl(node, *APPLY)
    assert statuses(node.url, OLD, NEW) == [401, 200]


def test_apply_brings_a_certificate_once_it_matches_its_key(node):
    certificate, key = write_server_certificate(node.directory / "first")
    node.configure({"gateway": {"tls_cert_file": str(certificate), "tls_key_file": str(key)}})
    kvtierctl(node, "apply", "--retire", "refengine", "--wait", "--window", "0")
    first = served_certificate(node)
    new_certificate, new_key = write_server_certificate(node.directory / "second")

    certificate.write_text(new_certificate.read_text())
    refused = node.kvtierctl(*APPLY)
    assert (refused.returncode, refused.stderr) == (1, Mentions(str(certificate), str(key)))
    assert served_certificate(node) == first

    key.write_text(new_key.read_text())
    assert re.search("failed requests +none", kvtierctl(node, *APPLY))
    assert served_certificate(node) == new_certificate.read_text()


def test_the_next_daemon_knows_the_key_and_one_without_its_record_restarts_nothing(node, key_file):
    relay = relay_process(node)

    def restart_daemon():
        node.start_daemon()
        node.wait_ready()

    node.stop_daemon()
    (node.directory / "run" / GATEWAY_ACCESS.name).unlink()
    restart_daemon()
    assert "verdict: unchanged" in kvtierctl(node, *APPLY)

    node.stop_daemon()
    key_file.write_text(NEW)
    restart_daemon()
    assert (relay_process(node), len(key_notes(node))) == (relay, 1)
    kvtierctl(node, *APPLY)
    assert statuses(node.url, OLD, NEW) == [401, 200]


def test_no_digest_of_a_key_is_shown_or_stored_elsewhere(node, key_file, tmp_path):
    record = node.directory / "run" / GATEWAY_ACCESS.name
    digests = set(json.loads(record.read_text())["digests"].values())
    plan = node.client.get_plan().plan_json
    key_file.write_text(NEW)
    verbs = [("status",), ("apply", "--dry-run"), APPLY, ("status",), ("plan",), ("why",), ("events",)]
    shown = [node.kvtierctl(*verb, "--json").stdout for verb in verbs]
    assert all(shown)
    digests |= set(json.loads(record.read_text())["digests"].values())

    with urllib.request.urlopen(f"http://{node.read_settings()['observe']['exporter']}/metrics") as metrics:
        shown.append(metrics.read().decode())
    kvtierctl(node, "support-bundle", "--output", str(tmp_path / "bundle.tar.gz"))
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        shown += [bundle.extractfile(member).read().decode() for member in bundle]
    files = [file for file in node.directory.rglob("*") if file.is_file() and file != record]
    stored = [file.read_text(errors="replace") for file in files if file.suffix != ".key"]

    assert (len(digests), record.stat().st_mode & 0o777) == (2, 0o600)
    everything = "".join([*shown, *stored, node.log()])
    assert [word for word in (OLD, NEW, *(digest[:10] for digest in digests)) if word in everything] == []
    assert node.client.get_plan().plan_json == plan, "nor is anything derived from it"


def test_keys_of_teams_and_engines_are_replaced_under_traffic_without_a_failed_request(tmp_path, monkeypatch):
    keyed_engine.install(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    node = GatewayNode()
    directory = node.directory
    steady = "steady-key-" * 3
    keyed = {
        "plugin": "keyed",
        "model": "refengine",
        "api_key_file": write_private(directory / "chat.key", NEW),
        "args": {"config": write_private(directory / "chat.yaml", f"api-key: {NEW}\n")},
    }
    key_file = write_private(directory / "gateway.key", f"support: {steady}\nsearch: {OLD}\n")
    node.configure({"engine": dict.fromkeys(node.engines, keyed), "gateway": {"api_key_file": key_file}})

    def clients(key):
        expected = {"a prompt": ask(node.url, "a prompt", headers=bearer(key)).text}
        load = Load(node.url, expected, clients=1, pause_seconds=0.1)
        load.headers = bearer(key)
        return load

    with node, clients(steady) as others:
        engine_pids = [node.pid(f"engine-{name}") for name in node.engines]
        recipe = follow("gateway-key", node)
        with clients(OLD) as before:
            next(recipe)
            assert re.search("failed requests +none", next(recipe))
            before.wait_for_more(5)
        new = Path(key_file).read_text().split()[-1]
        with clients(new) as after:
            list(recipe)
            after.wait_for_more(5)
        assert statuses(node.url, OLD, new, NEW) == [401, 200, 401]
        assert statuses(node.engines["ref"], steady, new, NEW) == [401, 401, 200]
        assert [node.pid(f"engine-{name}") for name in node.engines] == engine_pids

        list(follow("engine-key", node))
        others.wait_for_more(5)
        assert statuses(node.engines["ref"], NEW) == [401]
        log = kvtierctl(node, "logs", "gateway")

    assert errors(before.answers + after.answers + others.answers) == []
    assert log == Mentions('"team": "support", "model": "refengine"')
