"""A node without processes that can become the master."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from kvtierd.base.clock import monotonic_seconds
from kvtierd.cluster.leadership import ClusterView, LeadershipState
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.errors import EndpointError
from kvtierd.plan.model import PoolPlan
from kvtierd.plan.units import LEASE_FILE, META_ID
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.failover.mastership import Mastership
from tests.support.node_lab import (
    META_ADDRESS,
    change_plan,
    join_cluster,
    make_node,
    make_pool,
    set_settings,
    unit_spec,
)

PEERS = tuple({"name": n, "address": f"10.0.0.{i}"} for i, n in enumerate("abc", start=1))
MASTER = LeadershipState("master", 4, "a", "elected", serve_after_seconds=0.0)


class Told:
    """An endpoint and a leader cache that record their calls in the supervisor's list."""

    def __init__(self, calls: list[tuple[Any, ...]]) -> None:
        self.calls = calls
        self.newest: ClusterView | None = None
        self.refuse = False

    async def set_target(self, target: Any, *, epoch: int) -> None:
        if self.refuse:
            raise EndpointError("a higher epoch is known", code="endpoint.stale-epoch")
        self.calls.append(("point", target, epoch))

    async def status(self) -> dict[str, Any]:
        return {"backend": {"reachable": False}}

    async def reload(self) -> list[str]:
        return []

    async def serve(self) -> None:
        self.calls.append(("serve",))

    async def admit(self, who: str) -> None:
        self.calls.append(("admit", who))

    def publish(self, view: ClusterView) -> bool:
        self.calls.append(("publish", view))
        return True

    def withdraw(self) -> None:
        self.calls.append(("withdraw",))

    def age_seconds(self) -> float:
        return 1.0

    def kinds(self) -> list[str]:
        return [call[0] for call in self.calls]


def endpoint_status(**changes: Any) -> EndpointStatus:
    return EndpointStatus.model_validate({"backend": {"reachable": False}} | changes)


class FakeCluster:
    """The endpoint, network and coordinator around ``node`` and its real ``Mastership``."""

    def __init__(
        self, directory: Path, leadership: LeadershipState = MASTER, *, guarded: bool = True
    ) -> None:
        self.node = node = make_node(directory)
        self.told = Told(node.supervisor.calls)
        self.pool = make_pool(node, endpoint=self.told, status=endpoint_status())
        set_settings(node, cluster={"mode": "lease", "peers": PEERS})
        meta = unit_spec(META_ID, guard_file=str(directory / LEASE_FILE) if guarded else None)
        pool = PoolPlan(world_size=16, protocol="host_shm")
        change_plan(node, meta=META_ADDRESS, memcache_version="1.3.0", units=(meta,), pool=pool)
        self.fit: list[tuple[bool, str]] = []
        self.links: dict[str, Any] = {}
        join_cluster(
            node,
            leadership,
            coordinator={"set_eligible": lambda fit, why="": self.fit.append((fit, why))},
            leader_cache=self.told,
            links=self.links,
            contact=lambda name: SimpleNamespace(last_contact_seconds=self.links[name].ago),
        )
        self.mastership = Mastership(node, self.pool)

    def stand(self, leadership: LeadershipState) -> None:
        self.node.membership.coordinator.leadership = leadership

    def peer(self, name: str, *, ago: float = 0.5, **facts: Any) -> None:
        self.links[name] = SimpleNamespace(
            facts_at_seconds=monotonic_seconds() - ago, ago=ago, facts=NodeFacts(name, world_size=16, **facts)
        )
