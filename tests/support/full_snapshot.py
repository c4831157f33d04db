"""A state with everything in it: what every metric, dashboard and page must be able to show."""

import dataclasses

from kvtierd.base.events import Event
from kvtierd.base.problems import Problem
from kvtierd.cluster.membership import ClusterState
from kvtierd.cluster.peers.marks import MaintenanceMark
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.export.metric_table import GROUPS, ExporterState
from kvtierd.daemon.report import NodeState, status_message, tier_messages
from kvtierd.node.host_setup import HugepageState
from kvtierd.observe.benefit import Benefit
from kvtierd.observe.curve import PoolCurve
from kvtierd.observe.logs.meta_log import ERROR_KINDS
from kvtierd.observe.meta_metrics import COUNTERS
from kvtierd.observe.snapshot import (
    WINDOWS_SECONDS,
    DiskSnapshot,
    EngineSnapshot,
    GatewaySnapshot,
    HostSnapshot,
    ModelWorkers,
    NpuSnapshot,
    NumaSnapshot,
    PoolSnapshot,
    PoolWindow,
    SegmentSnapshot,
    Snapshot,
    SsdSnapshot,
    TierWindow,
)
from kvtierd.plan.unit_memory import UnitMemory
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.state_machine import PoolView
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

GIB = 1024**3
NOW = 10_000.0
UNIX = 1_796_000_000.0


def unit(name, kind="engine", state=UnitState.READY, reason="", restarts=1):
    return UnitView(
        f"kvtier-{kind}-{name}", kind, name, state, reason, 5, UNIX - 60, restarts, None, (), False, "run-1", None,
        automatic_restarts=restarts,
    )  # fmt: skip


def engine(number=0, **more):
    tiers = {"L1": TierWindow(1000, 250), "L2": TierWindow(750, 150), "L3": TierWindow(600, 480)}
    figures = {
        "unit": f"kvtier-engine-e{number}", "group": "g", "instance": "run-1", "ready": True,
        "at_seconds": NOW - 1, "registered": True, "windows": dict.fromkeys(WINDOWS_SECONDS, tiers),
        "failed_loads": 2, "failed_loads_windows": dict.fromkeys(WINDOWS_SECONDS, 1),
        "ttft_p50_seconds": 0.09, "ttft_p95_seconds": 1.2, "l3_load_p95_seconds": 0.4, "l3_load_keys": 900,
        "l3_saving_requests": 2, "l3_saving_blocks": 70,
        "benefit": Benefit("pays", "", 3.1, 0.41, 1.2, 0.02, 0.2, 80, 0.6),
        "since_hit_seconds": {"L1": 1.0, "L2": 2.0, "L3": 3.0}, "l2_capacity_bytes": 8 * GIB,
        "waiting": 3, "running": 2, "l1_used_ratio": 0.5, "l1_capacity_tokens": 65536, "totals": tiers, "flagged": 1,
        "proof_verdict": "right", "proof_unix_seconds": 1.8e9, "accepted_draft_share": 0.75,
    }  # fmt: skip
    return EngineSnapshot(**(figures | more))


def pool(segments=2, **more):
    window = PoolWindow(12.0, 12e6, 1.5, 4, 900, 5000, 4000)
    figures = {
        "at_seconds": NOW - 1, "instance": "meta-1", "capacity_bytes": 64 * GIB, "used_bytes": 50 * GIB,
        "segments": tuple(
            SegmentSnapshot(f"rank-{n}-dram", "dram", n, 32 * GIB, 25 * GIB, f"host-{n}") for n in range(segments)
        ),
        "stored_keys": 50_000, "mean_value_bytes": 1e6, "evict_high_percent": 90, "evict_low_percent": 80,
        "windows": dict.fromkeys(WINDOWS_SECONDS, window), "totals": {n: 100 + i for i, n in enumerate(COUNTERS)},
        "log_errors": dict.fromkeys(ERROR_KINDS, 1), "log_evictions": 7, "metrics_at_seconds": NOW - 1,
        "ssd": SsdSnapshot(2048 * GIB, 700 * GIB, {}, 0.61, dict.fromkeys(WINDOWS_SECONDS, 0.6), 0.35),
    }  # fmt: skip
    return PoolSnapshot(**(figures | more))


def host(**more):
    figures = {
        "node": "host-0", "at_seconds": NOW - 2, "available_bytes": 100 * GIB, "total_bytes": 512 * GIB,
        "headroom_bytes": 4 * GIB, "hugepages": (NumaSnapshot(0, 32 * GIB, GIB), NumaSnapshot(1, 32 * GIB, 0)),
        "shm_free_bytes": 64 * GIB, "holders": ("kvtier-pool-extra",), "room_bytes": 16 * GIB,
        "npus": (NpuSnapshot(0, 0, "910B3", "OK", 64 * GIB, 60 * GIB), NpuSnapshot(1, 1, "910B3", "Alarm", 64 * GIB, 0)),
        "npus_at_seconds": NOW - 30, "units": (UnitMemory("kvtier-engine-e0", 9 * GIB, 7 * GIB),),
    }  # fmt: skip
    return HostSnapshot(**(figures | more))


