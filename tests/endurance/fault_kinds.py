"""The faults. Each returns when it has had its effect; the run then repairs cables and daemons, and waits for health."""

import dataclasses
import os
import random
import signal
import time
from collections.abc import Callable
from functools import partial

import psutil

from tests.endurance.sampling import processes
from tests.endurance.traffic import Traffic
from tests.endurance.week import SPARED
from tests.endurance.week_cluster import DEADLINE_SECONDS, GATEWAYS, WeekCluster, wait_for
from tests.support.cluster_lab import ClusterNode

OUTAGE_SECONDS = 12.0  # two leases
LONG_OUTAGE_SECONDS = 35.0  # endpoints give up their connections after 30


@dataclasses.dataclass
class Target:
    """``node`` is hit; ``other`` is the second node that is not spared."""

    lab: WeekCluster
    traffic: Traffic
    rng: random.Random
    node: ClusterNode
    other: ClusterNode
    is_master: bool

    def process(self, unit: str) -> psutil.Process:
        pid = self.node.pid(unit)
        assert pid, f"{unit} does not run on {self.node.name}"
        return psutil.Process(pid)

    def partition(self, cut: Callable[..., None], *arguments: int) -> None:
        cut(self.node.number, *arguments)
        self.traffic.partitions.append(time.monotonic())

    def outage(self) -> None:
        if self.is_master:
            self.lab.wait_for_failover({self.node.name})
        else:
            time.sleep(OUTAGE_SECONDS)

    def wait_replaced(self, unit: str, pid: int) -> None:
        wait_for(f"the daemon sees the end of {unit}", lambda: self.node.pid(unit) != pid)


def signal_unit(unit: str, number: signal.Signals, target: Target) -> None:
    process = target.process(unit)
    process.send_signal(number)
    target.wait_replaced(unit, process.pid)


def signal_engine(number: signal.Signals, target: Target) -> None:
    process = target.process("engine-ref")
    with target.traffic.killing_engine(target.node):
        process.send_signal(number)
        process.wait(DEADLINE_SECONDS)
    target.wait_replaced("engine-ref", process.pid)


def restart(node: ClusterNode, unit: str) -> None:
    node.client.control_unit(f"kvtier-{unit}", "ACTION_RESTART", DEADLINE_SECONDS)


def restart_engine(target: Target) -> None:
    target.traffic.pause(target.node, gateway=False)
    restart(target.node, "engine-ref")


def kill_gateway(target: Target) -> None:
    target.node = target.lab[GATEWAYS[1]]
    target.traffic.pause(target.node, gateway=True)
    signal_unit("gateway-main", signal.SIGKILL, target)


def replace_gateway(target: Target) -> None:
    target.node = target.lab[GATEWAYS[1]]
    restart(target.node, "gateway-main")


def kill_shim(target: Target) -> None:
    def shims() -> set[int]:
        return {process["pid"] for process in processes(target.node) if process["kind"] == "shim of engine"}

    (pid,) = shims()
    os.kill(pid, signal.SIGKILL)
    wait_for("a new shim", lambda: shims() - {pid})


def kill_relay(target: Target) -> None:
    endpoint = target.process("endpoint-main")
    relays = set(endpoint.children())
    target.rng.choice(sorted(relays, key=lambda relay: relay.pid)).kill()
    wait_for("a new relay process", lambda: set(endpoint.children()) - relays)


def lose_host(target: Target) -> None:
    target.traffic.pause(target.node, gateway=True)
    with target.traffic.killing_engine(target.node):
        target.node.kill_host()
    target.outage()


def lose_host_beside_paused(target: Target) -> None:
    target.other.client.pause(True, "endurance")
    try:
        lose_host(target)
        assert target.lab[SPARED].status().role == "master", "a paused node became the master"
    finally:
        target.other.client.pause(False)


def lose_daemon(target: Target) -> None:
    target.node.stop_daemon(signal.SIGKILL)
    target.outage()


def freeze_daemon(target: Target) -> None:
    os.kill(target.node.daemon_pid, signal.SIGSTOP)
    target.outage()


