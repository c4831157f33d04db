"""Builds the node's status, which kvtierctl, /status.json and the status page show. Pure."""

import dataclasses
from collections.abc import Collection, Mapping, Sequence

from kvtierd import __version__
from kvtierd.base.messages import to_message
from kvtierd.base.problems import Problem, distinct_lines
from kvtierd.cluster.membership import ClusterState
from kvtierd.cluster.peers.facts import PartRun
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.unit_problems import advice_after_failure
from kvtierd.engines.benefit.report import benefit_reports
from kvtierd.node.host_setup import HugepageState
from kvtierd.observe.curve import POINTS_PER_POOL, PoolCurve
from kvtierd.observe.snapshot import Snapshot, sum_known
from kvtierd.plan.model import NodePlan
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.ssd.report import disk_summary, ssd_tier_figures, ssd_tier_state
from kvtierd.pool.state_machine import PoolView
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

MAX_LAST_LINES = 5
TIER_LOCATIONS = {"L1": "engine (HBM)", "L2": "engine (host DRAM)", "L3": "pool (DRAM)", "L4": "pool (SSD)"}
_POOL_STATES = {"joinable": "ready", "down": "down"}
_KIND_ORDER = {"endpoint": 0, "meta": 1, "pool": 2, "engine": 3, "door": 4, "gateway": 5}


@dataclasses.dataclass(frozen=True, slots=True)
class PolicyDecisions:
    """What the policy did last, and what it could do next."""

    dry_run: bool = False
    last: pb.Decision | None = None
    next_possible: pb.Decision | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class NodeState:
    """Everything the status is made of. A field with the name of one in ``StatusReply`` is copied into it."""

    plan: NodePlan | None
    views: Sequence[UnitView]
    remarks: Mapping[str, str]  # unit -> what an operator did to it
    tier: PoolView
    tiers: Sequence[pb.Tier]
    snapshot: Snapshot
    endpoint: EndpointStatus | None
    copies_fail: bool = dataclasses.field(default=False, kw_only=True)
    hugepages: HugepageState
    problems: Sequence[Problem]
    backend: str
    cluster: ClusterState
    started_unix_seconds: float
    now_unix_seconds: float
    notes: Sequence[str] = ()
    automatic_restarts: Mapping[str, int] = dataclasses.field(default_factory=dict)
    suspended_units: Collection[str] = ()
    blocked_units: Collection[str] = ()
    other_parts: Mapping[str, Mapping[str, PartRun | None]] = dataclasses.field(default_factory=dict)
    pending_restarts: Collection[str] = ()
    awaits_turn: bool = False
    halted_restarts: Mapping[str, str] = dataclasses.field(default_factory=dict)
    waiting_restarts: Mapping[str, str] = dataclasses.field(default_factory=dict)
    draining_restarts: Mapping[str, str] = dataclasses.field(default_factory=dict)
    units_with_new_settings: Collection[str] = ()  # of those with a failed start
    hit_proofs: Mapping[str, pb.HitProof] = dataclasses.field(default_factory=dict)
    edit_note: str = ""
    units_by_client_pid: Mapping[int, str] = dataclasses.field(default_factory=dict)
    saves_paused: bool = False
    planned: bool = True  # the first attempt to plan is over
    decisions: PolicyDecisions = PolicyDecisions()
    gateway: pb.Gateway | None = None
    models: Sequence[pb.ModelTraffic] = ()
    outages: Sequence[Traffic.Outage] = ()


def unit_message(view: UnitView, remark: str = "") -> pb.Unit:
    """Returns a unit's message with the fields that every reply has, and at most ``MAX_LAST_LINES`` of output."""
    return to_message(
        pb.Unit,
        view,
        since=view.since_unix_seconds,
        last_lines=view.last_lines[-MAX_LAST_LINES:],
        last_exit=view.last_exit.describe() if view.last_exit else "",
        remark=remark,
        advised=view.failure is not None,
        remedy=view.failure.remedy if view.failure else "",
        automatic_restarts=None,
        failed_starts=None,
    )


