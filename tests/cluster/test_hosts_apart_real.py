"""Real daemons, each with its own files: a host that has missed a change is named, and one that is out is not."""

import pytest

from tests.support.cluster_lab import ENGINE, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.gateway_lab import wait_for_workers
from tests.support.nodes import gateway_ports
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

APPLY = ("apply", "--wait", "--window", "0")


def write_key(node, key):
    file = node.directory / "api.key"
    file.write_text(key * 8)
    file.chmod(0o600)
    return str(file)


@pytest.fixture(scope="module")
def lab():
    cluster = Cluster(3, {"gateway": {"nodes": ["a", "b"]}}, tls=True)
    for node in cluster.nodes.values():
        node.configure({"gateway": {"api_key_file": write_key(node, "old-key-"), **gateway_ports()}})
    with cluster:
        cluster.wait_well()
        wait_for_workers(cluster["a"], 3)
        yield cluster


def wait_for_codes(node, expected):
    """Waits until the cluster's status has exactly these problems, as pairs of node and code."""

    def codes():
        nodes = node.client.cluster_status().nodes
        return {(each.name, record.code) for each in nodes for record in each.problem_records}

    wait_until(lambda: codes() == expected, 40, lambda: str(codes()), 0.5)
    done = node.kvtierctl("status", "--cluster")
    print(done.stdout)
    assert done.returncode == bool(expected), done.stdout


def words_of_status(node):
    return " ".join(node.kvtierctl("status").stdout.split())


def counts(node):
    return {row.model: (row.ready_engines, row.engines) for row in node.client.cluster_status().models}


def test_a_gateway_that_keeps_a_withdrawn_key_is_named(lab):
    wait_for_codes(lab["c"], set())
    write_key(lab["a"], "new-key-")
    write_key(lab["b"], "new-key-")
    kvtierctl(lab["a"], *APPLY)
    wait_for_codes(lab["c"], {("a", "cluster.keys-differ"), ("b", "cluster.keys-differ")})
    kvtierctl(lab["b"], *APPLY)
    wait_for_codes(lab["c"], set())


def test_a_host_that_lacks_an_engine_or_has_other_weights_is_named(lab):
    def apply_coder(name, version):
        coder = {
            "plugin": "refengine",
            "nodes": ["a", "c"],
            "model": "coder",
            "weights_id": version,
            **ENGINE,
        }
        lab[name].configure({"engine": {"coder": coder}})
        kvtierctl(lab[name], *APPLY)

    apply_coder("a", "v1")
    wait_for_codes(lab["b"], {("c", "cluster.engine-missing")})
    wait_until(lambda: counts(lab["b"])["coder"] == (1, 2), 30, lambda: str(counts(lab["b"])))
    for node in lab.nodes.values():
        wait_until(lambda n=node: "coder 1 of 2" in words_of_status(n), 30, node.describe)
    apply_coder("c", "v2")
    wait_for_codes(lab["b"], {("a", "cluster.weights-differ"), ("c", "cluster.weights-differ")})
    apply_coder("c", "v1")
    wait_for_codes(lab["b"], set())
    wait_until(lambda: counts(lab["b"])["coder"] == (2, 2), 30, lambda: str(counts(lab["b"])))


def test_a_dead_host_that_is_out_raises_no_alarm_until_a_model_has_no_engine(lab):
    """It goes on from the last test: coder runs on a and c."""
    if lab.master() != "a":
        kvtierctl(lab[lab.master()], "switchover", "a")
    lab["c"].kill_host()
    wait_for_codes(lab["b"], {("c", "cluster.no-answer"), ("c", "cluster.voter-unreachable")})
    assert lab["b"].kvtierctl("peers").returncode == 1
    assert "not among the peers" in lab["b"].kvtierctl("maintenance", "begin", "nobody").stderr

    print(lab["b"].kvtierctl("maintenance", "begin", "c", "--reason", "a new card").stdout)
    wait_for_codes(lab["b"], set())
    wait_until(lambda: counts(lab["b"])["coder"] == (1, 1), 30, lambda: str(counts(lab["b"])))
    for verb in ("peers", "status"):
        done = lab["a"].kvtierctl(verb)
        print(done.stdout)
        assert (done.returncode, "c is out for maintenance" in done.stdout) == (0, True)

    for name in "ab":
        lab[name].stop_daemon()
    for name in "ab":
        lab[name].start_daemon()
    master = lab.master()
    wait_for_codes(lab["b"], set())
    kvtierctl(lab["a"], "stop", "coder")
    wait_for_codes(lab["b"], {(master, "cluster.model-out")})
    kvtierctl(lab["a"], "start", "coder", "--wait")

    kvtierctl(lab["a"], "maintenance", "end", "c")
    wait_for_codes(lab["b"], {("c", "cluster.no-answer"), ("c", "cluster.voter-unreachable")})
