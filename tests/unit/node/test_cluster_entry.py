"""A node's name and [cluster]: another node's state is set aside, and a change is checked first and applied whole."""

import json
import socket
from types import SimpleNamespace

import pytest
import trustme

from kvtierd.cluster.coordination import LEASE_EPOCH_FILE, make_coordination
from kvtierd.cluster.coordinators.lease import elector_config
from kvtierd.cluster.election.epoch_store import EpochStore, SeenEpochStore
from kvtierd.cluster.election.messages import EpochState
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.server import RpcHandlers
from kvtierd.cluster.preflight import read_stored_voter
from kvtierd.errors import ClusterError, PlanError
from kvtierd.node import apply as apply_module
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.joining.cluster_entry import ClusterEntry
from kvtierd.plan.units import ENDPOINT_ID
from kvtierd.pool.link import PoolLink
from tests.support.cluster_lab import Loopback
from tests.support.mentions import raises_code
from tests.support.node_lab import event_messages, node_from_file
from tests.support.nodes import merge, to_toml
from tests.unit.cluster.certificates_lab import put, yesterday

pytestmark = pytest.mark.slow

HISTORY = {"history.json", "endpoint-state.json"}
OF_THE_HOST = {"disks.json", "tier.json", "identities.json", "cluster/master.json"}


class Host:
    """A directory with settings and state, in which daemons without processes start one after the other."""

    def __init__(self, directory):
        self.directory = directory
        self.state = directory / "state"
        self.state.mkdir()
        self.addresses = Loopback()
        self.forgotten = 0
        self.settings = {
            "node": {"series": "emulated", "name": "a"},
            "paths": {name: directory / name for name in ("state", "runtime", "logs")},
            "pool": {"dram": "64MiB", "host_reserve": "1MiB"},
            "cluster": {"mode": "lease", "name": "prod", "insecure": True, "peers": self.peers("abc")},
        }

    def peers(self, names):
        return [{"name": name, "address": self.addresses.address(n)} for n, name in enumerate(names, 1)]

    def edit(self, **changes):
        self.settings = merge(self.settings, changes)
        (self.directory / "s.toml").write_text(to_toml(self.settings))

    def turn_tls_on(self):
        files = {"ca": "ca.pem", "cert": "node.pem", "key": "node.key"}
        self.edit(cluster={"insecure": None, "tls": {k: self.directory / v for k, v in files.items()}})

    async def start(self, running=()):
        """Does what a daemon does before its first plan. Returns whether it would join."""
        self.node = node_from_file(self.directory / "s.toml")
        self.node.supervisor.run(running)
        self.entry = ClusterEntry(self.node, self._forget)
        self.applier = SettingsApplier(self.node, PoolLink(self.node).follow_plan, entry=self.entry)
        self.entry.restore_plan()
        name = await self.entry.admit()
        if name is not None:
            self.node.membership.join(
                make_coordination(self.node.settings, name, lambda: NodeFacts(name), RpcHandlers())
            )
        return name is not None

    def _forget(self):
        self.forgotten += 1

    def endpoint_config(self):
        return json.loads((self.state / "conf/endpoint.json").read_text())

    def restarts(self):
        return [restart.unit for restart in self.node.restarts.pending()]

    def set_aside(self):
        return {path.name.partition(".of-a-")[0] for path in self.directory.rglob("*.of-a-*")}


@pytest.fixture
async def host(tmp_path, monkeypatch):
    """The node a, which has planned, joined, voted and started its units."""
    monkeypatch.setattr(apply_module, "prepare_emulation", lambda _: None)
    made = Host(tmp_path)
    made.edit()
    assert await made.start()
    await made.applier.reload(False)
    made.units = made.node.plan.units
    made.node.supervisor.run(made.units)
    config = elector_config(made.node.settings.cluster, "a")
    EpochStore(made.state / "cluster/epoch.json", config).save(
        EpochState(7, promise_seconds=1, incarnation=1)
    )
    SeenEpochStore(made.state / "cluster/seen-epoch.json", "prod").try_follow(7, "a")
    for name in HISTORY | OF_THE_HOST:
        (made.state / name).write_text("{}")
    (tmp_path / "runtime").mkdir(exist_ok=True)
    (tmp_path / "runtime" / LEASE_EPOCH_FILE).write_text("7")
    return made