def _status_unit_message(view: UnitView, state: NodeState) -> pb.Unit:
    """Returns a unit's message, including the fields that only the status has."""
    unit = unit_message(view, state.remarks.get(view.id, ""))
    unit.automatic_restarts = state.automatic_restarts.get(view.id, 0)
    unit.suspended = view.state is UnitState.STOPPED and view.id in state.suspended_units
    unit.blocked = view.id in state.blocked_units
    advice = advice_after_failure(view.id, state.units_with_new_settings) if view.start_error else ""
    unit.failed_starts.CopyFrom(
        to_message(pb.FailedStarts, count=view.failed_starts, error=view.start_error, advice=advice)
    )
    if view.id in state.hit_proofs:
        unit.hit_proof.CopyFrom(state.hit_proofs[view.id])
    for memory in state.snapshot.host.units if state.snapshot.host else ():
        if memory.unit == view.id:
            unit.MergeFrom(pb.Unit(memory_bytes=memory.memory_bytes, ready_memory_bytes=memory.ready_bytes))
    unit.other_parts.extend(part_messages(state.other_parts.get(view.id, {})))
    return unit


def problem_message(problem: Problem) -> pb.ProblemRecord:
    return to_message(pb.ProblemRecord, problem, cluster_wide=problem.is_cluster_wide)


def part_messages(others: Mapping[str, PartRun | None]) -> list[pb.OtherPart]:
    """Returns a message for each part of an engine on another node. An unreported part is "unknown"."""
    silent = PartRun(
        "", state="unknown", reason="its kvtierd does not answer, or does not report this engine"
    )
    runs = {name: run or silent for name, run in others.items()}
    return [to_message(pb.OtherPart, run, node=name) for name, run in runs.items()]


def tier_messages(snapshot: Snapshot, pool_view: PoolView, *, fresh_seconds: float) -> list[pb.Tier]:
    """Returns a message for each tier, summed over all engines. Unknown fields stay unset.

    Metrics older than ``fresh_seconds`` degrade L1 and L2.
    """
    now = snapshot.now_seconds
    engines = snapshot.engines
    pool = snapshot.pool
    age = max((now - e.at_seconds for e in engines if e.at_seconds is not None), default=None)
    state, reason = _engine_tier_state(age, fresh_seconds)
    capacity_tokens = {
        "L1": sum_known(e.l1_capacity_tokens for e in engines),
        "L2": sum_known(e.l2_capacity_tokens for e in engines),
    }
    tiers = {}
    for tier in snapshot.present_tiers:
        counts = snapshot.since_start(tier)
        tiers[tier] = pb.Tier(
            name=tier,
            where=TIER_LOCATIONS[tier],
            state=_POOL_STATES.get(pool_view.state, "degraded") if tier == "L3" else state,
            reason="; ".join(pool_view.reasons) if tier == "L3" else reason,
            capacity_tokens=capacity_tokens.get(tier),
            query_tokens=counts.query_tokens,
            hit_tokens=counts.hit_tokens,
            hit_rate=counts.hit_rate,
            hit_rate_5m=snapshot.hit_rate(tier, 300),
            age_seconds=age,
        )
    if pool is not None:
        # ``present_tiers`` always has L3. Its figures come from the engines and the pool, so the older sample counts.
        tiers["L3"].age_seconds = max(age or 0.0, now - pool.at_seconds)
        if not pool.hung_seconds:
            tiers["L3"].MergeFrom(pb.Tier(capacity_bytes=pool.capacity_bytes, used_bytes=pool.used_bytes))
    if not snapshot.has_ssd:
        return list(tiers.values())
    ssd = _ssd_tier_message(snapshot)
    if pool_view.state == "down":
        ssd.state = "down"
        ssd.reason = "the pool is down"
    return [*tiers.values(), ssd]


def mark_pool_unknown(tiers: Sequence[pb.Tier], reason: str) -> None:
    """Changes the state of L3 and L4 from "ready" to "unknown" with this reason, in place.

    This is for a node that has only the master's earlier word for the pool's state.
    """
    for tier in tiers:
        if tier.name in {"L3", "L4"} and tier.state == "ready":
            tier.state = "unknown"
            tier.reason = reason


def _ssd_tier_message(snapshot: Snapshot) -> pb.Tier:
    ssd = ssd_tier_figures(snapshot)
    state, reason = ssd_tier_state(snapshot)
    read_at_seconds = snapshot.pool.metrics_at_seconds if snapshot.pool else None
    return pb.Tier(
        name="L4",
        where="pool (SSD)",
        state=state,
        reason=reason,
        capacity_bytes=ssd.capacity_bytes,
        used_bytes=ssd.used_bytes,
        hit_rate=ssd.hit_rate,
        hit_rate_5m=ssd.hit_rates.get(300),
        read_share=ssd.read_share,
        age_seconds=None if read_at_seconds is None else snapshot.now_seconds - read_at_seconds,
        disks=[to_message(pb.SsdDevice, disk, summary=disk_summary(disk)) for disk in snapshot.disks],
    )


