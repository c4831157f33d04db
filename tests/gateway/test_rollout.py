"""examples/ansible/rollout.yml and rollback.yml with the real ansible-core. test_recipes.py runs them behind a gateway."""

import contextlib
import json
import os
import subprocess
import threading

import pytest

from kvtierd.errors import KvtierError
from tests.cluster.spanning_plugin import MODULE
from tests.e2e.model_files import write_model
from tests.gateway.ansible_lab import ANSIBLE, PLAYBOOKS, ansible_environment, needs_ansible, write_inventory
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import reference_texts
from tests.support.netns_lab import NetLab, why_not
from tests.support.nodes import from_toml, gateway_ports, merge, to_toml
from tests.support.real_tier import install_plugin
from tests.support.stand_in_docker import StandInDocker

# Short windows on a shared machine are noisy, so TTFT gets a wide limit.
WAIT = ["--window", "5", "--warmup", "5", "--min-requests", "2", "--max-ttft-ratio", "4", "--timeout", "120"]
PROMPT = "every request has the same long prefix " * 12

pytestmark = [
    pytest.mark.real,
    pytest.mark.release,
    pytest.mark.timeout(600),
    needs_ansible,
]


@pytest.fixture(scope="module")
def lab():
    if reason := why_not():
        pytest.skip(reason)
    with (
        NetLab(3) as hosts,
        Cluster(3, {"cluster": {"lease": "15s", "mode": "lease"}}, hosts=hosts) as cluster,
    ):
        cluster.wait_well(180)
        for node in cluster.living():
            node.settings.chmod(0o640)
            node.write_drop_in("rolled", {})
            drop_in_of(node).chmod(0o640)
        linked = drop_in_of(cluster["b"])
        linked.symlink_to(linked.rename(cluster["b"].directory / "target.toml"))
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


def drop_in_of(node):
    return node.directory / "conf.d/rolled.toml"


def settings(lab):
    """Returns the text of the drop-in that the tests roll out, by host."""
    return {node.name: drop_in_of(node).read_text() for node in lab.living()}


def engine_pids(lab):
    return {n.name: next(u.pid for u in n.status().units if u.kind == "engine") for n in lab.living()}


def with_engine(text, **changes):
    """Returns a settings file's text with these changes of its engine."""
    return to_toml(merge(from_toml(text), {"engine": {"ref": changes}}))


def roll_out(lab, directory, new, *options):
    """Runs rollout.yml with this drop-in by host; returns its exit code and output."""
    template = directory / "rolled.toml.j2"
    template.write_text("{{ texts[inventory_hostname] }}")
    nodes = [lab[name] for name in new]
    return play("rollout.yml", nodes, directory, *options, kvtierd_drop_ins=[template], texts=new)


def roll_back(lab, directory, *options):
    return play("rollback.yml", lab.living(), directory, *options)


def play(playbook, nodes, directory, *options, **variables):
    write_inventory(directory, nodes, kvtierd_wait_args=WAIT, **variables)
    done = subprocess.run(
        [ANSIBLE, "-v", "-i", directory / "hosts.json", PLAYBOOKS / playbook, *options],
        env=os.environ | ansible_environment(directory),
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=500, check=False,
    )  # fmt: skip
    print(done.stdout)
    return done.returncode, done.stdout


def why_stopped(output):
    return output.partition("TASK [Stop the rollout]")[2].partition("fatal:")[2]


def assert_clean(lab):
    assert drop_in_of(lab["b"]).is_symlink()
    for node in lab.living():
        assert not node.client.preview_apply().stale_units
        assert node.inside(lambda node=node: node.ask(PROMPT)).usage
        assert drop_in_of(node).stat().st_mode & 0o777 == 0o640
        assert not list(node.directory.glob("*.before-rollout"))


