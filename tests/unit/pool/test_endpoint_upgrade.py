"""The note about an endpoint of another release. tests/compat/test_releases.py checks the cost on a real node."""

import pytest

from kvtierd import __version__
from kvtierd.pool.endpoint_health import describe_outdated_endpoint
from kvtierd.pool.endpoint_status import EndpointStatus
from tests.compat import plan_as_stored

ENGINE = {
    "name": "e",
    "plugin": "vllm-ascend",
    "version": "0.23.0",
    "model": "/m",
    "devices": [0],
    "port": 8113,
}
FOLLOWER = {"target": {"peer": "b"}}


@pytest.fixture(scope="module")
def plan():
    return plan_as_stored.plan("a2-8cards", {"pool": {"dram": "16GiB"}, "engine": [ENGINE]})


def describe(plan, *, keys_outlive_endpoint=True, **fields):
    status = EndpointStatus.model_validate(
        {"target": {"meta": "127.0.0.1:5001"}, "version": "0.7.0"} | fields
    )
    return describe_outdated_endpoint(status, plan, keys_outlive_endpoint=keys_outlive_endpoint)


def test_an_endpoint_of_this_version_gets_no_note(plan):
    assert describe(plan, version=__version__) is None


@pytest.mark.parametrize(
    ("case", "release", "cost"),
    [
        ({}, "kvtierd 0.7.0", "keeps its blocks"),
        ({"version": "99.0.0"}, "kvtierd 99.0.0", "keeps its blocks"),
        ({"keys_outlive_endpoint": False}, "kvtierd 0.7.0", "empties the pool"),
        (FOLLOWER, "kvtierd 0.7.0", "drops the node's blocks and restarts kvtier-engine-e"),
        ({"target": None}, "kvtierd 0.7.0", "wait until the cluster has a master"),
    ],
)
def test_the_note_names_the_release_the_command_and_the_cost(plan, case, release, cost):
    note = describe(plan, **case)
    assert f"still runs {release}" in note
    assert "kvtierctl restart endpoint" in note
    assert cost in note


def test_a_follower_without_providers_loses_no_block(plan):
    others = tuple(unit for unit in plan.units if not plan.pool.is_provider(unit))
    assert "keeps its blocks" in describe(
        plan.model_copy(update={"units": others}), keys_outlive_endpoint=False, **FOLLOWER
    )
