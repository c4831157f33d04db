"""The steps of a switchover: their order, and that nothing is served after one has failed."""

import functools
from unittest.mock import AsyncMock

import pytest

from kvtierd.cluster.leadership import ClusterView, LeadershipState
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import ClusterError
from kvtierd.plan.units import META_ID
from kvtierd.pool.failover.switchover import SwitchoverSteps
from kvtierd.pool.state_machine import PoolView
from tests.support.mentions import raises_code
from tests.support.mocks import mock_of
from tests.unit.daemon import verbs_lab
from tests.unit.pool import mastership_lab


class OldMaster(verbs_lab.FakeCluster):
    """Node a with an endpoint; node c fails the step ``failing``. ``calls`` has the steps of c."""

    def __init__(self, directory, failing=""):
        super().__init__(directory)
        self.failing = failing
        self.link.endpoint = mock_of(EndpointControl)
        self.link.endpoint.status.return_value = {"backend": {"reachable": True}, "drains": 0}
        self.link.drains.take_step = self.drain_step
        for name, link in self.node.membership.network.links.items():
            link.switchover_step = functools.partial(self.step, name)

    async def step(self, name, _epoch, step, _to, _seconds):
        if name == "c":
            self.calls.append(step)
            if step == self.failing:
                raise ClusterError("no answer")

    async def drain_step(self, step, *_):
        self.calls.append(step)

    async def wait_for_no_removals(self):
        return {"evicted": "0"}

    async def quiesce(self, removals=None):
        self.calls.append("short-quiesce" if removals else "quiesce")
        return self.quiet

    async def hand_over(self, to):
        if self.failing == "hand-over":
            raise ClusterError("no answer", code="cluster.unreachable")
        self.newest = ClusterView(5, to, served_life="2f")


@pytest.mark.parametrize(
    ("failing", "calls"),
    [
        ("", "check begin wait preconnect hold short-quiesce end-meta end follow serve"),
        ("check", "check quiesce end-meta release"),
        ("preconnect", "check begin wait preconnect hold short-quiesce end-meta end follow serve"),
        ("hold", "check begin wait preconnect hold quiesce end-meta end release"),
        ("follow", "check begin wait preconnect hold short-quiesce end-meta end follow release"),
    ],
)
async def test_a_failed_step_leaves_the_rest_to_the_loops(tmp_path, failing, calls):
    cluster = OldMaster(tmp_path, failing)
    await cluster.verbs.switchover("b", 5.0)
    assert [call for call in cluster.calls if isinstance(call, str)] == calls.split()
    assert cluster.handover.clean_epoch == 4


@pytest.mark.parametrize("fault", ["not quiet", "purge due", "gone", "restarted"])
async def test_a_doubtful_pool_is_neither_served_nor_called_clean(tmp_path, fault):
    cluster = OldMaster(tmp_path)
    cluster.quiet = fault != "not quiet"
    cluster.view = PoolView(purge_due=fault == "purge due")

    def meanwhile():
        cluster.link.endpoint.status.return_value = {"backend": {"reachable": fault != "gone"}}
        if fault == "restarted":
            cluster.node.supervisor.show(META_ID, run="2")

    cluster.link.endpoint.delay_replication.side_effect = meanwhile
    await cluster.verbs.switchover("b", 5.0)
    assert "serve" not in cluster.calls
    assert cluster.handover.clean_epoch == 0


async def test_after_a_failed_drain_the_quiesce_drains_and_no_calls_are_held(tmp_path):
    cluster = OldMaster(tmp_path)
    cluster.link.drains.take_step = AsyncMock(side_effect=ClusterError("no answer"))
    await cluster.verbs.switchover("b", 5.0)
    assert [call for call in cluster.calls if isinstance(call, str)] == [
        "check",
        "quiesce",
        "end-meta",
        "release",
    ]


async def test_a_failed_hand_over_releases_the_calls(tmp_path):
    cluster = OldMaster(tmp_path, "hand-over")
    with raises_code(ClusterError, "cluster.unreachable"):
        await cluster.verbs.switchover("b", 5.0)
    assert cluster.calls[-1] == "release"
    assert (cluster.handover.clean_epoch, cluster.handover.is_handing_over) == (0, False)


@pytest.mark.parametrize(
    ("sender", "epoch", "step"),
    [("c", 3, "hold"), ("b", 2, "hold"), ("c", 3, "preconnect"), ("b", 3, "serve")],
)
async def test_only_the_master_leads_and_it_begins_with_the_hold(tmp_path, sender, epoch, step):
    cluster = mastership_lab.FakeCluster(tmp_path, LeadershipState("follower", 3, "b"))
    cluster.told.newest = ClusterView(3, "b")
    with raises_code(ClusterError, "cluster.not-master"):
        await SwitchoverSteps(cluster.node, cluster.pool, cluster.mastership).take_step(
            sender, epoch, step, "a"
        )
