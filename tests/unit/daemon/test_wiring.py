"""A real daemon that is built and not run: what its components are given, and when it joins its cluster."""

from unittest import mock

import pytest

from kvtierd.cluster.coordination import Coordination
from kvtierd.cluster.leadership import ClusterView, LeadershipState
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.cluster.peers.server import HolderChange
from kvtierd.control.handlers import SERVICE
from kvtierd.daemon.loop import NodeDaemon
from kvtierd.errors import ActionError
from kvtierd.node.restart_queue import Restart, WaitReason
from kvtierd.plan.model import NodePlan
from kvtierd.policy.controller import PolicyController
from kvtierd.settings import Settings
from kvtierd.units.backend import UnitBackend
from kvtierd.units.backend_choice import BackendChoice
from tests.support.mentions import raises_code
from tests.support.mocks import mock_of
from tests.support.node_lab import join_cluster, unit_spec

PLAN = NodePlan(node="a", master="a", series="emulated")
PEERS = [{"name": name, "address": f"10.0.0.{number}"} for number, name in enumerate("abc", 1)]
CLUSTER = {"mode": "static", "master": "a", "peers": PEERS}


def make_daemon(directory, **sections):
    paths = dict.fromkeys(("state", "runtime", "logs"), str(directory))
    settings = Settings(pool={"dram": 1 << 30}, paths=paths, **sections)
    return NodeDaemon(directory / "kvtierd.toml", settings, BackendChoice(mock_of(UnitBackend), ""))


@pytest.fixture
def started(monkeypatch):
    """The nodes whose peer port would have been opened."""
    names = []
    monkeypatch.setattr(Coordination, "start", lambda self, *_: names.append(self.network.node))
    return names


def test_it_implements_every_rpc(tmp_path):
    assert set(make_daemon(tmp_path).parts.handlers) == set(SERVICE.methods_by_name)


async def test_heartbeats_say_nothing_of_the_gateways_key(tmp_path):
    key_file = tmp_path / "gateway.key"
    daemon = make_daemon(tmp_path, gateway={"api_key_file": str(key_file)})
    daemon.node.set_plan(PLAN)
    facts = []
    for key in ("first", "second"):
        key_file.write_text(key * 8)
        record_keys = await daemon.parts.gateway_keys.prepare_start(unit_spec("kvtier-gateway-main"))
        record_keys()
        facts.append(daemon.parts.facts())
    assert facts[0] == facts[1]


async def test_a_standalone_node_joins_nothing(tmp_path, started):
    daemon = make_daemon(tmp_path)
    daemon.node.set_plan(PLAN)
    await daemon.parts.join_cluster()
    assert (started, daemon.node.membership.master, daemon.node.membership.state().role) == ([], "a", "")


async def test_a_node_joins_once_when_it_has_a_plan(tmp_path, started, monkeypatch):
    monkeypatch.setattr("kvtierd.cluster.preflight.why_cannot_listen", lambda *_: None)
    daemon = make_daemon(tmp_path, node={"name": "a"}, cluster=CLUSTER | {"insecure": True})
    membership = daemon.node.membership
    await daemon.parts.join_cluster()
    assert (started, membership.master, membership.is_master) == ([], "", False)
    daemon.node.set_plan(PLAN)
    await daemon.parts.join_cluster()
    await daemon.parts.join_cluster()
    assert (started, list(membership.network.links), membership.pending_change) == (
        ["a"],
        ["b", "c"],
        None,
    )
    assert membership.network.facts().node == "a"
    with raises_code(ActionError, "act.not-yet"):
        await membership.network.handlers.change_holders(HolderChange("b", 1, "token", "why", 1))


async def test_no_client_of_the_pool_starts_outside_the_cluster(tmp_path, started):
    daemon = make_daemon(tmp_path, node={"name": "x"}, cluster=CLUSTER)
    daemon.node.set_plan(PLAN)
    await daemon.parts.join_cluster()
    assert (started, daemon.parts.mastership.may_run_meta) == ([], False)
    assert "joined its cluster" in daemon.parts.mastership.why_not_start_client()
    assert "this node (x) is not among the peers" in daemon.parts.table.problems()[0].text


async def test_the_facts_for_peers_include_the_memory_once_the_policy_runs(tmp_path):
    daemon = make_daemon(tmp_path, observe={"exporter": "off"})
    daemon.node.set_plan(PLAN)
    await daemon.parts.observe()
    assert daemon.parts.facts().memory is None
    daemon.parts.controller = mock_of(PolicyController, add_facts=lambda facts: facts)
    while daemon.parts.facts().memory is None:  # the host's files are read in a thread
        await daemon.parts.observe()
    assert daemon.parts.facts().memory.available_bytes > 0
    await daemon.parts.observer.close()


@pytest.mark.parametrize(
    ("master", "age_seconds", "problem", "state"),
    [
        ("b", 1, "", "ready"),
        ("b", 60, "", "unknown"),
        ("b", 1, "no answer", "unknown"),
        ("a", 1, "", "unknown"),
    ],
)
def test_l3_is_ready_only_while_the_master_confirms_it(tmp_path, master, age_seconds, problem, state):
    daemon = make_daemon(tmp_path, cluster=CLUSTER)
    daemon.node.set_plan(PLAN)
    cache = mock_of(
        LeaderCache, newest=ClusterView(1, master, tier_state="joinable"), age_seconds=lambda: age_seconds
    )
    links = {"b": mock_of(PeerLink, problem=problem, facts=None)}
    join_cluster(daemon.node, LeadershipState("follower", 1, master), leader_cache=cache, links=links)
    tiers = daemon.parts.status.read().tiers
    assert [tier.state for tier in tiers if tier.name == "L3"] == [state]
    assert not daemon.parts.pool.is_unready, "no engine waits because of it"


async def test_only_a_daemon_that_was_told_to_stop_says_farewell(tmp_path):
    daemon = make_daemon(tmp_path, cluster=CLUSTER)
    say = mock.AsyncMock()
    join_cluster(daemon.node, LeadershipState("follower", 1, "b"), announce_shutdown=say)
    await daemon._send_shutdown_notice(host_shuts_down=False)
    say.assert_not_called()
    daemon._request_stop()
    await daemon._send_shutdown_notice(host_shuts_down=False)
    await daemon._send_shutdown_notice(host_shuts_down=True)
    assert say.await_args_list == [mock.call("daemon"), mock.call("host")]


async def test_the_summary_notes_an_edit_and_a_restart_that_waits_for_its_turn(tmp_path):
    daemon = make_daemon(tmp_path)
    assert daemon.parts.cluster_status.summary().notes == []
    daemon.node.settings_file.write_text('[pool]\ndram = "2GiB"\n')
    await daemon.parts.settings_watch._update_from_disk()
    restart = Restart(
        "kvtier-engine-e", "settings", "changed", detail="b restarts one", waits_for=WaitReason.TURN
    )
    daemon.node.restarts.requests.append(restart)
    notes = daemon.parts.cluster_status.summary().notes
    assert "the changes are not in force" in notes[0]
    assert notes[-1] == "the restart of kvtier-engine-e waits: b restarts one"
