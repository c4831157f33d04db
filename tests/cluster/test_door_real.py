"""Real nodes in network namespaces, whose gateways reach each other's engines through the doors."""

import contextlib
import http.client
import json
import os
import secrets
import subprocess
import sys
import tarfile
import time

import pytest

from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.cluster.mixed_cluster import MixedCluster
from tests.gateway import keyed_engine
from tests.support import netns_lab
from tests.support.between_hosts import add_container, capture_cable
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors
from tests.support.gateway_lab import wait_for_workers
from tests.support.nodes import from_toml, merge, to_toml
from tests.support.strangers import NOBODY, accepts, as_account, list_listeners, nft
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.root, pytest.mark.timeout(900)]

DOOR_PORT = 5502
STRANGER, CONTAINER = 3, 4  # the first is also the CA's host
FIREWALL = (
    "table inet theirs { chain in { type filter hook input priority 0; iifname eth0 tcp dport 5502 drop; }; }"
)


@pytest.fixture
def network():
    if why := netns_lab.why_not() or netns_lab.why_no_filter():
        pytest.skip(why)
    with netns_lab.NetLab(4) as lab:
        yield lab


def write_private(path, text):
    path.write_text(text)
    path.chmod(0o600)
    return path


def gateway_url(node):
    return f"http://127.0.0.1:{node.read_settings()['gateway']['port']}"


def read_gateway_metrics(node):
    return node.inside(lambda: get("127.0.0.1", node.read_settings()["gateway"]["metrics_port"], "/metrics"))


