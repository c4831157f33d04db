"""Collects the node's status from its components, for kvtierctl, the metrics and the status page."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Container, Sequence

from kvtierd.base.clock import unix_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.secrets.redact import redact
from kvtierd.base.tasks import TaskFailure, repeated_failures
from kvtierd.base.wording import join_names, pluralize, unit_name
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.component_table import ComponentTable
from kvtierd.daemon.report import NodeState, PolicyDecisions, mark_pool_unknown, tier_messages
from kvtierd.daemon.unit_problems import partial_stop_problems, unit_problems
from kvtierd.engines.identity import IdentityController
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.node.state import Node
from kvtierd.observe.observer import Observer
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.changes.upgrade import upgrade_notes
from kvtierd.plan.pool.resize import pending_notes
from kvtierd.pool.copies.monitor import CopyMonitor
from kvtierd.pool.link import PoolLink
from kvtierd.pool.ssd.report import ssd_problems
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.edited_options import EditedOptions
from kvtierd.rollout.halts import ROLLBACK_ADVICE
from kvtierd.rollout.restart_record import RestartRecord
from kvtierd.traffic.monitor import TrafficMonitor
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

MAX_FAILING_TASKS = 5
MAX_ERROR_CHARS = 200

NO_PLAN_YET = ProblemKind("plan.pending", "The daemon has started, and is still making its first plan.")
OTHER_BACKEND = ProblemKind(
    "unit.other-backend", "Units still run under another backend than the settings ask for."
)
CHANGE_HALTED = ProblemKind("change.halted", "A change has failed on one unit, so the others do not get it.")
RESTART_BLOCKED = ProblemKind("restart.blocked", "A restart will not begin by itself.")
TASK_FAILING = ProblemKind("task.failing", "Background work of the daemon or the endpoint keeps failing.")


@dataclasses.dataclass(frozen=True, slots=True)
class StatusCollector:
    """Reads the node's state whenever the status is asked for. The problems and notes come from ``table``."""

    node: Node
    table: ComponentTable
    pool: PoolLink
    copies: CopyMonitor
    keys: IdentityController
    gateway: GatewayMembership
    observer: Observer
    edited_options: EditedOptions
    restart_record: RestartRecord
    settings_watch: SettingsWatch
    gateway_keys: GatewayKeys
    multi_host: MultiHostEngines
    traffic: TrafficMonitor
    decisions: Callable[[], PolicyDecisions]
    is_blocked: Callable[[UnitView], bool]
    has_new_settings: Callable[[str], bool] = lambda _: False
    started_unix_seconds: float = dataclasses.field(default_factory=unix_seconds)

    def read(self) -> NodeState:
        """Returns everything that the status is made of, at this moment."""
        node = self.node
        endpoint = self.pool.status
        tier = self.pool.pool_view
        views = node.supervisor.views()
        observed = self.observer.build_snapshot()
        # An engine's metrics count as fresh for three scrape intervals and a margin of 2 s.
        tiers = tier_messages(observed, tier, fresh_seconds=3 * node.scrape_seconds + 2)
        # Only what is shown changes. The pool may work on without the master's daemon, so nothing waits for it.
        if reason := node.membership.why_view_is_unconfirmed:
            mark_pool_unknown(tiers, reason)
        if not node.settings.has_pool:  # an engine may still have an L3 of its own
            tiers = [message for message in tiers if message.name != "L3" or message.query_tokens]
        return NodeState(
            plan=node.plan,
            views=views,
            remarks={view.id: node.missing_l3_note(view) for view in views},
            tier=tier,
            tiers=tiers if node.plan else (),
            endpoint=endpoint,
            copies_fail=self.copies.is_failing,
            hugepages=node.hugepages,
            problems=self.table.problems(),
            notes=self.table.notes(),
            automatic_restarts=self.restart_record.automatic_restarts(),
            snapshot=observed,
            suspended_units={view.id for view in views if node.is_on_standby(view.id)},
            blocked_units={view.id for view in views if self.is_blocked(view)},
            other_parts={view.id: self.multi_host.other_parts(view.id) for view in views},
            pending_restarts={restart.unit for restart in node.restarts.requests if restart.is_pending},
            awaits_turn=node.restarts.is_awaiting_turn(),
            halted_restarts={restart.unit: restart.detail for restart in node.restarts.halted_requests()},
            waiting_restarts={
                r.unit: r.detail for r in node.restarts.requests if r.state == "waiting" and r.detail
            },
            units_with_new_settings={v.id for v in views if v.start_error and self.has_new_settings(v.id)},
            hit_proofs=hit_proof_messages(node, views),
            edit_note=self.settings_watch.note,
            units_by_client_pid={pid: c.unit for c in self.pool.recovery.clients.values() for pid in c.pids},
            saves_paused=self.pool.saves_paused,
            planned=node.has_tried_planning,
            decisions=self.decisions(),
            gateway=self.gateway.status(),
            models=self.traffic.table(),
            outages=self.traffic.outages(),
            backend=node.backend.name,
            cluster=dataclasses.replace(
                node.membership.state(),
                paused=node.paused is not None,
                relay_processes=len(endpoint.relay_processes) if endpoint else 0,
                relay_failures=endpoint.relay_failures if endpoint else 0,
            ),
            started_unix_seconds=self.started_unix_seconds,
            now_unix_seconds=unix_seconds(),
        )