def test_what_kvtierctl_does_now_is_refused_with_its_command(lab, tmp_path):
    node = lab["a"]
    old = node.settings.read_text()
    (tmp_path / "new.toml").write_text(old + "# new")
    for more in ({}, {"kvtierd_images": "engine:2"}, {"kvtierd_weights": {}}):
        code, output = play("rollout.yml", [node], tmp_path, kvtierd_template=tmp_path / "new.toml", **more)
        assert (code, "kvtierctl apply --cluster" in output, node.settings.read_text()) == (2, True, old)
    code, output = roll_back(lab, tmp_path)
    assert (code, "kvtierctl rollback --cluster" in output) == (2, True)


def test_a_good_change_reaches_every_host_in_order(lab, tmp_path):
    new, pids = (
        {n: with_engine(text, env={"GOOD": "1"}) for n, text in settings(lab).items()},
        engine_pids(lab),
    )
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
    new = {name: with_engine(text, env={"SECOND": "1"}) for name, text in old.items()}
    (tmp_path / "numpy.py").write_text("raise ImportError('a broken installation')")
    new["b"] = with_engine(new["b"], env={"PYTHONPATH": tmp_path})
    with load(lab["a"], lab["b"]):
        code, output = roll_out(lab, tmp_path, new)
    assert (code, settings(lab)) == (2, old | {"a": new["a"]})
    assert "does not start" in why_stopped(output)
    assert engine_pids(lab)["c"] == pids["c"]
    assert_clean(lab)

    pids = engine_pids(lab)
    assert (roll_back(lab, tmp_path)[0], settings(lab)) == (0, old)
    assert {name for name, _ in pids.items() - engine_pids(lab).items()} == {"a"}
    assert_clean(lab)


@pytest.mark.parametrize(
    ("args", "verdict", "why"),
    [
        pytest.param({"max-model-len": 64}, "bad", "clients:", id="refuses requests"),
        pytest.param({"max-queue": 9}, "unproven", "requests: 0 -> 0", id="no traffic"),
        pytest.param(None, None, "rolled.toml", id="invalid settings"),
    ],
)
def test_the_first_host_is_restored_and_no_other_is_touched(lab, tmp_path, args, verdict, why):
    old, pids = settings(lab), engine_pids(lab)
    new = {name: with_engine(text, args=args) if args else "not toml" for name, text in old.items()}
    with load(*([lab["a"]] if verdict == "bad" else [])):
        code, output = roll_out(lab, tmp_path, new)
    assert (code, settings(lab)) == (2, old)
    assert (f'"verdict": "{verdict}"' if verdict else "kvtierctl apply:") in output
    assert why in why_stopped(output)
    assert ('"rollback": {' in output) == (verdict == "bad")
    assert {name for name, _ in pids.items() - engine_pids(lab).items()} == ({"a"} if verdict else set())
    assert_clean(lab)


def test_only_the_operator_goes_back_to_an_earlier_key_file(lab, tmp_path):
    node = lab["a"]
    without_gateway = drop_in_of(node).read_text()
    for name in ("old.key", "new.key"):
        (tmp_path / name).write_text(name * 4)
        (tmp_path / name).chmod(0o600)
    gateway = {"gateway": {"nodes": ["a"], "api_key_file": tmp_path / "old.key", **gateway_ports()}}
    old = to_toml(merge(from_toml(without_gateway), gateway))
    drop_in_of(node).write_text(old)
    kvtierctl(node, "apply", "--wait", "--window", "0")
    new = with_engine(old.replace("old.key", "new.key"), env={"PYTHONMALLOC": "jemalloc"})

    code, output = roll_out(lab, tmp_path, {"a": new})
    assert (code, drop_in_of(node).read_text()) == (2, new)
    assert "nothing was taken back: that would restore gateway.api_key_file" in output

    assert (play("rollback.yml", [node], tmp_path)[0], drop_in_of(node).read_text()) == (0, old)
    drop_in_of(node).write_text(without_gateway)
    kvtierctl(node, "apply")
    lab.wait_well()
    assert_clean(lab)


