"""Every reading verb in every state of one real node, which has keys and TLS throughout.

The tests share the node, and each brings it into its own state. Only the first needs it never to have started.
"""

import contextlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from typing import NamedTuple

import pytest

from kvtierd.cli import main
from kvtierd.errors import KvtierError
from tests.support.certificates import write_server_certificate
from tests.support.gateway_lab import GatewayNode
from tests.support.mentions import Mentions
from tests.support.other_user import require_own_python_for_every_user
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

# The exit codes on a healthy node.
ASKING = dict.fromkeys(("status", "why", "why ref", "logs ref", "events", "peers", "policy show"), 0)
LISTING = dict.fromkeys(("inventory", "hugepages", "ssd list", "certs show", "plugins", "version"), 0)
HEALTHY = ASKING | LISTING | {"plan": 0, "doctor": 0, "rollback --list": 0, "support-bundle": 0}
NO_DAEMON = HEALTHY | dict.fromkeys(ASKING, 3)
# Other groups judge the machine of the test.
DOCTOR = ["--all", "--fix-hints", *(f"--only={name}" for name in ("settings", "daemon", "network.ports"))]
DOCTOR += ["--only=gateway.workers", "--only=memcache.capacity", "--only=memcache.one-meta"]

GATEWAY_KEY = "gateway-" + "k3y" * 8
ENGINE_KEY = "in-no-known-f0rm"
# No rule takes this for a secret, so only leaving the whole text out hides it.
UNPARSED = "unrec0gnisable"
CRASHING_ENGINE = f"""#!{sys.executable}
import os, sys
if "VLLM_API_KEY" in os.environ:
    print("serving for", os.environ["VLLM_API_KEY"], "\\nRuntimeError: it has crashed")
    sys.exit(1)
"""


class Answer(NamedTuple):
    code: int
    out: str
    err: str


def run_here(arguments):
    """Runs kvtierctl in this process, which saves a second of imports for each verb."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err), pytest.raises(SystemExit) as ended:
        main(arguments)
    return Answer(ended.value.code, out.getvalue(), err.getvalue())


class Reading:
    """The answers of all verbs, and the files of the bundle. Checks what must hold in every state."""

    def __init__(self, node, codes, run=run_here):
        archive = node.directory / "out" / "bundle.tar.gz"
        archive.unlink(missing_ok=True)
        options = {"doctor": DOCTOR, "support-bundle": ["--output", str(archive)]}
        self.answers = {
            verb: run(["--settings", str(node.settings), *verb.split(), *options.get(verb, [])])
            for verb in codes
        }
        for verb, answer in self.answers.items():
            print(f"$ kvtierctl {verb} -> {answer.code}\n{answer.out}{answer.err}")
            assert "Traceback" not in answer.err
            assert (answer.out + answer.err).strip(), verb
        assert {verb: answer.code for verb, answer in self.answers.items()} == codes
        assert "\\n" not in self["doctor"]
        assert not re.search("end that process|and stop it|kill PID", self["plan"] + self["doctor"])
        with tarfile.open(archive) as bundle:
            self.files = {m.name.partition("/")[2]: bundle.extractfile(m).read().decode() for m in bundle}
        self.lacks = dict(
            re.findall(r"^ +0  (.+?)  NOT THERE: (.+)$", self.files["MANIFEST.txt"], re.MULTILINE)
        )
        self.checks = {check["id"]: check for check in json.loads(self.files["doctor.json"])}
        for name in ("status.json", "plan.json", "events.jsonl", "journal.jsonl", "metrics/kvtierd.txt"):
            assert name in self.files or name in self.lacks
        private_key = (node.directory / "tls.key").read_text().splitlines()[1]
        for secret in (GATEWAY_KEY, ENGINE_KEY, UNPARSED, private_key):
            assert [name for name, text in self.files.items() if secret in text] == [], secret

    def __getitem__(self, verb):
        return self.answers[verb].out

    def severity(self, check):
        """Returns the label that doctor has printed for the check."""
        return re.search(rf"^(\S+) +{check} ", self["doctor"], re.MULTILINE)[1]

    def failed_checks(self):
        return {name for name, check in self.checks.items() if check["severity"] == "fail"}

    def assert_shows_the_past(self):
        assert self["logs ref"].strip()
        assert "engine-ref" in self["events"]
        assert "engine-ref" in self["status"]
        assert "engine-ref" in self["why ref"]
        assert "engine-ref" in self["plan"]
        assert "tls.pem" in self["certs show"]
        assert {"plan.json", "events.jsonl", "logs/units/kvtier-engine-ref.log"} <= self.files.keys()


@pytest.fixture(scope="module")
def unstarted_node():
    node = GatewayNode(count=1)
    try:
        node.directory.chmod(0o755)
        (node.directory / "out").mkdir()
        certificate, key = write_server_certificate(node.directory / "tls")
        clients = node.directory / "clients"
        clients.touch(0o600)
        clients.write_text(GATEWAY_KEY)
        gateway = {"api_key_file": clients, "tls_cert_file": certificate, "tls_key_file": key}
        node.configure(
            {"gateway": gateway, "observe": {"tls": {"ca": certificate, "cert": certificate, "key": key}}}
        )
        yield node
    finally:
        node.close()


@pytest.fixture
def node(unstarted_node):
    if not unstarted_node.alive:
        unstarted_node.start_daemon()
    unstarted_node.wait_ready()
    return unstarted_node


@contextlib.contextmanager
def appended(node, text):
    before = node.settings.read_text()
    node.settings.write_text(before + text)
    try:
        yield len(before.splitlines()) + len(text.splitlines())
    finally:
        node.settings.write_text(before)


def unparsed(node):
    """Adds a line that is not TOML. Yields the line's number."""
    return appended(node, f"[engine.env]\nGREETING = {UNPARSED}\n")


