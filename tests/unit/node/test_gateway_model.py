"""A change of ``[gateway] model`` in a cluster is refused where the node knows that no engine would be left."""

from unittest import mock

import pytest

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.leadership import LeadershipState
from kvtierd.cluster.peers.facts import EngineKeys, NodeFacts
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.errors import PlanError
from kvtierd.node.applying.refusals import refuse_gateway_without_engines
from kvtierd.node.state import PlanState
from kvtierd.settings import Settings
from tests.support.mentions import InOrder, raises_code
from tests.support.mocks import mock_of
from tests.support.node_lab import join_cluster, make_applier, make_node
from tests.unit.node.apply_lab import emulated_node

PEERS = [{"name": "a", "address": "127.0.0.1"}, {"name": "b", "address": "127.0.0.2"}]
SAME_ENGINE = EngineKeys("kvtier-engine-e", running_v2="weights-1")


def settings(gateway_model, engine_model="/weights/1"):
    return Settings(
        pool={"dram": 1 << 30},
        cluster={"mode": "static", "master": "a", "peers": PEERS, "insecure": True},
        engine=[{"name": "e", "plugin": "refengine", "port": 8000, "model": engine_model}],
        gateway={"model": gateway_model},
    )


def node_beside(directory, *peer_engines, gateway_model=None, age_seconds=0):
    node = make_node(directory)
    node.settings = settings(gateway_model)
    facts = NodeFacts("b", engine_keys=peer_engines)
    links = {"b": mock_of(PeerLink, facts=facts, facts_at_seconds=boottime_seconds() - age_seconds)}
    own = NodeFacts("a", engine_keys=(SAME_ENGINE,))
    join_cluster(node, LeadershipState("master", 1, "a"), links=links, facts=lambda: own)
    return node


@pytest.mark.parametrize("peer_engines", [(), (SAME_ENGINE,), (EngineKeys(SAME_ENGINE.unit),)])
def test_a_model_that_no_engine_has_is_refused(tmp_path, peer_engines):
    with raises_code(PlanError, "plan.gateway-empty") as refused:
        refuse_gateway_without_engines(node_beside(tmp_path, *peer_engines), settings("chat"))
    assert refused.value.message == InOrder("'chat'", "'/weights/1'")


@pytest.mark.parametrize(
    ("peer_engine", "age_seconds"),
    [
        (SAME_ENGINE._replace(unit="kvtier-engine-other"), 0),
        (SAME_ENGINE._replace(running_v2="weights-2"), 0),
        (SAME_ENGINE, 3600),
    ],
)
def test_a_model_that_another_node_may_have_is_accepted(tmp_path, peer_engine, age_seconds):
    node = node_beside(tmp_path, peer_engine, age_seconds=age_seconds)
    refuse_gateway_without_engines(node, settings("chat"))


def test_an_engine_may_get_another_model_unless_it_is_the_gateways_last(tmp_path):
    new = settings("/weights/1", "/weights/2")
    refuse_gateway_without_engines(node_beside(tmp_path, SAME_ENGINE, gateway_model="/weights/1"), new)
    with raises_code(PlanError, "plan.gateway-empty"):
        refuse_gateway_without_engines(node_beside(tmp_path, gateway_model="/weights/1"), new)


async def test_apply_and_its_dry_run_make_the_check(tmp_path, monkeypatch):
    node = emulated_node(tmp_path, monkeypatch)
    applier = make_applier(node)
    refusal = mock.Mock(side_effect=PlanError("no engine", code="plan.gateway-empty"))
    monkeypatch.setattr("kvtierd.node.apply.refuse_gateway_without_engines", refusal)
    for verb in (applier.preview, lambda: applier.reload(True)):
        with raises_code(PlanError, "plan.gateway-empty"):
            await verb()
    assert node.plan is None


def test_such_settings_keep_no_node_from_starting_or_from_applying_them_again(tmp_path):
    starting = node_beside(tmp_path, SAME_ENGINE)
    starting.plan_state = PlanState.NOT_TRIED
    refuse_gateway_without_engines(starting, settings("chat"))
    refuse_gateway_without_engines(node_beside(tmp_path, SAME_ENGINE, gateway_model="chat"), settings("chat"))