async def test_a_node_keeps_its_own_state_and_restarts_nothing(host):
    assert await host.start(host.units)
    await host.applier.reload(False)
    assert (host.set_aside(), host.forgotten, host.restarts(), read_stored_voter(host.state)) == (
        set(),
        0,
        [],
        "a",
    )


async def test_a_clone_joins_under_its_own_name_and_sets_only_the_other_name_aside(host):
    host.edit(node={"name": "b"})
    assert await host.start()
    assert (host.node.membership.name, host.node.plan) == ("b", None)
    assert host.set_aside() == {*HISTORY, "epoch.json", LEASE_EPOCH_FILE}
    assert all(
        (host.state / name).exists() for name in {*OF_THE_HOST, "cluster/seen-epoch.json", "plan.json"}
    )
    await host.applier.reload(False)
    assert (host.node.name, host.endpoint_config()["node"], host.forgotten) == ("b", "b", 1)
    (sentence,) = event_messages(host.node, "state.foreign")
    assert sentence.startswith("this node is b, but")


async def test_votes_name_the_owner_when_the_plan_is_lost(host):
    (host.state / "plan.json").unlink()
    host.edit(node={"name": "b"})
    assert await host.start()
    assert host.set_aside() >= {*HISTORY, "epoch.json"}


async def test_a_renamed_host_keeps_its_units_and_restarts_only_the_endpoint(host):
    host.edit(node={"name": "x"}, cluster={"peers": host.peers("xbc")})
    assert await host.start(host.units)
    assert (host.node.name, host.node.plan.units) == ("x", host.units)
    assert (host.state / "endpoint-state.json").exists(), "the running endpoint owns it"
    await host.applier.reload(False)
    assert host.restarts() == [ENDPOINT_ID]


async def test_a_standalone_host_with_another_name_keeps_everything(host):
    host.edit(cluster=None)
    await host.start()
    await host.applier.reload(False)
    units = host.node.plan.units
    host.edit(node={"name": "x"})
    await host.start(units)
    assert (host.node.name, host.node.plan.master, host.node.plan.units) == ("x", "x", units)
    await host.applier.reload(False)
    assert (host.set_aside(), host.restarts()) == (set(), [])


@pytest.mark.parametrize(("name", "cause"), [("b", "cannot listen at"), ("typo", "is not among the peers")])
async def test_a_host_that_cannot_be_the_named_node_stays_outside_and_keeps_its_votes(host, name, cause):
    host.edit(node={"name": name})
    with socket.create_server((host.addresses.address(2), 5500)):  # the real b
        assert not await host.start(host.units)
        assert cause in host.entry.problems()[0].text
        with pytest.raises((ClusterError, PlanError), match=cause):
            await host.applier.reload(False)
    assert (host.set_aside(), host.node.name, host.endpoint_config()["node"]) == (set(), name, "a")
    assert host.entry.problems() == [], "the refused plan says it already"


async def test_a_node_whose_place_is_not_free_yet_plans_and_joins_later(host):
    with socket.create_server((host.addresses.address(1), 5500)):
        assert not await host.start()
        await host.applier.reload(False)
        assert "write the copy's own [node] name" in host.entry.problems()[0].text
    assert await host.entry.admit() == "a"
    assert (host.entry.problems(), host.set_aside()) == ([], set())


@pytest.mark.parametrize(("peer", "is_foreign"), [("a", False), ("b", True)])
async def test_a_name_that_depends_on_a_late_address_is_not_guessed(host, monkeypatch, peer, is_foreign):
    interfaces = {}
    monkeypatch.setattr("psutil.net_if_addrs", lambda: interfaces)
    host.edit(node={"name": None})
    assert not await host.start()
    assert (host.node.name, host.set_aside()) == (socket.gethostname(), set())
    interfaces["eth0"] = [SimpleNamespace(address=host.addresses.address("ab".index(peer) + 1))]
    assert await host.entry.admit() == peer
    assert ("epoch.json" in host.set_aside(), host.node.name) == (is_foreign, "" if is_foreign else "a")


