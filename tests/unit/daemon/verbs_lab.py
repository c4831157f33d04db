"""The cluster's verbs on a node without processes."""

import functools
from pathlib import Path
from typing import Any
from unittest import mock

from kvtierd.cluster.leadership import ClusterView, LeadershipState, PeerContact
from kvtierd.cluster.peers.facts import ClockOffset, NodeFacts
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.daemon.verbs.cluster import ClusterVerbs
from kvtierd.errors import ClusterError
from kvtierd.plan.units import META_ID
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.failover.switchover import SwitchoverSteps
from kvtierd.pool.failover.switchover_state import SwitchoverState
from kvtierd.pool.state_machine import PoolView
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    event_kinds,
    join_cluster,
    make_node,
    make_pool,
    set_settings,
)

PEERS = [{"name": n, "address": f"10.0.0.{i}"} for i, n in enumerate("abc", start=1)]
LEASE: dict[str, Any] = {"mode": "lease", "peers": PEERS}


class FakeCluster:
    """The network, coordinator and tier keeper around ``node``; ``calls`` in the order they came."""

    def __init__(self, directory: Path, cluster: dict[str, Any] = LEASE, *, master: bool = True) -> None:
        self.calls: list[Any] = []
        self.answers = {"b", "c", "d"}
        self.facts = {
            n: NodeFacts(n, memcache_version="1.3.0", world_size=16, role="follower") for n in "bcd"
        }
        self.quiet = True
        self.peer_events = mock.AsyncMock(return_value=[])
        self.view = PoolView()
        self.unprepared = False
        self.newest = ClusterView(4, "a" if master else "b", since_unix_seconds=1000.0)
        leadership = (
            LeadershipState("master", 4, "a", "elected")
            if master
            else LeadershipState("follower", 4, "b", "b has it")
        )
        self.node = make_node(directory, META_ID)
        set_settings(self.node, cluster=cluster)
        links = {
            n: mock_of(
                PeerLink,
                facts=f,
                clock=mock_of(ClockOffset, seconds=0.25),
                fetch_events=self.peer_events,
                prepare=functools.partial(self.prepare, n),
                is_stopped=False,
            )
            for n, f in self.facts.items()
        }
        coordinator = {"mode": cluster["mode"], "hand_over": self.hand_over, "promote": self.promote}
        if cluster["mode"] != "standalone":
            join_cluster(
                self.node,
                leadership,
                coordinator=coordinator,
                node="a",
                links=links,
                problem="",
                send_heartbeats=self.send_heartbeats,
                leader_cache=self,
                facts=lambda: NodeFacts(
                    "a", memcache_version="1.3.0", world_size=16, role=leadership.role, epoch=4
                ),
                contact=lambda name: PeerContact(True, 1.0, "" if name in self.answers else "no route"),
            )
        self.pool = None  # as the keeper has last seen it
        self.handover, self.link = SwitchoverState(), make_pool(self.node, keeper=self)
        mastership = mock_of(
            Mastership,
            switchover_state=self.handover,
            kill_meta=self.kill_meta,
            update_eligibility=lambda: self.calls.append("judged"),
        )
        self.verbs = ClusterVerbs(self.node, self.link, mastership, mock_of(SwitchoverSteps))

    def age_seconds(self) -> float:
        return 0.5

    async def fetch_pool(self) -> None:
        return self.pool

    async def quiesce(self) -> bool:
        self.calls.append("quiesce")
        return self.quiet

    async def send_heartbeats(self, names: list[str]) -> set[str]:
        self.calls.append(("greet", *names))
        return self.answers & set(names)

    async def prepare(self, to: str, epoch: int, seconds: float, timeout_seconds: float) -> None:
        self.calls.append(("prepare", to, epoch))
        if self.unprepared:
            raise ClusterError("its MetaService does not come up", code="cluster.not-fit")

    async def kill_meta(self, why: str) -> None:
        self.calls.append("end-meta")
        assert self.handover.is_handing_over, "nothing may start it again"
        del self.node.supervisor.shown[META_ID]

    async def hand_over(self, to: str) -> None:
        self.calls.append(("hand-over", to, self.handover.clean_epoch))
        assert event_kinds(self.node) == [], "not reported before it is done"
        self.newest = ClusterView(5, to, served_life="2f")

    async def promote(self) -> None:
        self.calls.append("promote")