def hit_proof_messages(node: Node, views: Sequence[UnitView]) -> dict[str, pb.HitProof]:
    """Returns the last proof of each running engine, and the pending one of each that has started."""
    messages = {}
    for view in views:
        record = node.proofs.records.get(view.id)
        if record is None:
            continue
        is_running = view.pid is not None and (view.started or not record.is_pending)
        if is_running or node.is_stopped_by_proof(view.id):
            messages[view.id] = pb.HitProof(
                verdict=record.verdict,
                detail=record.detail,
                at=record.at_unix_seconds or None,
                takes_probes=bool(node.guards.report_of(view.id).probe_field),
                prompt_tokens=record.prompt_tokens,
            )
    return messages


# -- problems and notes that no component words itself


def plan_problems(node: Node, backend_note: str) -> list[Problem | None]:
    """Returns why there is no plan, or what the plan and the backend lack of the settings."""
    plan = node.plan
    problems: list[Problem | None] = [node.plan_problem]
    if plan is None and not node.plan_problem and not node.witness:
        hint = "kvtierd's log says what it waits for"
        problems.append(
            NO_PLAN_YET("no plan is in force yet", cause="the first one is being made", hint=hint)
        )
    if backend_note:
        hint = "to move them: kvtierctl stop --all, restart kvtierd, kvtierctl start --all"
        problems.append(OTHER_BACKEND(backend_note, hint=hint))
    if plan is not None:
        problems += plan.left_out_problems()
        problems += plan.ssd.problems() if plan.ssd else ()
    return problems


def supervision_problems(
    node: Node, attempts: AttemptTracker, multi_host: MultiHostEngines, reverted_engines: Container[str]
) -> list[Problem]:
    """Describes the units that do not run as planned.

    The failed starts of ``reverted_engines`` are left out, since their failed edits are problems already.
    """
    views = node.supervisor.views()
    unsuspended = [view for view in views if not node.supervisor.is_suspended(view.id)]
    # Not for new weights or images: the advice is a rollback, which does not take them back.
    down = [view.id for view in views if view.pid is None or view.start_error]
    down_by_change = set(filter(attempts.has_new_settings, down))
    failed_parts = {view.id: multi_host.failed_part_nodes(view.id) for view in views}
    judged = [_without_start_error(view) if view.id in reverted_engines else view for view in views]
    return [*unit_problems(judged, down_by_change, failed_parts), *partial_stop_problems(unsuspended)]


def _without_start_error(view: UnitView) -> UnitView:
    return dataclasses.replace(view, start_error="", earlier_start_error="")


