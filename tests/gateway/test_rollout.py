"""examples/ansible/rollout.yml with the real ansible-core, on a cluster in network namespaces under load."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from kvtierd.errors import KvtierError
from tests.support.cluster_lab import Cluster
from tests.support.netns_lab import NetLab, why_not

PLAYBOOK = Path(__file__).parents[2] / "examples/ansible/rollout.yml"
ANSIBLE = os.environ.get("ANSIBLE_PLAYBOOK", "")
# Short windows on a shared machine are noisy, so TTFT gets a wide limit.
WAIT = ["--window", "5", "--warmup", "5", "--min-requests", "2", "--max-ttft-ratio", "4", "--timeout", "120"]
PROMPT = "every request has the same long prefix " * 12
TINY = 'preset = "tiny", l1 = "640KiB"'

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not ANSIBLE, reason="needs ANSIBLE_PLAYBOOK, which make test-gateway sets"),
]


@pytest.fixture(scope="module")
def lab():
    if reason := why_not():
        pytest.skip(reason)
    with NetLab(3) as hosts, Cluster(3, 'mode = "lease"\nlease = "15s"', hosts=hosts) as cluster:
        cluster.wait_well(180)
        for node in cluster.living():
            node.settings.chmod(0o640)
        yield cluster


@contextlib.contextmanager
def load(*nodes):
    stop = threading.Event()

    def send(node):
        while not stop.wait(0.2):
            with contextlib.suppress(KvtierError):
                node.inside(lambda: node.ask(PROMPT, 1))

    threads = [threading.Thread(target=send, args=(node,)) for node in nodes]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def kvtierctl(node):
    return [*node.hosts.enter(node.number), sys.executable, "-m", "kvtierd.cli"]


def settings(lab):
    return {node.name: node.settings.read_text() for node in lab.living()}


def engine_pids(lab):
    return {n.name: next(u.pid for u in n.status().units if u.kind == "engine") for n in lab.living()}


def with_env(text, line):
    return text.replace('plugin = "refengine"\n', f'plugin = "refengine"\nenv.{line}\n')


def roll_out(lab, directory, new, *options):
    """Runs the playbook with these settings by host; returns its exit code and output."""
    hosts = {
        name: {"kvtierd_settings": str(lab[name].settings), "kvtierd_ctl": kvtierctl(lab[name]), "text": text}
        for name, text in new.items()
    }
    shared = {
        "ansible_connection": "local",
        "ansible_python_interpreter": sys.executable,
        "ansible_pipelining": True,
        "ansible_remote_tmp": str(directory / "remote"),
        "kvtierd_template": str(directory / "settings.j2"),
        "kvtierd_wait_args": WAIT,
    }
    (directory / "settings.j2").write_text("{{ text }}")
    (directory / "hosts.json").write_text(json.dumps({"kvtierd": {"hosts": hosts, "vars": shared}}))
    done = subprocess.run(
        [ANSIBLE, "-v", "-i", directory / "hosts.json", PLAYBOOK, *options],
        env=os.environ | {"ANSIBLE_HOME": str(directory), "LC_ALL": "C.UTF-8"},
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=500, check=False,
    )  # fmt: skip
    print(done.stdout)
    return done.returncode, done.stdout.replace('\\"', '"')


def assert_clean(lab):
    for node in lab.living():
        assert not node.client.preview_apply().stale_units
        assert node.inside(lambda node=node: node.ask(PROMPT)).usage
        assert node.settings.stat().st_mode & 0o777 == 0o640
        assert not list(node.directory.glob("*.before-rollout"))


def test_a_good_change_reaches_every_host_in_order(lab, tmp_path):
    new, pids = {n: with_env(text, 'GOOD = "1"') for n, text in settings(lab).items()}, engine_pids(lab)
    with load(*lab.living()):
        code, output = roll_out(lab, tmp_path, new)
    assert (code, settings(lab)) == (0, new)
    assert sum('"verdict": "good"' in line for line in output.splitlines()) == 3
    assert not pids.items() & engine_pids(lab).items()
    a, b, c = (max(e.at for e in n.client.events() if e.kind == "daemon.plan") for n in lab.living())
    assert min(b - a, c - b) >= 10  # one host's window after, and the next one's before
    assert_clean(lab)


def test_an_engine_that_does_not_start_stops_the_rollout_at_its_host(lab, tmp_path):
    old, pids = settings(lab), engine_pids(lab)
    new = {name: with_env(text, 'SECOND = "1"') for name, text in old.items()}
    (tmp_path / "numpy.py").write_text("raise ImportError('a broken installation')")
    new["b"] = with_env(new["b"], f'PYTHONPATH = "{tmp_path}"')
    with load(lab["a"], lab["b"]):
        code, output = roll_out(lab, tmp_path, new)
    assert (code, settings(lab)) == (2, old | {"a": new["a"]})
    assert "does not start" in output.partition("TASK [Stop the rollout]")[2]
    assert engine_pids(lab)["c"] == pids["c"]
    assert_clean(lab)


@pytest.mark.parametrize(
    ("args", "verdict", "why"),
    [
        pytest.param('preset = "base", block-size = 512', "bad", "ttft_p50_seconds:", id="much slower"),
        pytest.param(f"{TINY}, max-model-len = 64", "bad", "failed_requests:", id="refuses requests"),
        pytest.param(f"{TINY}, max-queue = 9", "unproven", "requests: 0 -> 0", id="no traffic"),
        pytest.param("not toml", None, "kvtierd.toml", id="invalid settings"),
    ],
)
def test_the_first_host_is_restored_and_no_other_is_touched(lab, tmp_path, args, verdict, why):
    old, pids = settings(lab), engine_pids(lab)
    with load(*([lab["a"]] if verdict == "bad" else [])):
        code, output = roll_out(lab, tmp_path, {n: text.replace(TINY, args) for n, text in old.items()})
    assert (code, settings(lab)) == (2, old)
    assert (f'"verdict": "{verdict}"' if verdict else '{"error":') in output
    assert why in output.partition("TASK [Stop the rollout]")[2].partition("fatal:")[2]
    assert {name for name, _ in pids.items() - engine_pids(lab).items()} == ({"a"} if verdict else set())
    assert_clean(lab)


def test_nothing_changes_on_a_rerun_in_check_mode_or_after_an_interrupted_run(lab, tmp_path):
    old, pids = settings(lab), engine_pids(lab)
    code, output = roll_out(lab, tmp_path, {"a": old["a"]})
    assert (code, "changed=0" in output) == (0, True)
    new = {"a": with_env(old["a"], 'NEVER = "1"')}
    assert roll_out(lab, tmp_path, new, "--check")[0] == 0
    saved = lab["a"].directory / "kvtierd.toml.before-rollout"
    saved.write_text("the last good settings")
    assert roll_out(lab, tmp_path, new)[0] == 2
    assert saved.read_text() == "the last good settings"
    saved.unlink()
    assert (settings(lab), engine_pids(lab)) == (old, pids)
