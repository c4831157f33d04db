"""The packet filter of real nodes, each in a network namespace, against another account and another host."""

import functools
import http.client
import os
import shutil

import pytest

from tests.support import netns_lab
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import ask
from tests.support.gateway_lab import wait_for_workers
from tests.support.strangers import NOBODY, accepts, as_account, list_listeners, nft
from tests.support.waiting import PATIENCE_SECONDS, wait_until

pytestmark = [pytest.mark.real, pytest.mark.root, pytest.mark.timeout(600)]

KEY = "a-key-" * 4
STRANGER = 3  # the host that is no peer
FOREIGN_TABLE = "table inet theirs { chain input { type filter hook input priority 0; tcp dport 1 drop; }; }"


@pytest.fixture
def network():
    if why := netns_lab.why_not() or netns_lab.why_no_filter():
        pytest.skip(why)
    with netns_lab.NetLab(3) as lab:
        yield lab


@pytest.fixture
def keyed(tmp_path):
    key_file = tmp_path / "gateway.key"
    key_file.write_text(KEY)
    key_file.chmod(0o600)
    return {"gateway": {"host": "0.0.0.0", "api_key_file": key_file}}


def reaches(network, host, uid, address, port):
    return network.inside(host, lambda: as_account(uid, lambda: accepts(address, port)))


def name_ports(node):
    settings = node.read_settings()
    return {port: f"meta.{key}" for key, port in node.ports.items()} | {
        node.engine_port: "engine",
        settings["gateway"]["port"]: "gateway",
        settings["gateway"]["metrics_port"]: "gateway's metrics",
        int(settings["observe"]["exporter"].rpartition(":")[2]): "status page",
        5500: "peers",
        5501: "endpoint for peers",
        5502: "door",
        5503: "door's health",
    }


def scan(network, node, peer):
    """Tries every listening port of the node. Returns what each kind of stranger reaches; unknown ports by number."""
    names = name_ports(node)
    outside = network.address(node.number)
    reached = {"account": set(), "peer's account": set(), "host": set()}
    for address, port in list_listeners(network.enter(node.number)):
        local = ("127.0.0.1", outside) if address in {"0.0.0.0", "*"} else (address,)
        tries = [("account", node.number, NOBODY, each) for each in local]
        tries += [("peer's account", peer.number, NOBODY, outside), ("host", STRANGER, 0, outside)]
        for who, host, uid, target in tries:
            if reaches(network, host, uid, target, port):
                reached[who].add(names.get(port, port))
    return reached


def gateway_status(node, headers):
    url = f"http://127.0.0.1:{node.read_settings()['gateway']['port']}"
    return node.inside(lambda: ask(url, "hi", headers=headers)).status


def http_status(node, port, method, path):
    """Returns the status with which a port on the node's loopback answers another account."""

    def get():
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        connection.request(method, path)
        return connection.getresponse().status

    return node.inside(lambda: as_account(NOBODY, get))


def tables(network, node):
    return nft(network.enter(node.number), "list", "tables").splitlines()


def wait_served(lab):
    lab.wait_well()
    for node in lab.nodes.values():
        wait_for_workers(node, 2)


def test_strangers_reach_only_the_ports_that_ask_for_a_key_or_hold_no_secret(network, keyed):
    with Cluster(2, STATIC, keyed, hosts=network, tls=True) as lab:
        nft(network.enter(1), FOREIGN_TABLE)
        foreign = nft(network.enter(1), "list", "table", "inet", "theirs")
        wait_served(lab)
        a, b = lab.nodes.values()
        from_outside = {"gateway", "peers", "endpoint for peers", "door"}
        for node, peer in ((a, b), (b, a)):
            reached = scan(network, node, peer)
            assert reached["host"] == reached["peer's account"] == from_outside
            assert reached["account"] == {
                "gateway",
                "gateway's metrics",
                "status page",
                "peers",
                "door",
                "door's health",
            }
            assert gateway_status(node, {}) == 401
            assert gateway_status(node, {"Authorization": f"Bearer {KEY}"}) == 200
            assert reaches(network, node.number, 0, "127.0.0.1", node.engine_port)
            assert not [note for note in node.status().notes if "filter" in note]
        assert nft(network.enter(1), "list", "table", "inet", "theirs") == foreign

        # The table outlives the daemon. Without it, the same scan finds everything: the control.
        a.stop_daemon()
        assert scan(network, a, b)["host"] == from_outside - {"peers"}
        nft(network.enter(1), "flush", "ruleset")
        reached = scan(network, a, b)
        assert {"engine", "meta.port", "meta.backend_port", "meta.metrics_port"} <= reached["account"]
        assert "engine" not in reached["host"] | reached["peer's account"]

        def is_closed():
            return not reaches(network, 1, NOBODY, "127.0.0.1", a.ports["metrics_port"])

        a.start_daemon()
        wait_until(is_closed, PATIENCE_SECONDS, "the table of the new daemon")
        wait_served(lab)
        nft(network.enter(1), "flush", "ruleset")
        wait_until(lambda: "filter.restored" in {event.kind for event in a.client.events()}, PATIENCE_SECONDS)
        assert is_closed()

        # Further networks and users need no restart.
        pids = {unit.id: unit.pid for unit in a.status().units}
        allowed = [f"{network.address(STRANGER)}/32", network.address(2)]
        a.configure({"engine": {"ref": {"allow_from": allowed}}})
        kvtierctl(a, "apply")
        for host in (STRANGER, 2):
            is_reached = functools.partial(reaches, network, host, NOBODY, network.address(1), a.engine_port)
            wait_until(is_reached, PATIENCE_SECONDS, f"allow_from admits host {host}")
        assert not reaches(network, 1, NOBODY, "127.0.0.1", a.engine_port)
        a.configure({"meta": {"client_users": ["nobody"]}})
        kvtierctl(a, "apply")
        wait_until(lambda: not is_closed(), PATIENCE_SECONDS, "client_users admits the account")
        assert {unit.id: unit.pid for unit in a.status().units} == pids

        kvtierctl(b, "stop", "--all")
        assert tables(network, b) == []
        kvtierctl(b, "start", "--all")
        wait_served(lab)
        assert "engine" not in scan(network, b, a)["host"]


def test_without_the_filter_the_door_serves_but_opens_no_plain_port(network, tmp_path, monkeypatch):
    broken = tmp_path / "broken"
    broken.touch()
    wrapper = tmp_path / "nft"
    wrapper.write_text(
        f'#!/bin/sh\n[ -e {broken} ] && echo "no module" >&2 && exit 1\nexec {shutil.which("nft")} "$@"\n'
    )
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    settings = {"gateway": {"nodes": ["a"]}, "engine": {"ref": {"allow_from": [network.address(STRANGER)]}}}
    with Cluster(2, STATIC, settings, hosts=network) as lab:
        a, b = lab.nodes.values()
        wait_until(lambda: a.unit("gateway-main"), 60, lab.told)
        wait_for_workers(a, 2, 120)
        assert "filter.engines-on-loopback" in {problem.code for problem in b.status().problem_records}
        assert any("nft: no module" in note for note in b.status().notes)
        is_reached = functools.partial(reaches, network, STRANGER, 0, network.address(2), b.engine_port)
        assert not is_reached()

        broken.unlink()
        wait_until(is_reached, 60, lab.told)
        # Without a key it is open to the accounts of its host, but not to a peer.
        assert reaches(network, 2, NOBODY, "127.0.0.1", b.engine_port)
        assert not reaches(network, 1, 0, network.address(2), b.engine_port)
        assert a.unit("door-main") is None  # no other node has a gateway
