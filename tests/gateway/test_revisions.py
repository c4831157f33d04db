"""apply --cluster on five hosts with TLS, each with files of its own, under steady clients. The tests share the hosts.

a, b and c vote. c has no engine, e has the gateway, and f is the host that is added.
"""

import json
import subprocess
import sys
import time

import pytest

from kvtierd.workload.demo import free_ports
from tests.support.cluster_lab import ENGINE, Cluster
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import wait_for_workers
from tests.support.nodes import from_toml, gateway_ports, merge, to_toml
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

SERVING = ["a", "b", "d", "e"]
CANNOT_START = {"engine": {"ref": {"env": {"PYTHONMALLOC": "jemalloc"}}}}
QUICKLY = ("--wait", "--window", "0")


class Lab(Cluster):
    """What sets a host apart on one machine is in its drop-in. All else comes from the CA's copy, by a bundle."""

    def __init__(self):
        super().__init__(3, observers=3)
        self.ca = self.memory / "ca"
        self.copy = self.ca / "kvtierd.toml"
        self.spare = self.nodes["f"]
        gateway = gateway_ports()
        self.url = f"http://127.0.0.1:{gateway['port']}"
        cluster = self["a"].read_settings()["cluster"]
        self.peers = cluster["peers"]
        for node in self.nodes.values():
            own = merge(node.read_settings(), {"cluster": None, "engine": None, "pool": {"dram": None}})
            tls = {
                key: node.directory / file
                for key, file in {"ca": "ca.pem", "cert": "n.pem", "key": "n.key"}.items()
            }
            engine = {"host": self.addresses[node.name], "port": node.engine_port}
            node.write_drop_in("host", merge(own, {"cluster": {"tls": tls}, "engine": {"ref": engine}}))
            node.settings.unlink()
        self.ca.mkdir()
        self.kvtierctl("certs", "init", ".")
        self.copy.write_text("")
        self.edit(
            {
                "cluster": merge(cluster, {"insecure": None, "peers": self.peers[:5]}),
                "pool": {"dram": "64MiB"},
                "gateway": {"nodes": ["e"], **gateway},
                "engine": {"ref": {"plugin": "refengine", "nodes": SERVING, **ENGINE}},
            }
        )
        del self.nodes["f"]
        for node in self.nodes.values():
            self.join(node)

    def close(self):
        self.nodes["f"] = self.spare
        super().close()

    def join(self, node):
        self.kvtierctl("-s", "kvtierd.toml", "certs", "bundle", node.name)
        joined = node.kvtierctl("join", "--no-start", str(self.ca / f"{node.name}.bundle"))
        assert joined.returncode == 0, joined.stderr
        assert "is root here" in joined.stdout

    def edit(self, changes):
        self.copy.write_text(to_toml(merge(from_toml(self.copy.read_text()), changes)))

    def set_option(self, value):
        self.edit({"engine": {"ref": {"env": {"OPTION": value}}}})

    def start(self, *arguments):
        argv = [sys.executable, "-m", "kvtierd.cli", *arguments]
        return subprocess.Popen(
            argv, cwd=self.ca, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def kvtierctl(self, *arguments, exit_code=0):
        """Runs a verb in the CA's directory, and returns its output."""
        return finish(self.start(*arguments), exit_code)

    def has_copy(self, node):
        return node.settings.read_text() == self.copy.read_text()

    def runs_copy(self, node):
        """Whether the node has the CA's copy, all its units run with it, and it has nothing left to say about it."""
        status = node.status()
        is_busy = any("revision" in note and "withdrawn" not in note for note in status.notes)
        is_ready = all(u.state in {"ready", "stopped"} and not u.stale for u in status.units)
        return self.has_copy(node) and is_ready and not is_busy and not self.codes(node)

    def codes(self, node):
        return [p.code for p in node.status().problem_records if p.code.startswith("revision.")]

    def wait_for_copy(self):
        wait_until(lambda: all(map(self.runs_copy, self.living())), what=self.told, limit_seconds=150)

    def pids(self):
        return {node.name: node.pid("engine-ref") for node in self.living() if node.name in SERVING}

    def wait_for_health(self):
        def problems():
            return [f"{node.name}: {text}" for node in self.living() for text in node.status().problems]

        wait_until(lambda: not problems(), what=problems, limit_seconds=150)

    def revive(self, name, *, is_drained=False):
        self[name].start_daemon()
        wait_until(lambda: self[name].unit("pool-0") or self[name].unit("endpoint"), 60, self.told)
        self.wait_for_copy()
        if is_drained:
            assert self[name].kvtierctl("start", "engine-ref", "--wait").returncode == 0
        self.wait_for_health()


def finish(process, exit_code=0):
    output, _ = process.communicate(timeout=400)
    print(f"$ kvtierctl {' '.join(process.args[3:])}\n{output}")
    assert process.returncode == exit_code
    return output


@pytest.fixture(scope="module")
def lab():
    with Lab() as lab:
        lab.master()
        wait_for_workers(lab["e"], len(SERVING), 120)
        lab.wait_for_health()
        lab.texts = reference_texts(f"http://{lab.addresses['a']}:{lab['a'].engine_port}")
        yield lab


@pytest.fixture(autouse=True)
def no_request_fails(lab):
    with Load(lab.url, lab.texts, clients=2, pause_seconds=0.1) as load:
        load.wait_for_more(10)
        yield load
        load.wait_for_more(10)
    assert errors(load.answers) == []


def test_the_first_revision_is_withdrawn_to_the_files_that_the_hosts_had(lab):
    good = lab.copy.read_text()
    before = lab.pids()
    lab.edit(CANNOT_START)

    assert "it is tried first on a" in lab.kvtierctl("apply", "--cluster", "--dry-run")
    assert "no revision yet" in lab.kvtierctl("history", "--cluster")
    output = lab.kvtierctl("apply", "--cluster", *QUICKLY, "--rollback", exit_code=1)

    assert "verdict: bad" in output
    assert "PYTHONMALLOC" in output
    assert "undo the edit" in output
    lab.copy.write_text(good)
    lab.wait_for_copy()
    assert [name for name, pid in lab.pids().items() if pid != before[name]] == ["a"]


def test_a_changed_option_and_its_rollback_reach_every_host(lab):
    lab.set_option("1")
    assert "verdict: ready" in lab.kvtierctl("apply", "--cluster", *QUICKLY)
    first = lab.copy.read_text()
    before = lab.pids()

    lab.set_option("2")
    done = json.loads(
        lab.kvtierctl(
            "apply",
            "--cluster",
            "--wait",
            "--window",
            "5",
            "--warmup",
            "0",
            "--min-requests",
            "5",
            "--max-ttft-ratio",
            "1000",
            "--max-hit-rate-drop",
            "1",
            "--json",
        )
    )
    assert (done["verdict"], {check["node"] for check in done["checks"]}) == ("good", {"a"})
    assert all(map(lab.runs_copy, lab.living()))
    assert set(lab.pids().values()).isdisjoint(before.values())
    assert "nothing to apply" in lab.kvtierctl("apply", "--cluster")

    lab.kvtierctl("rollback", "--cluster", "--wait")
    assert lab.copy.read_text() == first
    assert all(map(lab.runs_copy, lab.living()))
    assert "nothing to apply" in lab.kvtierctl("rollback", "--cluster")

    rows = json.loads(lab["d"].kvtierctl("history", "--json").stdout)["revisions"]
    assert [row["returns_to"] for row in rows[:2]] == [rows[2]["number"], None]
    assert "@" in rows[1]["author"]
    assert "env.OPTION" in rows[1]["changes"][0]
    lab.kvtierctl("history", "--cluster")


def test_a_change_that_fails_every_request_stops_at_its_first_host(lab, no_request_fails):
    """The clients' few prompts are all cached elsewhere, so by cost alone the restarted engine would get none."""
    lab.set_option("warm")
    lab.kvtierctl("apply", "--cluster", *QUICKLY)
    before = lab.pids()
    lab.edit({"engine": {"ref": {"args": {"max-model-len": 64}}}})
    limits = ("--window", "5", "--warmup", "0", "--min-requests", "5")
    assert "verdict: bad" in lab.kvtierctl("apply", "--cluster", "--wait", *limits, "--rollback", exit_code=1)
    lab.wait_for_copy()
    assert [name for name, pid in lab.pids().items() if pid != before[name]] == ["a"]
    lab.wait_for_health()
    no_request_fails.answers.clear()


def test_an_old_copy_undoes_no_revision_of_a_colleague(lab):
    lab.set_option("old")
    lab.kvtierctl("apply", "--cluster", *QUICKLY)
    other = lab.ca / "other.toml"
    other.write_text(lab.copy.read_text())
    lab.edit({"gateway": {"queue_size": 77}})
    lab.kvtierctl("apply", "--cluster", *QUICKLY)

    other.write_text(other.read_text() + "[policy]\nidle_use = 0.25  # mine\n")
    refusal = lab.kvtierctl("-s", other.name, "apply", "--cluster", *QUICKLY, "--json", exit_code=1)
    assert ("revision.outdated-copy" in refusal, "gateway.queue_size" in refusal) == (True, True)
    lab.kvtierctl("-s", other.name, "revisions", "fetch")
    lab.kvtierctl("-s", other.name, "apply", "--cluster", *QUICKLY)
    assert ("# mine" in lab["a"].settings.read_text(), "77" in lab["a"].settings.read_text()) == (True, True)

    lab.edit({"policy": {"idle_use": 0.2}})
    lab.kvtierctl("apply", "--cluster", exit_code=1)
    assert "make them again" in lab.kvtierctl("revisions", "fetch", exit_code=1)
    lab.wait_for_copy()


def test_a_host_that_cannot_write_is_no_verdict_and_catches_up(lab):
    lab.set_option("room")
    lab.kvtierctl("apply", "--cluster", *QUICKLY)
    blocked = next(lab["b"].directory.rglob("history.json"))
    blocked.unlink()
    blocked.mkdir()
    lab.set_option("full disk")
    output = lab.kvtierctl("apply", "--cluster", *QUICKLY, "--rollback", exit_code=1)
    assert ("verdict: unproven" in output, "in force on a, c, d and e" in output) == (True, True)
    assert lab.codes(lab["b"]) == ["revision.differs"]
    blocked.rmdir()
    lab.wait_for_copy()


def test_a_new_model_and_a_new_host_take_one_command_each(lab):
    before = lab.pids()
    (port,) = free_ports(1)
    coder = {"plugin": "refengine", "nodes": ["c"], "host": lab.addresses["c"], "port": port}
    lab.edit({"engine": {"coder": coder | {"model": "coder", **ENGINE}}})
    assert "tried first on c" in lab.kvtierctl("apply", "--cluster", *QUICKLY)
    assert not ask(lab.url, "def main", model="coder").error

    lab.edit({"cluster": {"peers": lab.peers}})
    assert "left out: f" in lab.kvtierctl("apply", "--cluster", *QUICKLY)
    lab.join(lab.spare)
    lab.nodes["f"] = lab.spare
    lab.revive("f")
    assert lab["a"].kvtierctl("status", "--cluster").returncode == 0
    assert lab.pids() == before

    lab.edit({"engine": {"coder": None}, "cluster": {"peers": lab.peers[:5]}})
    lab.nodes.pop("f").kill_host()
    lab.kvtierctl("apply", "--cluster", *QUICKLY, "--retire", "coder")
    lab.wait_for_copy()


def test_a_local_edit_is_named_and_kept_unless_forced(lab):
    host = lab["c"]
    host.configure({"policy": {"idle_use": 0.3}})
    assert host.kvtierctl("apply").returncode == 0
    assert lab.codes(host) == ["revision.differs"]
    seen = lab["a"].kvtierctl("status", "--cluster")
    assert (seen.returncode, "edits of this host's own" in seen.stdout) == (1, True)
    edited = host.settings.read_text()

    assert "file of c has edits" in lab.kvtierctl("apply", "--cluster", exit_code=1)
    assert host.settings.read_text() == edited

    lab.kvtierctl("apply", "--cluster", "--force", *QUICKLY)
    assert lab.runs_copy(host)
    assert edited in [kept.read_text() for kept in host.directory.glob("kvtierd.toml.replaced-*")]


@pytest.mark.parametrize(
    ("change", "recipe"),
    [
        ({"pool": {"evict_high": 85}}, "change-other-values"),
        ({"engine": {"ref": {"weights_id": "v2"}}}, "--link"),
    ],
)
def test_what_hosts_cannot_take_in_turn_is_refused_with_its_recipe(lab, change, recipe):
    good = lab.copy.read_text()
    lab.edit(change)
    try:
        assert recipe in lab.kvtierctl("apply", "--cluster", exit_code=1)
    finally:
        lab.copy.write_text(good)
    assert all(map(lab.runs_copy, lab.living()))


def test_a_host_that_was_off_skips_the_withdrawn_revision_which_nobody_watched(lab):
    assert lab["d"].kvtierctl("drain", "engine-ref").returncode == 0
    lab["d"].kill_host()
    lab.set_option("3")
    assert "left out: d" in lab.kvtierctl("apply", "--cluster", *QUICKLY)
    good = lab.copy.read_text()
    before = lab.pids()

    lab.edit(CANNOT_START)
    terminal = lab.start("apply", "--cluster", *QUICKLY, "--rollback")
    wait_until(lambda: lab.has_copy(lab["a"]), 60, lab.told)
    terminal.kill()
    finish(terminal, -9)
    lab.copy.write_text(good)
    lab.wait_for_copy()
    assert [name for name, pid in lab.pids().items() if pid != before[name]] == ["a"]

    began = time.time()
    lab.revive("d", is_drained=True)
    applied = [e.message for e in lab["d"].client.events() if e.kind == "revision.applied" and e.at > began]
    assert [message.startswith("the way back") for message in applied] == [True]


def test_a_change_ends_everywhere_though_the_master_dies_in_the_middle(lab):
    if lab.master() != "c":
        assert lab[lab.master()].kvtierctl("switchover", "c").returncode == 0
    lab.set_option("4")
    command = lab.start("apply", "--cluster", *QUICKLY)
    wait_until(lambda: lab.has_copy(lab["a"]), 60, lab.told)
    lab["c"].kill_host()

    assert "verdict: ready" in finish(command)
    assert all(map(lab.has_copy, lab.living()))
    lab.revive("c")


@pytest.mark.parametrize("is_bad", [False, True], ids=["good", "bad"])
def test_the_next_host_tries_a_change_when_the_first_dies_in_the_middle(lab, is_bad):
    good = lab.copy.read_text()
    before = lab.pids()
    lab.edit({"engine": {"ref": {"env": {"OPTION": f"5 {is_bad}"}}}})
    if is_bad:  # a value that has failed before would be halted on b
        lab.edit({"engine": {"ref": {"env": {"PYTHONMALLOC": "tcmalloc"}}}})
    command = lab.start("apply", "--cluster", *QUICKLY, "--rollback")
    # Once its engine is drained, or the streams that it cuts would fail.
    wait_until(lambda: lab["a"].pid("engine-ref") != before["a"], 60, lab.told)
    lab["a"].kill_host()

    finish(command, exit_code=int(is_bad))
    assert (lab.copy.read_text() == good) == is_bad
    assert all(map(lab.has_copy, lab.living()))
    restarted = [name for name, pid in lab.pids().items() if pid != before[name]]
    assert restarted == (["b"] if is_bad else ["b", "d", "e"])
    lab.revive("a")