def snapshot(**more):
    tiers = {"L1": TierWindow(2000, 500), "L2": TierWindow(1500, 300), "L3": TierWindow(1200, 960)}
    figures = {
        "now_seconds": NOW, "node": "host-0", "master": "host-0", "is_master": True, "pool": pool(),
        "engines": (engine(0), engine(1)), "host": host(),
        "peers": (host(node="host-1", at_seconds=NOW - 3, room_bytes=8 * GIB),),
        "tiers": dict.fromkeys(WINDOWS_SECONDS, tiers), "saved_tokens": 123_456,
        "disks": (DiskSnapshot("/dev/nvme1n1", "kvtier-pool-p0", 2048 * GIB, "", 9000 * GIB,
                               3072.0 * GIB, 86400.0, True, 7, 412.0, "", True, True, 0),),
        "curve": PoolCurve("", 64 * 1024**3, tuple(n / (n + 10) for n in range(33)), 2.5),
        "gateway": GatewaySnapshot("kvtier-gateway-main", "http://127.0.0.1:8080", True, "", 2, 5, 9876, 3, 4, 6,
                                   (ModelWorkers("chat", "both", 2), ModelWorkers("code", "both", 0)),
                                   {("search", "chat"): {"requests": 9, "prompt_tokens": 900, "new_misses": 2}}),
    }  # fmt: skip
    return Snapshot(**(figures | more))


def node_state(**more):
    """Of a node on which nothing runs."""
    empty = NodeState(
        plan=None,
        views=(),
        remarks={},
        tier=PoolView(),
        tiers=(),
        snapshot=Snapshot(NOW, ""),
        endpoint=None,
        hugepages=HugepageState(),
        problems=(),
        backend="shim",
        cluster=ClusterState(),
        started_unix_seconds=UNIX,
        now_unix_seconds=UNIX,
    )
    return dataclasses.replace(empty, **more)


def full(*, notes=("the settings have changed",), gateway=None, **more):
    """Every family of ``DECLARED`` has a value in it."""
    figures = {
        "now_seconds": NOW + 1, "now_unix_seconds": UNIX, "version": "0.6.0", "snapshot": snapshot(),
        "units": (unit("meta", "meta"), unit("p0", "pool"), unit("e0"), unit("e1", state=UnitState.DEGRADED, reason="slow")),
        "tier": PoolView("joinable", ()),
        "cluster": ClusterState(
            "master", 7, "host-0", view_age_seconds=0.5, certificate_ends_unix_seconds=NOW + 86400,
            hosts_out=(MaintenanceMark("host-9", 1, True, UNIX, "ann@host-0"),),
        ),
        "problems": (Problem("card.unfit", "npu 1 is not well"),),
        "events": tuple(
            Event(n, UNIX - 60 + n, ("info", "warning", "error")[n % 3], "unit.ready", "kvtier-engine-e0", f"event {n}")
            for n in range(1, 9)
        ),
        "actions": {("pool-small", "done"): 2, ("zero-hits", "said"): 1},
        "emulated": False,
        "endpoint": EndpointStatus(gate={"on": True, "load": 0.2}, ended_writes=900, failed_writes=16),
    }  # fmt: skip
    models = [
        pb.ModelTraffic(
            model="chat", ready_engines=2, engines=2, source="gateway", requests=2400,
            failures=[{"status": "400", "requests": 3}], ttft_p50_seconds=0.08, ttft_p95_seconds=0.9,
        ),
    ]  # fmt: skip
    state = ExporterState(**({"models": models} | figures | more))

    def status():
        observed = state.snapshot or Snapshot(NOW, "")
        node = node_state(
            views=state.units,
            tier=state.tier,
            tiers=tier_messages(observed, state.tier, fresh_seconds=10),
            snapshot=observed,
            cluster=state.cluster,
            problems=state.problems,
            notes=notes,
            gateway=gateway,
            models=state.models,
        )
        return status_message(node)

    return dataclasses.replace(state, status=status)


def crowded(engines=8, segments=256):
    """A large node's."""
    seen = snapshot(engines=tuple(engine(n) for n in range(engines)), pool=pool(segments))
    units = (
        unit("meta", "meta"),
        *(unit(f"p{n}", "pool") for n in range(4)),
        *(unit(f"e{n}") for n in range(engines)),
    )
    return full(snapshot=seen, units=units)


DECLARED = {
    metric.name: dataclasses.replace(metric, labels=group.labels + metric.labels)
    for group in GROUPS
    for metric in group.metrics
}
"""Every metric by its name, with all of its labels."""