def _curve_message(curve: PoolCurve | None) -> pb.HitRateCurve | None:
    """Returns the curve's message, or ``None``. Points beyond ``settled_factor`` are marked as lower bounds."""
    if curve is None:
        return None
    # ``hit_rates[index]`` is for a pool of ``index / POINTS_PER_POOL`` times the current size.
    points = [
        pb.HitRateCurve.Point(
            factor=index / POINTS_PER_POOL,
            pool_bytes=curve.capacity_bytes * index // POINTS_PER_POOL,
            hit_rate=hit_rate,
            lower_bound=index / POINTS_PER_POOL > curve.settled_factor,
        )
        for index, hit_rate in enumerate(curve.hit_rates)
    ]
    return to_message(pb.HitRateCurve, curve, points=points)


def _engine_tier_state(age_seconds: float | None, fresh_seconds: float) -> tuple[str, str]:
    """Returns the state and reason of L1 and L2 by the metrics' age: "unknown", "degraded" or "ready"."""
    if age_seconds is None:
        return "unknown", "no engine has answered yet"
    if age_seconds > fresh_seconds:
        return "degraded", f"the newest figures of an engine are {age_seconds:.0f} s old"
    return "ready", ""


def status_message(state: NodeState) -> pb.StatusReply:
    """Returns the whole status, with only the current outages. The code that shows it adds nothing."""
    plan = state.plan
    expects_units = bool(plan.units) if plan else not state.planned
    # 9 is above every value of ``_KIND_ORDER``, so an unknown kind comes last.
    views = sorted(state.views, key=lambda v: (_KIND_ORDER.get(v.kind, 9), v.name))
    return to_message(
        pb.StatusReply,
        state,
        state.cluster,
        node=plan.node if plan else "",
        series=plan.series if plan else "",
        emulated=plan.emulated if plan else False,
        master=state.cluster.master or (plan.master if plan else ""),
        master_why=state.cluster.why,
        version=__version__,
        memcache_version=plan.memcache_version if plan else "",
        tier_state=state.tier.state,
        tier_reasons=state.tier.reasons,
        units=[_status_unit_message(view, state) for view in views],
        planning=expects_units and not views,
        halted_restarts=[
            to_message(pb.HaltedRestart, unit=unit, why=why) for unit, why in state.halted_restarts.items()
        ],
        waiting_restarts=[
            to_message(pb.WaitingRestart, unit=unit, why=why) for unit, why in state.waiting_restarts.items()
        ],
        draining_restarts=[
            to_message(pb.WaitingRestart, unit=unit, why=why) for unit, why in state.draining_restarts.items()
        ],
        pending_restarts=sorted(state.pending_restarts),
        clients=_client_messages(state.endpoint, views, state.units_by_client_pid),
        hugepages=_hugepages_message(plan, state.hugepages),
        problems=distinct_lines(state.problems),
        problem_records=map(problem_message, state.problems),
        ignored_figures=state.snapshot.problems,
        dry_run=state.decisions.dry_run,
        last_decision=state.decisions.last,
        next_decision=state.decisions.next_possible,
        outages=[
            pb.Outage(model=each.model, status=each.failure, changed_nodes=each.changed_nodes, text=each.text)
            for each in state.outages
            if each.is_current
        ],
        benefits=[to_message(pb.PoolBenefit, each, each.benefit) for each in benefit_reports(state.snapshot)],
        curve=_curve_message(state.snapshot.curve),
        endpoint_mode=state.endpoint.mode if state.endpoint else "",
        started=state.started_unix_seconds,
        at=state.now_unix_seconds,
    )


def _hugepages_message(plan: NodePlan | None, state: HugepageState) -> pb.Hugepages | None:
    """Returns the planned and obtained hugepages; ``None`` if none are planned."""
    if plan is None or not plan.hugepages.pages:
        return None
    return pb.Hugepages(
        page_size_bytes=plan.hugepages.page_size_bytes,
        asked_pages=plan.hugepages.pages,
        got_pages=state.got_pages,
        problem=state.problem,
    )


def _client_messages(
    endpoint: EndpointStatus | None, views: Sequence[UnitView], units_by_pid: Mapping[int, str]
) -> list[pb.EndpointClient]:
    """Returns the endpoint's clients that are connected or have joined, each with its unit if that is known."""
    if endpoint is None:
        return []
    units = {view.pid: view.id for view in views if view.pid}
    return [
        to_message(
            pb.EndpointClient,
            client,
            pid=client.pid or None,
            process=units.get(client.pid, client.name),
            unit=units_by_pid.get(client.pid) or units.get(client.pid),
            loads=client.read_hits,
        )
        for client in endpoint.clients
        if client.joined or client.connected
    ]