def stopped_engine_notes(node: Node) -> list[str]:
    """Returns a line with the command for the engines that an operator has stopped, since no apply starts them."""
    views = node.supervisor.views()
    unsuspended = [view for view in views if not node.supervisor.is_suspended(view.id)]
    names = [
        unit_name(view.id)
        for view in unsuspended
        if view.kind == "engine" and view.state is UnitState.STOPPED
    ]
    if node.is_stopped:
        return ["all units are stopped; kvtierctl start --all"]
    if not names or partial_stop_problems(unsuspended):
        return []
    return [f"stopped by an operator: {join_names(names)}; kvtierctl start {' '.join(names)}"]


def blocked_restart_problems(node: Node) -> list[Problem]:
    """Returns a problem for each restart that will not begin by itself. Those that one failure halts share a text."""
    halted = node.restarts.halted_requests()
    problems = []
    for cause in dict.fromkeys(restart.detail for restart in halted):
        alike = [restart for restart in halted if restart.detail == cause]
        units = list(dict.fromkeys(restart.unit for restart in alike))
        message = f"{cause}, so the change is halted for {join_names(units, len(units))}"
        hint = "; ".join(filter(None, (alike[0].advice, ROLLBACK_ADVICE)))
        problems += [CHANGE_HALTED(message, hint=hint, unit=unit) for unit in units]
    for restart in node.restarts.blocked_requests():
        if restart not in halted:
            message = f"the restart of {restart.unit} waits"
            hint = f"kvtierctl why {restart.unit} has more"
            problems.append(RESTART_BLOCKED(message, cause=restart.detail, hint=hint, unit=restart.unit))
    return problems


def waiting_restart_notes(node: Node, units: Container[str] | None = None) -> list[str]:
    """Returns a line for each waiting restart that is not among the problems, limited to ``units`` if given."""
    restarts = node.restarts
    among_problems = {restart.unit for restart in restarts.blocked_requests()}
    waiting = [r for r in restarts.requests if r.state == "waiting" and r.unit not in among_problems]
    shown = [r for r in waiting if r.detail and (units is None or r.unit in units)]
    return [f"the restart of {r.unit} waits: {r.detail}" for r in shown]


def pause_notes(node: Node) -> list[str]:
    """Returns one line with the operator's reason if the node is paused, else no line."""
    # ``paused`` is the operator's reason, and "" is a pause without one.
    if node.paused is None:
        return []
    return [f"paused by an operator{': ' if node.paused else ''}{node.paused}; kvtierctl resume"]


def pool_notes(node: Node, pool: PoolLink) -> list[str]:
    """Describes what is pending of a resize or an upgrade, and adds the pool's own notes."""
    if (plan := node.plan) is None:
        return []
    return [
        *pending_notes(plan.pool),
        *upgrade_notes(plan, node.supervisor.running_digests()),
        *pool.notes(),
    ]


def disk_problems(observed: Snapshot) -> list[Problem]:
    return ssd_problems(observed) if observed.has_ssd else []


def task_problems(pool: PoolLink) -> list[Problem]:
    """Describes the steps and the background work that keep failing, in the daemon and in the endpoint."""
    problems = _describe_failures(repeated_failures(), log="kvtierd's log")
    if (endpoint := pool.status) is not None:
        problems += _describe_failures(endpoint.failing_tasks, log="kvtierctl logs endpoint")
    return problems


def _describe_failures(failures: Sequence[TaskFailure], *, log: str) -> list[Problem]:
    """Describes background work that keeps failing. ``log`` says where its tracebacks are.

    Secrets are masked, and the failures beyond ``MAX_FAILING_TASKS`` are only counted.
    """
    problems = []
    for failure in failures[:MAX_FAILING_TASKS]:
        error = redact(failure.error)[:MAX_ERROR_CHARS]  # masked first: a cut secret may not be recognised
        message = f'the task "{failure.name}" has failed {failure.count} times in a row'
        hint = f"look for its name in {log}, and if the host is not the cause, report it with kvtierctl support-bundle"
        problems.append(TASK_FAILING(message, cause=error, hint=hint, subject=failure.name))
    if unlisted := failures[MAX_FAILING_TASKS:]:
        problems.append(TASK_FAILING(pluralize(len(unlisted), "more failing task"), hint=f"{log} names them"))
    return problems
