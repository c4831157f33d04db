"""Collects the node's status from its components, for kvtierctl, the metrics and the status page."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Container, Sequence

from kvtierd.base.secrets.redact import redact
from kvtierd.base.tasks import TaskFailure, repeated_failures
from kvtierd.base.wording import counted
from kvtierd.daemon.gates import Gates
from kvtierd.daemon.report import (
    Decisions,
    NodeState,
    mark_pool_unknown,
    partly_stopped,
    tier_messages,
    unit_problems,
)
from kvtierd.daemon.storage import StorageWatch
from kvtierd.engines.keys import KeyKeeper
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.engines.whole import MultiHostEngines
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.ceilings import has_older_peers
from kvtierd.node.restart_record import RestartRecord
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.node.state import Node
from kvtierd.observe.observer import Observer
from kvtierd.plan.resize import pending_notes
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.plan.upgrade import upgrade_notes
from kvtierd.pool.link import PoolLink
from kvtierd.pool.ssd.report import ssd_problems
from kvtierd.units.views import UnitView

MAX_FAILING_TASKS = 5
MAX_ERROR_CHARS = 200


@dataclasses.dataclass(frozen=True, slots=True)
class StatusCollector:
    """Asks each component for its problems and notes, whenever the status is read.

    Attributes:
        backend_note: Why the units' backend is not the one that the settings ask for, or "".
        exporter_problem: Returns why the metrics server does not listen, or "".
        wrong_blocks: Returns the problems about caches that may hold wrong blocks.
        start_notes: Returns which engines had to start with a change that was held back.
    """

    node: Node
    pool: PoolLink
    gates: Gates
    engines: EngineMonitor
    keys: KeyKeeper
    gateway: GatewayMembership
    observer: Observer
    restart_record: RestartRecord
    storage: StorageWatch
    settings_watch: SettingsWatch
    backend_note: str
    exporter_problem: Callable[[], str]
    multi_host: MultiHostEngines
    decisions: Callable[[], Decisions]
    wrong_blocks: Callable[[], list[str]]
    start_notes: Callable[[], list[str]] = list
    started_unix_seconds: float = dataclasses.field(default_factory=time.time)

    def read(self) -> NodeState:
        """Everything the status is made of, at this moment."""
        node = self.node
        endpoint = self.pool.status
        tier = self.pool.tier
        views = node.supervisor.views()
        observed = self.observer.current()
        # An engine's metrics count as fresh for three scrape intervals and a margin of 2 s.
        tiers = tier_messages(observed, tier, fresh_seconds=3 * node.settings.observe.interval + 2)
        # Only what is shown changes. The pool may work on without the master's daemon, so nothing waits for it.
        if reason := node.membership.why_view_is_unconfirmed:
            mark_pool_unknown(tiers, reason)
        if not node.settings.has_pool:  # an engine may still have an L3 of its own
            tiers = [message for message in tiers if message.name != "L3" or message.query_tokens]
        return NodeState(
            plan=node.plan,
            views=views,
            remarks={view.id: node.remark(view) for view in views},
            tier=tier,
            tiers=tiers if node.plan else (),
            endpoint=endpoint,
            hugepages=node.hugepages,
            problems=self._problems(views) + (ssd_problems(observed) if observed.has_ssd else []),
            notes=self._notes(),
            automatic_restarts=self.restart_record.automatic_restarts(),
            snapshot=observed,
            suspended_units={view.id for view in views if node.supervisor.is_suspended(view.id)},
            other_parts={view.id: self.multi_host.others(view.id) for view in views},
            pending_restarts={restart.unit for restart in node.restarts.requests if restart.pending},
            halted_restarts={restart.unit: restart.detail for restart in node.restarts.halted()},
            units_by_client_pid={pid: c.unit for c in self.pool.recovery.clients.values() for pid in c.pids},
            saves_paused=self.pool.saves_paused,
            planned=node.planned,
            decisions=self.decisions(),
            gateway=self.gateway.status(),
            backend=node.backend.name,
            cluster=dataclasses.replace(
                node.membership.state(),
                paused=node.paused is not None,
                relay_processes=len(endpoint.relay_processes) if endpoint else 0,
                relay_failures=endpoint.relay_failures if endpoint else 0,
            ),
            started_unix_seconds=self.started_unix_seconds,
            now_unix_seconds=time.time(),
        )

    def change_notes(self) -> list[str]:
        """What is unfinished of a change on this node, for the status of the cluster."""
        return [*filter(None, [self.settings_watch.note]), *self.restart_record.notes(), *self._waits()]

    def _waits(self, units: Container[str] | None = None) -> list[str]:
        """Why restarts wait, unless that is among the problems; with ``units``, only theirs."""
        restarts = self.node.restarts
        among_problems = {restart.unit for restart in restarts.held_up()}
        waiting = [r for r in restarts.requests if r.state == "waiting" and r.unit not in among_problems]
        shown = [r for r in waiting if r.detail and (units is None or r.unit in units)]
        return [f"the restart of {r.unit} waits: {r.detail}" for r in shown]

    def _problems(self, views: Sequence[UnitView]) -> list[str]:
        """All problems of the node, worst first."""
        node = self.node
        plan = self.node.plan
        problems = [*self.wrong_blocks(), node.plan_problem]
        if plan is None and not node.plan_problem and not node.witness:
            problems.append("no plan is in force yet: the first one is being made")
        problems.append(self.backend_note)
        if plan is not None:
            problems += plan.left_out.values()
            problems += plan.ssd.problems() if plan.ssd else ()
        problems += unit_problems(views)
        problems += partly_stopped([v for v in views if not node.supervisor.is_suspended(v.id)])
        problems += [f"the restart of {r.unit} waits: {r.detail}" for r in node.restarts.held_up()]
        problems += self.gates.problems()
        problems += node.hugepages.problem.splitlines()[:1]
        problems += node.membership.problems()
        problems += self.gateway.problems()
        problems.append(self.exporter_problem())
        # ``paused`` is the operator's reason, and "" is a pause without one.
        if node.paused is not None:
            problems.append(
                f"paused by an operator{': ' if node.paused else ''}{node.paused}; kvtierctl resume"
            )
        problems += self.pool.problems(views)
        problems += self.keys.problems()
        problems += self.engines.problems()
        problems += self.storage.problems()
        problems += _task_problems(repeated_failures(), log="kvtierd's log")
        if (endpoint := self.pool.status) is not None:
            problems += _task_problems(endpoint.failing_tasks, log="kvtierctl logs endpoint")
        return [text for text in problems if text]

    def _notes(self) -> list[str]:
        """What an operator should know although nothing is wrong."""
        notes = [
            *filter(None, [self.settings_watch.note]),
            *self.restart_record.notes(),
            *self._waits({META_ID, ENDPOINT_ID}),
            *self.start_notes(),
            *self.node.membership.notes(),
        ]
        if (plan := self.node.plan) is None:
            return notes
        notes += pending_notes(plan.pool, older_peers=has_older_peers(self.node))
        notes += upgrade_notes(plan, self.node.supervisor.running_digests())
        notes += self.pool.notes()
        notes += self.gateway.notes
        return [*notes, *self.keys.notes, *filter(None, [self.gates.pool_memory.note])]


def _task_problems(failures: Sequence[TaskFailure], *, log: str) -> list[str]:
    """Describes background work that keeps failing. ``log`` says where its tracebacks are."""
    problems = []
    for failure in failures[:MAX_FAILING_TASKS]:
        error = redact(failure.error)[:MAX_ERROR_CHARS]  # masked first: a cut secret may not be recognised
        problems.append(
            f'the task "{failure.name}" has failed {failure.count} times in a row ({error});'
            f" look for its name in {log}, and if the host is not the cause,"
            " report it with kvtierctl support-bundle"
        )
    if unlisted := failures[MAX_FAILING_TASKS:]:
        problems.append(f"{log} names {counted(len(unlisted), 'more failing task')}")
    return problems
