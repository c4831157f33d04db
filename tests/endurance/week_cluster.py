"""The cluster of the endurance test: three nodes in network namespaces, with TLS, gateways and a fast wall clock."""

import sys
import threading
import time
from collections.abc import Callable, Collection
from typing import Any

from kvtierd.errors import KvtierError
from tests.endurance import small_bounds
from tests.endurance.week import SPARED, SPEED
from tests.support.cluster_lab import Cluster
from tests.support.netns_lab import NetLab
from tests.support.waiting import wait_until

GATEWAYS = [SPARED, "b"]
GATEWAY_PORT = 8080
POOL_MIB = 8
DEADLINE_SECONDS = 180.0

SETTINGS = {
    "pool": {"dram": f"{POOL_MIB}MiB", "world_size": small_bounds.RANKS},
    "meta": {
        "conf": {
            "ock.mmc.log_rotation_file_size": str(small_bounds.META_LOG_MIB),
            "ock.mmc.log_rotation_file_count": str(small_bounds.LOGS_KEPT),
        }
    },
    "engine": {"ref": {"host": "0.0.0.0", "l3_switch": True, "args": {"stats-interval": "1s"}}},
    "gateway": {"port": GATEWAY_PORT, "nodes": GATEWAYS, "policy": "round_robin"},
    # Budgets and hold times count real time, in which faults come far more often than the defaults allow for.
    "policy": {
        "window": "1m",
        "actions_per_hour": min(1000, 6 * SPEED),
        "disruptive_per_hour": 4 * SPEED,
        "engine_actions_per_hour": 3 * SPEED,
        "cooldown": "10s",
        "settle": "10s",
        "reversal": "45s",
        "advise_every": "10s",
        "attach_after": "10s",
        "idle_hold": "20s",
        "grow_hold": "20s",
        "grow_holders": 0,
    },
}


def wait_for(what: str, condition: Callable[[], object]) -> None:
    """Polls slowly: an hour of it must leave the processor to the cluster."""
    wait_until(condition, what=what, max_poll_seconds=0.5, limit_seconds=DEADLINE_SECONDS)


class _SmallBoundsHosts:
    def __init__(self, net: NetLab) -> None:
        self._net, self.address, self.inside = net, net.address, net.inside

    def enter(self, number: int) -> list[str]:
        return [*self._net.enter(number), sys.executable, small_bounds.__file__]


class WeekCluster(Cluster):
    def __init__(self, net: NetLab) -> None:
        super().__init__(3, SETTINGS, hosts=_SmallBoundsHosts(net), tls=True)
        self.net = net
        self.began = time.monotonic()
        self.clock_errors_seconds: dict[str, float] = {}
        self._clock_lock = threading.Lock()
        for node in self.nodes.values():
            node.own_clock = True

    def week_seconds(self) -> float:
        return (time.monotonic() - self.began) * SPEED

    def set_clocks(self) -> None:
        with self._clock_lock:
            ahead_seconds = self.week_seconds() * (1 - 1 / SPEED)
            for node in self.nodes.values():
                node.set_clock(ahead_seconds + self.clock_errors_seconds.get(node.name, 0))

    def try_switchover(self, master: str, to: str) -> bool:
        """False if the node has started too recently, and the operator is told to try again."""
        try:
            self[master].client.switchover(to, DEADLINE_SECONDS)
        except KvtierError as error:
            if error.stable_code == "cluster.unreachable" and "cannot become the master yet" in error.message:
                return False
            raise
        return True

    def wait_for_failover(self, gone: Collection[str]) -> None:
        def serves(status: Any) -> bool:
            return status.role == "master" and status.tier_state == "joinable"

        wait_for("another master serves", lambda: any(serves(n.status()) for n in self.living(but=gone)))

    def healthy(self) -> bool:
        """One master, every unit ready, no problem, and each gateway routes to all engines."""
        statuses = {name: node.status() for name, node in self.nodes.items()}
        return len({(s.master, s.epoch) for s in statuses.values()}) == 1 and all(
            status.tier_state == "joinable"
            and not status.problems
            and all(
                unit.state == ("stopped" if unit.kind == "meta" and name != status.master else "ready")
                for unit in status.units
            )
            and (name not in GATEWAYS or [w.state for w in status.gateway.workers] == ["in"] * len(statuses))
            for name, status in statuses.items()
        )