def lose_majority(target: Target) -> None:
    for node in (target.node, target.other):
        node.stop_daemon(signal.SIGKILL)
    time.sleep(OUTAGE_SECONDS)


def pull_cable(target: Target) -> None:
    target.partition(target.lab.net.cut)
    target.outage()


def black_hole(target: Target) -> None:
    target.partition(target.lab.net.blackhole)
    target.outage()


def long_black_hole(target: Target) -> None:
    target.partition(target.lab.net.blackhole)
    time.sleep(LONG_OUTAGE_SECONDS)


def frozen_in_black_hole(target: Target) -> None:
    target.partition(target.lab.net.blackhole)
    freeze_daemon(target)


def deaf_to_both(target: Target) -> None:
    for other in target.lab.others(target.node.name):
        target.partition(target.lab.net.deafen, other.number)
    target.outage()


def deaf_to_one(target: Target) -> None:
    target.partition(target.lab.net.deafen, target.other.number)
    time.sleep(OUTAGE_SECONDS)


def lose_packets(target: Target) -> None:
    target.lab.net.lose(target.node.number, 30)
    time.sleep(OUTAGE_SECONDS)


def step_clock(target: Target) -> None:
    target.lab.clock_errors_seconds[target.node.name] = target.rng.choice((3600, -86400))
    target.lab.set_clocks()
    time.sleep(OUTAGE_SECONDS)


def switch_l3(target: Target) -> None:
    for on in (False, True):
        target.node.client.switch_l3("ref", on, DEADLINE_SECONDS)


def renew_and_reload(target: Target) -> None:
    for node in target.lab.nodes.values():
        target.lab.issue_certificate(node)
        node.client.reload()


SWITCHOVER = "switchover"
ON_MASTER: dict[str, Callable[[Target], object]] = {
    "meta-killed": partial(signal_unit, "meta-main", signal.SIGKILL),
    "meta-frozen": partial(signal_unit, "meta-main", signal.SIGSTOP),
    "meta-restarted": lambda target: restart(target.node, "meta-main"),
    "master-endpoint-killed": partial(signal_unit, "endpoint-main", signal.SIGKILL),
    "master-relay-killed": kill_relay,
    "master-host-lost": lose_host,
    "master-host-lost-one-paused": lose_host_beside_paused,
    "master-daemon-lost": lose_daemon,
    "master-daemon-crashed": lambda target: target.node.stop_daemon(signal.SIGKILL),
    "master-daemon-restarted": lambda target: target.node.stop_daemon(),
    "master-daemon-frozen": freeze_daemon,
    "master-cable-pulled": pull_cable,
    "master-black-hole": black_hole,
    "master-black-hole-frozen": frozen_in_black_hole,
    "master-deaf-to-both": deaf_to_both,
    "master-deaf-to-one": deaf_to_one,
    "master-packet-loss": lose_packets,
    "master-clock-step": step_clock,
    "majority-lost": lose_majority,
    SWITCHOVER: lambda target: target.node.client.switchover(SPARED, DEADLINE_SECONDS),
}
# The spared node is the master during these.
OTHERS: dict[str, Callable[[Target], object]] = {
    "engine-killed": partial(signal_engine, signal.SIGKILL),
    "engine-frozen": partial(signal_engine, signal.SIGSTOP),
    "engine-restarted": restart_engine,
    "holder-killed": partial(signal_unit, "pool-0", signal.SIGKILL),
    "shim-killed": kill_shim,
    "gateway-killed": kill_gateway,
    "gateway-replaced": replace_gateway,
    "follower-endpoint-killed": partial(signal_unit, "endpoint-main", signal.SIGKILL),
    "follower-host-lost": lose_host,
    "follower-daemon-lost": lose_daemon,
    "follower-black-hole": black_hole,
    "follower-long-black-hole": long_black_hole,
    "l3-detached-attached": switch_l3,
    "pool-purged": lambda target: target.lab[SPARED].client.purge(),
    "certificates-renewed": renew_and_reload,
}
KINDS = ON_MASTER | OTHERS
