"""Which actions wait for a joining rank, and which holder is restarted because it was cut off."""

import asyncio
import os
from unittest.mock import AsyncMock

import pytest

from kvtierd.cluster.leadership import LeadershipState, PoolRank
from kvtierd.memcache.health import MAX_JOIN_SECONDS, PoolState
from kvtierd.memcache.rest_replies import ClusterStatus, Rank, RankLink
from kvtierd.node.restart_queue import Restart
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.pool import joining
from kvtierd.pool.client_recovery import MetaServiceState, PoolClient, why_disconnected
from kvtierd.pool.clients.watch import ClientWatcher
from kvtierd.pool.controller import PoolController
from kvtierd.pool.endpoint_status import EndpointStatus
from tests.support.mocks import mock_of
from tests.support.node_lab import event_kinds, join_cluster, make_node, make_pool
from tests.support.scheduler_lab import SchedulerLab

HOLDER = "kvtier-pool-0"
JOINER = {"pid": os.getpid(), "connected": True}


class JoinLab:
    """A node whose rank 0 is a member, while rank 1 allocates its memory."""

    def __init__(self, directory):
        self.node = make_node(directory, META_ID, ENDPOINT_ID, HOLDER)
        self.pool = make_pool(
            self.node,
            mock_of(PoolController, fetch_pool=AsyncMock()),
            status=EndpointStatus(clients=[JOINER]),
        )
        self.wait = joining.JoinWait(self.node, self.pool)
        self.show({0: "provider"})

    def show(self, roles, pending_links=()):
        ranks = [Rank(rank=number, role=role, state="RANK_ACTIVE") for number, role in roles.items()]
        cluster = ClusterStatus(ranks=ranks, alive={0, 1}, pending_links=pending_links)
        self.pool.controller.pool = mock_of(PoolState, cluster=cluster)

    def waiting_units(self, requester="operator"):
        units = (META_ID, ENDPOINT_ID, HOLDER)
        return [unit for unit in units if self.wait.defer_restart_if_joining(Restart(unit, requester, "why"))]


@pytest.fixture
def lab(tmp_path):
    return JoinLab(tmp_path)


def test_only_planned_restarts_that_would_cut_the_rank_off_wait(lab):
    assert lab.waiting_units() == lab.waiting_units("settings") == [META_ID, ENDPOINT_ID]
    assert lab.waiting_units("watchdog") == lab.waiting_units("policy") == []
    join_cluster(lab.node, LeadershipState("follower", 4, "b"))
    assert lab.waiting_units() == [ENDPOINT_ID]


@pytest.mark.parametrize("roles", [{0: "provider", 1: "provider"}, {0: "unknown"}], ids=["joined", "blocked"])
def test_no_restart_waits_for_a_join_that_has_ended_or_cannot(lab, roles):
    lab.show(roles)
    assert lab.waiting_units() == []


@pytest.mark.parametrize(("role", "waiting"), [("provider", [META_ID, ENDPOINT_ID]), ("unknown", [])])
def test_a_restart_waits_until_a_new_member_is_mapped_unless_a_role_is_lost(lab, role, waiting):
    lab.show({0: role, 1: "provider"}, [RankLink(source=0, target=1, state="LINK_CONNECTING")])
    assert lab.waiting_units() == waiting


def test_the_wait_of_a_restart_is_bounded_and_reported_once(lab, monkeypatch):
    restart = Restart(META_ID, "operator", "why")
    reasons = []
    for now in (5, 4 + MAX_JOIN_SECONDS, 5 + MAX_JOIN_SECONDS):
        monkeypatch.setattr(joining, "monotonic_seconds", lambda now=now: now)
        reasons.append(lab.wait.defer_restart_if_joining(restart))
    assert ["rank 1" in (reason or "") for reason in reasons] == [True, True, False]
    assert event_kinds(lab.node) == ["tier.waits-for-join"]


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("join_seconds", "waited_seconds"), [(7, 7), (100, 30)])
async def test_a_switchover_waits_for_the_join_within_its_time(lab, join_seconds, waited_seconds):
    loop = asyncio.get_running_loop()
    began = loop.time()
    loop.call_later(join_seconds, lab.show, {0: "provider", 1: "provider"})
    assert await lab.wait.wait_before_switchover(30)
    assert loop.time() - began == pytest.approx(waited_seconds, abs=0.5)


@pytest.mark.parametrize(("broken_join", "restarts"), [(True, 1), (False, 0)])
async def test_a_holder_that_joins_in_vain_is_restarted_once(lab, broken_join, restarts):
    lab.node.supervisor.change(HOLDER, state="starting", pid=os.getpid())
    lab.pool.status = EndpointStatus(clients=[JOINER | {"broken_join": broken_join}])
    watcher = ClientWatcher(lab.node, lab.pool, None)
    begun = []
    for now in range(4):
        await watcher.sample(lab.node.plan, MetaServiceState(0, True, True, {}), now)
        begun += SchedulerLab(lab.node).step()
    assert [restart.unit for restart in begun] == [HOLDER] * restarts
    assert len(lab.node.restarts.requests) == restarts


def test_a_holder_is_not_blamed_for_the_role_that_a_joining_rank_has_erased():
    holder = PoolClient(HOLDER, "1", holder=True, linked=True, ranks={0: True})
    erased = {0: PoolRank(0, "unknown", memory_bytes=1)}
    assert why_disconnected(holder, erased | {1: PoolRank(1, "unknown")}) == ""
    assert "role" in why_disconnected(holder, erased)
