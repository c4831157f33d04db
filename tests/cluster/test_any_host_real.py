"""Any host from any host: ``--node``, ``switchover`` and ``engines`` on three nodes with TLS, and a witness.

The tests share one cluster, and the last two kill a host each.
"""

import json

import pytest

from tests.support.cluster_lab import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def lab():
    lab = Cluster(4, {"gateway": {"nodes": ["a"]}}, tls=True)
    peers = [{"name": name, "address": address} for name, address in lab.addresses.items()]
    peers[2]["voter"] = False
    peers[3]["witness"] = True
    lab.configure({"cluster": {"peers": peers}})
    with lab:
        wait_until(lambda: lab["b"].unit("engine-ref") and routed(lab["b"]) == 3, 40, lab.told, 0.5)
        yield lab


def routed(node):
    return sum(count.routed for count in node.status().gateway.counts)


def run(node, command, exits=(0,)):
    """Returns all that the command has printed."""
    done = node.kvtierctl(*command.split())
    print(f"{node.name}$ {command}\n{done.stdout}{done.stderr}")
    assert done.returncode in exits
    return done.stdout + done.stderr


def error_code(node, command, exit_code=1):
    return json.loads(run(node, f"{command} --json", [exit_code]))["error"]["code"]


def test_every_node_is_shown_from_any(lab):
    for name in "bc":
        assert json.loads(run(lab["b"], f"status --node {name} --json", [0, 1]))["node"] == name
    run(lab["b"], "status --node d", [0, 1])
    assert "is ready" in run(lab["d"], "why ref --node c")
    lab["c"].ask("hello")
    nodes = json.loads(run(lab["b"], "engines --json"))["nodes"]
    states = {node["name"]: [engine["state"] for engine in node["engines"]] for node in nodes}
    assert states == {"a": ["ready"], "b": ["ready"], "c": ["ready"], "d": []}
    assert "a witness" in run(lab["d"], "engines")


def ask_from_ca(lab, command):
    """Returns each node's row, by name."""
    done = lab.run_in_ca_directory(*command.split(), "--json")
    assert done.stderr == ""
    return {node["name"]: node for node in json.loads(done.stdout)["nodes"]}


def test_the_cluster_is_shown_in_the_cas_directory(lab):
    assert ask_from_ca(lab, "status --cluster")["c"]["engines_ready"] == 1
    assert [engine["state"] for engine in ask_from_ca(lab, "engines")["b"]["engines"]] == ["ready"]
    assert "engines: 3 of 3 ready" in lab.run_in_ca_directory("status", "--cluster").stdout
    assert "a *" in run(lab["b"], f"engines --ca {lab.memory / 'ca'}"), (
        "the first node is asked, not b's daemon"
    )


def test_whoever_takes_the_last_engine_of_a_model_is_warned(lab):
    a = lab["a"]
    warning = "no host in service serves"
    assert warning not in run(a, "maintenance begin b")
    assert warning not in run(a, "maintenance begin c")
    assert warning in run(a, "maintenance begin a")
    run(a, "maintenance end a")
    assert warning not in run(a, "stop ref --node c")
    assert f"{warning} " in (output := run(lab["b"], "stop ref --node a"))
    assert "kvtierctl start --node a ref brings it back" in output
    for name in "bc":
        run(a, f"maintenance end {name}")
    for name in "ac":
        run(a, f"start ref --node {name} --wait")


def test_mistakes_are_named(lab):
    assert error_code(lab["b"], "stop ref --node z") == "cluster.no-such-node"
    assert error_code(lab["b"], "stop ref --node d") == "cluster.witness"
    assert error_code(lab["b"], "stop nope --node c", 2) == "unit.unknown"
    assert error_code(lab["b"], "status --cluster --node c", 2) == "usage"


def test_orders_reach_only_the_named_node(lab):
    b, c = lab["b"], lab["c"]
    own_pid, old_pid = b.pid("engine-ref"), c.pid("engine-ref")
    run(b, "restart ref --node c --wait")
    assert c.pid("engine-ref") not in {0, old_pid}
    run(b, "drain ref --node c")
    assert c.unit("engine-ref").state == "stopped"
    run(b, "status --node c", [0, 1])
    run(b, "start --all --node c --wait")
    assert "kvtierctl why --node c" in run(b, "restart ref --node c --wait 0")
    assert b.pid("engine-ref") == own_pid
    assert " on b has ordered a drain" in run(b, "why ref --node c")
    wait_until(
        lambda: not c.status().pending_restarts and c.unit("engine-ref").state == "ready", 60, lab.told
    )


def test_a_follower_moves_the_master(lab):
    successor = "b" if lab["c"].status().master == "a" else "a"
    assert f"{successor} is the master, epoch" in run(lab["c"], f"switchover {successor}")
    assert f"{successor} is the master already" in run(lab["c"], f"switchover {successor}", [1])


def test_a_lost_host_is_named_and_its_engine_is_not_counted(lab):
    a, b = lab["a"], lab["b"]
    wait_until(lambda: routed(b) == 3, 60, lab.told)
    lab["c"].kill_host()
    assert error_code(b, "status --node c") == "cluster.unreachable"
    assert "! c " in run(b, "engines", [1])
    seen = set()

    def is_out():
        seen.update(worker.state for worker in a.status().gateway.workers if worker.node == "c")
        return "out" in seen

    wait_until(is_out, 60, lab.told, 0.3)
    assert "joining" not in seen
    wait_until(lambda: routed(b) == 2, 30, lab.told)


def test_a_lost_voter_with_the_gateway_is_the_only_node_with_problems(lab):
    run(lab["b"], "maintenance begin c")
    run(lab["b"], "switchover b", [0, 1])
    lab["a"].kill_host()
    expected = {"cluster.no-answer", "cluster.voter-unreachable", "gateway.unconfirmed"}

    def list_codes():
        nodes = ask_from_ca(lab, "status --cluster")
        return {name: {record["code"] for record in node["problem_records"]} for name, node in nodes.items()}

    wait_until(lambda: list_codes() == {"a": expected, "b": set(), "c": set(), "d": set()}, 90, list_codes, 2)
    done = lab.run_in_ca_directory("status", "--cluster")
    assert done.returncode == 1
    assert "see above" not in done.stdout