def test_never_started(unstarted_node):
    reading = Reading(unstarted_node, NO_DAEMON)
    assert reading.severity("gateway.workers") == "?"
    assert "tls.pem" in reading["certs show"]
    assert {"status.json", "events.jsonl"} <= reading.lacks.keys()
    assert not (unstarted_node.directory / "state").exists()

    with unparsed(unstarted_node):
        failing = dict.fromkeys(
            (*ASKING, "plan", "doctor", "inventory", "hugepages", "ssd list", "certs show"), 1
        )
        reading = Reading(unstarted_node, HEALTHY | failing)
    assert "plan.json" in reading.lacks
    assert "memory" in reading["inventory"]


def test_keys_and_tls_on(node):
    reading = Reading(node, HEALTHY)
    reading.assert_shows_the_past()
    assert reading.severity("daemon.units") == reading.checks["gateway.workers"]["severity"] == "ok"
    assert "certificate" in reading.lacks["metrics/kvtierd.txt"]


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to become another user")
def test_not_root(node):
    python = require_own_python_for_every_user()
    shutil.chown(node.directory / "out", "nobody")

    def run_as_nobody(arguments):
        done = subprocess.run(
            [python, "-m", "kvtierd.cli", *arguments],
            user="nobody",
            group="nogroup",
            extra_groups=[],
            env={"PATH": os.environ["PATH"], "HOME": str(node.directory / "out")},
            cwd="/",
            capture_output=True,
            text=True,
            check=False,
        )
        return Answer(done.returncode, done.stdout, done.stderr)

    # The earlier settings are root's alone.
    reading = Reading(node, NO_DAEMON | {"rollback --list": 1}, run_as_nobody)
    assert reading.severity("network.ports") == reading.severity("daemon.units") == "?"
    assert "unknown" in reading["status"]
    assert "is unknown" in reading["plan"]
    assert "engine-ref" in reading["events"]
    assert f"files in {node.directory}/logs/units" in reading.lacks
    assert (
        reading.failed_checks()
        <= Reading(node, {"plan": 0, "doctor": 0, "support-bundle": 0}).failed_checks()
    )

    # As for a member of the group kvtierd.
    shutil.chown(node.directory / "run/kvtierd.sock", group="nogroup")
    reading = Reading(node, dict.fromkeys(("logs ref", "plan", "doctor", "support-bundle"), 0), run_as_nobody)
    assert (reading.severity("network.ports"), reading.severity("daemon.units")) == ("?", "ok")


def test_invalid_settings(node):
    with appended(node, "[policy]\nmisspelt = 1\n"):
        reading = Reading(node, HEALTHY | {"plan": 1, "doctor": 1})
    reading.assert_shows_the_past()
    assert "misspelt" in reading["doctor"]
    assert "misspelt" in reading.files["settings.toml"]
    assert "misspelt" in reading.checks["settings.valid"]["found"]
    assert reading.severity("network.ports") == reading.severity("settings.plan") == "?"


def test_daemon_down(node):
    node.stop_daemon()
    reading = Reading(node, NO_DAEMON)
    reading.assert_shows_the_past()
    assert "engine-ref is running" in reading["status"]
    assert (reading.severity("daemon.units"), reading.severity("gateway.workers")) == ("WARN", "?")


def test_an_engine_that_keeps_crashing_then_no_daemon_then_no_settings_either(node):
    python = node.directory / "python3"
    python.write_text(CRASHING_ENGINE)
    python.chmod(0o755)
    arguments = {"l3": "off", "api-key": ENGINE_KEY}
    engine = {"plugin": "vllm-ascend", "model": "m", "python": python, "devices": [0], "args": arguments}
    node.configure({"engine": {"bad": engine}})
    run_here(["--settings", str(node.settings), "apply"])
    wait_until(lambda: node.unit("engine-bad").failed_starts.count > 1, what=node.describe)
    codes = HEALTHY | {"status": 1, "doctor": 1, "logs bad": 0}
    reading = Reading(node, codes)
    reading.assert_shows_the_past()
    assert reading["doctor"] == Mentions("engine-bad", "it has crashed")

    with unparsed(node) as line:
        with pytest.raises(KvtierError):
            node.client.reload(restart_changed=False)
        assert UNPARSED not in str(node.status())
        reading = Reading(node, codes | {"plan": 1})
        assert f"kvtierd.toml:{line}" in reading.files["status.json"]
        node.stop_daemon()
        # The settings' mistake is named first, with its own exit code.
        reading = Reading(node, codes | dict.fromkeys((*ASKING, "logs bad", "plan"), 1))
        size_bytes = node.settings.stat().st_size
    reading.assert_shows_the_past()
    assert reading.lacks[f"text of {node.settings}"] == Mentions(f"{size_bytes} bytes", f"line {line}")
    assert "[pool]" not in reading.files["settings.toml"]
    assert ENGINE_KEY in reading["logs bad"], "the control: the log has the key"
    assert "serving for ***" in reading.files["logs/units/kvtier-engine-bad.log"]

    reading = Reading(node, NO_DAEMON | {"doctor": 1, "logs bad": 3})
    assert "engine-bad is not running" in reading["status"]
    assert reading.severity("daemon.units") == "FAIL"