def test_nothing_changes_on_a_rerun_in_check_mode_or_after_an_interrupted_run(lab, tmp_path):
    old, pids = settings(lab), engine_pids(lab)
    code, output = roll_out(lab, tmp_path, {"a": old["a"]})
    assert (code, "changed=0" in output) == (0, True)
    new = {"a": with_engine(old["a"], env={"NEVER": "1"})}
    assert roll_out(lab, tmp_path, new, "--check")[0] == 0
    saved = lab["a"].directory / "kvtierd.toml.before-rollout"
    saved.write_text("the last good settings")
    assert roll_out(lab, tmp_path, new)[0] == 2
    assert saved.read_text() == "the last good settings"
    saved.unlink()
    assert (settings(lab), engine_pids(lab)) == (old, pids)


def test_drop_ins_go_back_rollout_by_rollout(lab, tmp_path):
    source = tmp_path / "note.toml.j2"
    source.write_text("# {{ inventory_hostname }}")
    nodes = [lab["c"]]
    drop_in = lab["c"].directory / "conf.d/note.toml"
    assert play("rollout.yml", nodes, tmp_path, kvtierd_drop_ins=[source])[0] == 0
    assert (drop_in.read_text(), drop_in.stat().st_mode & 0o777) == ("# c", 0o640)
    assert play("rollout.yml", nodes, tmp_path, kvtierd_remove_drop_ins=["note.toml"])[0] == 0
    code, output = play("rollback.yml", nodes, tmp_path, "--check")
    assert (code, drop_in.exists()) == (0, False)
    assert f"To be restored: {drop_in}" in output
    for _ in range(2):  # the second changes nothing
        assert (play("rollback.yml", nodes, tmp_path)[0], drop_in.read_text()) == (0, "# c")
    assert (play("rollback.yml", nodes, tmp_path, kvtierd_earlier=True)[0], drop_in.exists()) == (0, False)


def test_hosts_that_are_named_together_share_a_turn(lab, tmp_path):
    together = {"kvtierd_together": "{{ 'alone' if inventory_hostname == 'b' else 'pair' }}"}
    code, output = roll_out(lab, tmp_path, settings(lab), "--forks", "1", "-e", json.dumps(together))
    assert code == 2
    assert "a, c must be changed together. Add --forks 2." in output


def test_a_rollout_that_ended_half_way_is_taken_back(lab, tmp_path):
    old = settings(lab)
    new = {"a": with_engine(old["a"], env={"HALF": "1"})}
    # Both apply and the way back fail on this option.
    assert roll_out(lab, tmp_path, new, "-e", "{kvtierd_wait_args: [--timeout, 0]}")[0] == 2
    drop_in_of(lab["a"]).write_text(new["a"])  # as if it had ended before it restored the file
    code, output = roll_out(lab, tmp_path, new)
    assert (code, "To undo it, run rollback.yml" in output) == (2, True)
    assert (roll_back(lab, tmp_path)[0], settings(lab)) == (0, old)
    assert_clean(lab)


def test_an_image_that_cannot_be_pulled_changes_no_host_and_no_tag_moves(lab, tmp_path):
    docker = StandInDocker(tmp_path)
    docker.complain("image inspect engine:2", "No such image")
    docker.complain("pull", "manifest unknown")
    variables = {"kvtierd_images": ["engine:1", "engine:2"], "kvtierd_container_client": str(docker.path)}
    old = settings(lab)
    code, output = roll_out(lab, tmp_path, {"a": old["a"] + "# new"}, "-e", json.dumps(variables))
    assert (code, settings(lab), docker.calls("pull")) == (2, old, [["pull", "engine:2"]])
    assert "engine:2 cannot be pulled: manifest unknown" in output


def test_pulling_an_image_applies_no_edit_that_waits(lab, tmp_path):
    docker = StandInDocker(tmp_path)
    docker.complain("image inspect", "No such image")
    node = lab["a"]
    old, pids = settings(lab)["a"], engine_pids(lab)
    drop_in_of(node).write_text(with_engine(old, env={"HALF_DONE": "1"}))
    code, _ = play(
        "rollout.yml", [node], tmp_path, kvtierd_images="engine:2", kvtierd_container_client=docker.path
    )
    drop_in_of(node).write_text(old)
    assert (code, docker.calls("pull"), engine_pids(lab)) == (0, [["pull", "engine:2"]], pids)
    assert_clean(lab)