async def test_a_copy_that_gets_its_name_by_apply_sets_the_state_aside_before_its_plan(host):
    with socket.create_server((host.addresses.address(1), 5500)):
        assert not await host.start()
        await host.applier.reload(False)
        host.edit(node={"name": "b"})
        await host.applier.preview()
        assert host.set_aside() == set()
        await host.applier.reload(True)
        assert await host.entry.admit() == "b"
    assert host.set_aside() >= {*HISTORY, "epoch.json"}


def misspell_the_name(host):
    host.edit(cluster={"name": "prud"})


def use_another_nodes_certificate(host):
    put(host.directory, trustme.CA(), "b")
    host.turn_tls_on()


MISTAKES = {
    "cluster.epoch-foreign": misspell_the_name,
    "certs.missing": Host.turn_tls_on,
    "certs.name": use_another_nodes_certificate,
}


@pytest.mark.parametrize("code", MISTAKES)
async def test_a_mistake_is_refused_by_the_dry_run_by_apply_and_by_the_next_daemon(host, code):
    before = host.endpoint_config()
    MISTAKES[code](host)
    with raises_code(ClusterError, code):
        await host.applier.preview()
    with raises_code(ClusterError, code):
        await host.applier.reload(True)
    assert not await host.start(host.units)
    with raises_code(ClusterError, code):
        await host.applier.reload(False)
    assert "kvtierctl rollback" in host.node.plan_problem.text
    assert (host.endpoint_config(), host.restarts(), host.set_aside()) == (before, [], set())


async def test_an_expired_certificate_refuses_a_change_but_keeps_no_daemon_from_joining(host):
    put(host.directory, trustme.CA(), "a", expires_at=yesterday())
    host.turn_tls_on()
    with raises_code(ClusterError, "certs.expired"):
        await host.applier.preview()
    assert await host.start()


async def test_lost_certificates_keep_no_plan_from_being_made_after_a_boot(host):
    put(host.directory, trustme.CA(), "a")
    host.turn_tls_on()
    await host.start()
    await host.applier.reload(False)
    (host.directory / "node.pem").unlink()
    assert not await host.start()
    await host.applier.reload(False)
    assert "node.pem is missing" in host.entry.problems()[0].text


async def test_the_endpoint_keeps_its_values_as_long_as_the_daemon_does(host):
    host.node.membership.network.links["b"].facts = NodeFacts("b")
    before = host.endpoint_config()
    put(host.directory, trustme.CA(), "a")
    host.turn_tls_on()
    host.edit(cluster={"peers": [*host.peers("abc"), host.peers("abcd")[3] | {"voter": False}]})
    for reply in (await host.applier.preview(), await host.applier.reload(True)):
        assert ENDPOINT_ID not in reply.stale_units
        assert "stopped kvtierd on all and started them again" in reply.notes[-1]
    assert (host.endpoint_config(), host.restarts()) == (before, [])

    assert await host.start(host.units)
    await host.applier.reload(False)
    assert (host.endpoint_config()["insecure"], len(host.endpoint_config()["peers"])) == (False, 4)
    assert host.restarts() == [ENDPOINT_ID]


async def test_a_new_node_name_waits_for_the_next_daemon(host):
    host.edit(node={"name": "b"})
    reply = await host.applier.reload(True)
    assert "has changed ([node] name)" in reply.notes[-1]
    assert (host.node.name, host.restarts(), host.set_aside()) == ("a", [], set())


async def test_relay_processes_need_no_restart_of_the_daemon(host):
    host.edit(cluster={"relay_processes": 3})
    await host.applier.reload(True)
    assert (host.restarts(), host.node.membership.pending_change) == ([ENDPOINT_ID], None)


async def test_what_the_next_daemons_plan_would_refuse_is_refused_now(host):
    peers = host.peers("abc")
    peers[2]["address"] = peers[1]["address"]
    host.edit(cluster={"lease": "9s", "peers": peers})
    with raises_code(PlanError, "plan.refused", "two nodes have the same address"):
        await host.applier.preview()


async def test_an_engine_is_not_moved_to_a_peer_that_is_not_in_force(host):
    engine = {"ref": {"plugin": "refengine", "model": "refengine", "nodes": ["x"]}}
    host.edit(node={"name": "x"}, cluster={"peers": host.peers("xbc")}, engine=engine)
    with raises_code(PlanError, "plan.needs-restart"):
        await host.applier.reload(True)