def get(address, port, path):
    """Returns the page; "" without one."""
    with contextlib.suppress(OSError, http.client.HTTPException):
        with contextlib.closing(http.client.HTTPConnection(address, port, timeout=2)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode(errors="replace")
    return ""


def wait_served(lab, engines):
    for node in lab.living():
        wait_until(lambda node=node: node.unit("gateway-main"), 60, lab.told)
        wait_for_workers(node, engines, 120)


@contextlib.contextmanager
def clients_of(node, headers=None):
    """Yields steady clients on the node. Their threads inherit its network."""
    url = gateway_url(node)
    expected = {
        prompt: node.inside(lambda p=prompt: ask(url, p, headers=headers)).text for prompt in ("hi", "ho")
    }
    load = Load(url, expected, clients=2, pause_seconds=0.3)
    load.headers = headers or {}
    node.inside(load.__enter__)
    try:
        yield load
    finally:
        load.__exit__()


class Plants:
    """The secrets of two hosts, and a stranger's search for them."""

    def __init__(self, network, directory):
        names = ("team's key", "engine's key", "prompt", "revision's value")
        self.texts = {name: f"p{secrets.token_hex(12)}" for name in names}
        self.headers = {"Authorization": f"Bearer {self.texts[names[0]]}"}
        self.network = network
        self.directory = directory
        engine_key = self.texts["engine's key"]
        self.settings = {
            "gateway": {
                "api_key_file": write_private(directory / "gateway.key", self.texts[names[0]]),
                "policy": "round_robin",
            },
            "engine": {
                "ref": {
                    "plugin": "keyed",
                    "model": "refengine",
                    "api_key_file": write_private(directory / "engine.key", engine_key),
                    "args": {"config": write_private(directory / "engine.yaml", f"api-key: {engine_key}\n")},
                }
            },
        }

    def search(self, lab):
        """Returns each place with what was found there. ``b`` is stopped afterwards."""
        a, b = lab["a"], lab["b"]
        with capture_cable(self.network, b.number) as packets:
            for _ in range(4):
                answer = b.inside(lambda: ask(gateway_url(b), self.texts["prompt"], headers=self.headers))
                assert not answer.error
            self._send_revision(lab)
        assert len(packets) > 10_000
        sources = {"cable": packets.decode("latin-1"), "bundle": self._read_bundle(b)}
        sources["public files"] = "".join(
            path.read_bytes().decode("latin-1")
            for node in (a, b)
            for path in node.directory.glob("state/**/*")
            if path.is_file() and path.stat().st_mode & 0o004
        )
        sources["peer's reports"] = json.dumps(
            json.loads((b.directory / "state/gateway-workers.json").read_text())["nodes"]["a"]
        )
        found = {
            (place, name)
            for place, text in sources.items()
            for name, plant in self.texts.items()
            if plant in text
        }

        def reaches_engine(host, uid):
            address = self.network.address(a.number)
            return self.network.inside(
                host, lambda: as_account(uid, lambda: get(address, a.engine_port, "/metrics"))
            )

        assert self.network.inside(CONTAINER, lambda: accepts(self.network.address(a.number), 5500))
        ways = {"account": reaches_engine(b.number, NOBODY), "container": reaches_engine(CONTAINER, 0)}
        b.client.stop_all()
        wait_until(lambda: "kvtierd" not in nft(self.network.enter(b.number), "list", "tables"), 60, lab.told)
        ways["stopped peer"] = reaches_engine(b.number, NOBODY)
        return found | {(place, "engine") for place, page in ways.items() if page}

    def share_settings(self, lab):
        """Gives the nodes the CA's file, which has a plant. What sets them apart goes into a drop-in."""
        settings = lab["a"].read_settings()
        shared = {
            "cluster": merge(settings["cluster"], {"tls": None}),
            "gateway": settings["gateway"],
            "pool": {"dram": settings["pool"]["dram"]},
            "engine": {"ref": {"plugin": "keyed", "env": {"SITE_LICENCE": self.texts["revision's value"]}}},
        }
        for node in lab.nodes.values():
            own = node.read_settings()
            node.write_drop_in(
                "host", merge(own, {"gateway": None}) | {"cluster": {"tls": own["cluster"]["tls"]}}
            )
            write_private(node.settings, to_toml(shared))
            kvtierctl(node, "revisions", "allow")
        write_private(lab.memory / "ca/kvtierd.toml", to_toml(shared))

    def _send_revision(self, lab):
        copy = lab.memory / "ca/kvtierd.toml"
        change = {"meta": {"client_users": [str(4000 + secrets.randbelow(1000))]}}  # it restarts nothing
        copy.write_text(to_toml(merge(from_toml(copy.read_text()), change)))
        argv = [*self.network.enter(STRANGER), sys.executable, "-m", "kvtierd.cli", "apply", "--cluster"]
        done = subprocess.run(argv, cwd=copy.parent, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        wait_until(
            lambda: all(n.settings.read_text() == copy.read_text() for n in lab.nodes.values()), 90, lab.told
        )

    def _read_bundle(self, node):
        file = self.directory / f"{time.monotonic_ns()}.tar.gz"
        node.kvtierctl("support-bundle", "--output", str(file))
        with tarfile.open(file) as bundle:
            return "".join(
                bundle.extractfile(each).read().decode("latin-1") for each in bundle if each.isfile()
            )


def problems_of(node, code):
    return [each for each in node.status().problem_records if each.code == code]


def has_direct_way(node):
    return any("does not come through the door" in note for note in node.status().notes)


def engine_address(network, node):
    listeners = list_listeners(network.enter(node.number))
    return {address for address, port in listeners if port == node.engine_port}


def test_an_upgrade_cuts_off_no_client_and_then_a_stranger_finds_nothing(network, tmp_path, monkeypatch):
    keyed_engine.install(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    plants = Plants(network, tmp_path)
    add_container(network, 2, CONTAINER)
    with MixedCluster(tmp_path, plants.settings, hosts=network, tls=True) as lab:
        a, b = lab.nodes.values()
        plants.share_settings(lab)
        for name in lab.nodes:
            lab.start_release(name, PREVIOUS_RELEASE)
        wait_served(lab, 2)
        assert plants.search(lab) == {
            ("cable", "prompt"),
            ("cable", "engine's key"),
            ("peer's reports", "engine's key"),
            ("container", "engine"),
            ("stopped peer", "engine"),
        }, "the control"
        kvtierctl(b, "start", "--all")
        wait_served(lab, 2)
        engines = [node.pid("engine-ref") for node in (a, b)]
        nft(network.enter(a.number), FIREWALL)

        with clients_of(a, plants.headers) as at_a, clients_of(b, plants.headers) as at_b:

            def serve_on():
                wait_served(lab, 2)
                at_a.wait_for_more(6)
                at_b.wait_for_more(6)

            # A new gateway reaches the engines of 0.7.0.
            lab.run_release("b", "checkout")
            kvtierctl(b, "restart", "gateway")
            serve_on()

            # A door that the firewall hides is a problem, and the direct way stays.
            lab.run_release("a", "checkout")
            (problem,) = wait_until(lambda: problems_of(b, "gateway.door-closed"), 60, lab.told)
            assert f"{network.address(a.number)}:{DOOR_PORT}" in problem.message
            assert [node.pid("engine-ref") for node in (a, b)] == engines
            serve_on()

            # A gateway of 0.7.0 reaches an engine that has moved to loopback.
            kvtierctl(b, "restart", "engine-ref")
            assert engine_address(network, b) == {"127.0.0.1", network.address(b.number)}
            serve_on()
            lab.run_release("b", "checkout")
            serve_on()
            assert has_direct_way(a)
            assert has_direct_way(b)

            nft(network.enter(a.number), "delete table inet theirs")
            kvtierctl(a, "restart", "gateway")
            wait_until(lambda: not any(map(has_direct_way, (a, b))), 150, lab.told)
            kvtierctl(b, "restart", "door")
            serve_on()
        assert errors([*at_a.answers, *at_b.answers]) == []
        assert not problems_of(b, "gateway.door-closed")
        assert engine_address(network, b) == {"127.0.0.1"}
        # Also while an engine still listens where 0.7.0 has put it.
        assert engine_address(network, a) == {"0.0.0.0"}
        assert plants.search(lab) == set()


def wait_for_chooser(nodes, host):
    line = f'kvtierd_gateway_chooser{{host="{host}"}}'
    wait_until(lambda: all(line in read_gateway_metrics(node) for node in nodes), 60, f"{host} chooses")


def test_without_certificates_doors_outlive_daemons_and_a_silent_chooser_until_their_host_leaves(network):
    with Cluster(3, STATIC, {"cluster": {"master": "b"}, "gateway": {}}, hosts=network) as lab:
        a, b, c = lab.nodes.values()
        wait_served(lab, 3)
        wait_for_chooser((a, b, c), network.address(a.number))
        assert [engine_address(network, node) for node in (a, b, c)] == [{"127.0.0.1"}] * 3
        assert not any(map(has_direct_way, (a, b, c)))

        def count_cached(node, prompt):
            answer = node.inside(lambda: ask(gateway_url(node), prompt))
            assert not answer.error
            return answer.usage["kvtier"]["l1_tokens"]

        for node in (a, b, c):
            node.stop_daemon()
        for number in range(6):
            prompt = f"{number} is the first entry of a list that goes on and on. " * 6
            count_cached(b, prompt)
            assert count_cached(c, prompt) > 0, "the second turn finds the L1 of the first"
        for node in (a, b, c):
            node.start_daemon()
        wait_served(lab, 3)

        network.blackhole(a.number)
        with clients_of(b) as load:
            wait_for_chooser((b, c), network.address(b.number))
            load.wait_for_more(10)
        assert errors(load.answers) == []
        network.heal(a.number)
        wait_for_chooser((a, b, c), network.address(a.number))

        # The gateway of a host that has left runs on, and keeps its list.
        a.stop_daemon()
        peers = [peer for peer in b.read_settings()["cluster"]["peers"] if peer["name"] != "a"]
        for node in (b, c):
            node.configure({"cluster": {"peers": peers}})
            kvtierctl(node, "apply")
        wait_until(lambda: read_gateway_metrics(a).count('"} 0.0') >= 2, 60, lambda: read_gateway_metrics(a))
        wait_for_chooser((b, c), network.address(b.number))


def test_a_second_gateway_and_a_change_of_the_door_restart_no_engine_and_fail_no_request(network):
    settings = {"gateway": {"nodes": ["a"], "policy": "round_robin"}, "engine": {"ref": {"port": 8000}}}
    with Cluster(2, STATIC, settings, {"meta": {"metrics_port": 8001}}, hosts=network) as lab:
        a, b = lab.nodes.values()
        wait_until(lambda: a.unit("gateway-main"), 60, lab.told)
        wait_for_workers(a, 2, 120)
        engines = [node.pid("engine-ref") for node in (a, b)]
        with clients_of(a) as load:
            for change in ({"nodes": ["a", "b"]}, {"policy": "cache_aware"}):
                lab.configure({"gateway": change})
                for node in (a, b):
                    assert "failed requests   none" in kvtierctl(node, "apply", "--wait", "--window", "0")
                wait_served(lab, 2)
                load.wait_for_more(6)
        assert errors(load.answers) == []
        assert [node.pid("engine-ref") for node in (a, b)] == engines
        b.configure({"gateway": {"door_port": 6502}})
        assert "since it closes its port" in kvtierctl(b, "apply", "--wait", "--window", "0")
        wait_until(lambda: "6502" in (a.directory / "state/gateway/relay.json").read_text(), 30, lab.told)
        wait_served(lab, 2)