@pytest.fixture(scope="class")
def parts(tmp_path_factory):
    """Both hosts read the weights through one link, as on a shared mount."""
    directory = tmp_path_factory.mktemp("parts")
    install_plugin(directory, "parts", MODULE)
    cluster = Cluster(2, STATIC)
    write_model(cluster.memory / "v1")
    write_model(cluster.memory / "v2", tuned=True)
    (cluster.memory / "model").symlink_to("v1")
    cluster.configure({"engine": {"ref": {"plugin": "parts", "model": cluster.memory / "model"}}})
    for node in cluster.nodes.values():
        node.write_drop_in("rolled", {})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(directory))
        with cluster:
            cluster.wait_well(180)
            yield cluster


class TestAnEngineOverTwoHosts:
    def texts(self, parts):
        model = str(parts.memory / "model")
        return [reference_texts(f"http://127.0.0.1:{node.engine_port}", model) for node in parts.living()]

    def switch(self, parts, directory, link, target, *options):
        weights = {str(parts.memory / link): target}
        return play("rollout.yml", parts.living(), directory, *options, kvtierd_weights=weights)

    @pytest.mark.parametrize(
        ("link", "target", "why"),
        [
            ("modle", "v2", "No engine of these hosts loads"),
            ("model", "v3", "v3 does not exist"),
            ("model", "v2", "Add --forks 2"),
        ],
    )
    def test_mistakes_change_nothing(self, parts, tmp_path, link, target, why):
        code, output = self.switch(parts, tmp_path, link, target, "--forks", "1")
        assert (code, os.readlink(parts.memory / "model")) == (2, "v1")
        assert why in output.partition("TASK [Check that the rollout can start]")[2]

    def test_one_host_asks_for_the_restart_that_brings_new_weights(self, parts, tmp_path):
        old = self.texts(parts)
        code, output = self.switch(parts, tmp_path, "model", "v2")
        assert (code, output.count('"restarted": ["kvtier-engine-ref"]')) == (0, 1)
        assert old[0] not in self.texts(parts)
        assert roll_back(parts, tmp_path)[0] == 0
        assert self.texts(parts) == old

    def test_both_hosts_go_back_if_one_fails(self, parts, tmp_path):
        old = settings(parts)
        new = {name: with_engine(text, args={"max-queue": 9}) for name, text in old.items()}
        pids = engine_pids(parts)
        code, output = roll_out(parts, tmp_path, new | {"b": "not toml"}, "-e", "kvtierd_window=0")
        assert (code, settings(parts), engine_pids(parts)) == (2, old, pids)
        assert "It failed on b: kvtierctl apply:" in why_stopped(output)

    def test_settings_reach_both_at_once_and_new_weights_need_a_new_weights_id(self, parts, tmp_path):
        new = {n: with_engine(text, weights_id="one") for n, text in settings(parts).items()}
        assert roll_out(parts, tmp_path, new, "-e", "kvtierd_window=0")[0] == 0
        assert not any(node.unit("engine-ref").stale for node in parts.living())
        pids = engine_pids(parts)
        code, output = self.switch(parts, tmp_path, "model", "v2")
        assert (code, os.readlink(parts.memory / "model"), engine_pids(parts)) == (2, "v1", pids)
        assert "would keep weights_id 'one'" in why_stopped(output)

        old = self.texts(parts)
        weights = json.dumps({"kvtierd_weights": {str(parts.memory / "model"): "v2"}})
        newer = {name: with_engine(text, weights_id="two") for name, text in new.items()}
        assert roll_out(parts, tmp_path, newer, "-e", weights)[0] == 0
        assert old[0] not in self.texts(parts)
