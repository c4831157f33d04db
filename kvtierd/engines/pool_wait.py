"""Limits the engines' wait for the pool, degrades those that started without it, and brings them back to it.

The head of a multi-host engine decides for all parts. The others run with L3 on or off as it does.
"""

import collections
import dataclasses
import enum
from collections.abc import Callable, Mapping, Sequence

from kvtierd.base.clock import monotonic_seconds
from kvtierd.cluster.peers.facts import EnginePart
from kvtierd.engines.parts import EngineParts, PartState
from kvtierd.engines.verify.convictions import Remedy, choose_remedy
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.engines.pool_wait import (
    WITHOUT_POOL,
    AfterWait,
    action_after_wait,
    pool_wait_seconds,
    why_needs_pool,
    without_pool,
)
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.units import ENDPOINT_ID
from kvtierd.pool.link import PoolLink
from kvtierd.quantities import format_duration
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import StartPrecondition, UnitView

JOIN_SECONDS = 10.0  # two samples of the pool's clients
PROBLEM_SOURCE = "pool"
WRONG_HITS = "its hits were wrong"


class PoolUse(enum.Enum):
    """Whether an engine uses the pool, waits for it, or runs without it."""

    USUAL = enum.auto()  # it uses the pool, or has not begun to wait for it
    WAITING = enum.auto()  # the pool was missing at its start, and has not been ready since
    UNJOINED = enum.auto()  # it serves and could join by itself, but has not
    L3_OFF = enum.auto()  # it was started without the pool, and needs a restart to get it


@dataclasses.dataclass(slots=True)
class _EngineWait:
    """The state of one engine's wait for the pool.

    Attributes:
        since: When it began to wait. That is kept until the pool is ready, so that a restart does not wait again.
        join_due_at: From when it is late in joining; ``None`` unless it serves without having joined.
        restart: The last request to restart it with L3 on or off.
    """

    since: float | None = None
    join_due_at: float | None = None
    restart: Restart | None = None

    def begin(self, now: float) -> None:
        """Sets ``since``, unless the wait has begun already."""
        if self.since is None:
            self.since = now


def _describe_pool_problem(
    use: PoolUse, why_no_pool: str | None, join_failure: str, *, has_other_parts: bool
) -> str:
    """Returns why a running engine has no pool, or "" if the engine has the pool.

    With ``has_other_parts``, only ``L3_OFF`` gives a text, on the head as on a follower.
    """
    if use is PoolUse.L3_OFF:
        if why_no_pool:
            return f"{why_no_pool}; it is restarted when the pool is ready"
        return "the pool is ready now; its restart is queued"
    if has_other_parts:
        return ""
    if why_no_pool:
        return why_no_pool
    if use is PoolUse.UNJOINED and join_failure:
        return f"it has not joined: {join_failure}"
    if use is PoolUse.UNJOINED:
        return "it has not joined yet; if that lasts, see its log and restart it"
    return ""


def _head_wants_l3_off(head: EnginePart | None, *, runs_with_l3_off: bool) -> bool:
    """Returns whether the head runs with L3 off, or ``runs_with_l3_off`` while the head has not decided."""
    if head is None or head.state == PartState.WAITING:
        return runs_with_l3_off  # the head has not decided, so this part stays as it is
    return head.state == PartState.L3_OFF


class PoolWait:
    """Decides for each engine whether it waits, starts without the pool, or is restarted to get it.

    Args:
        why_no_pool: Returns why a client cannot join the pool now.
        explain_failed_join: Returns what a unit's output says about why it has not joined, or "".

    Attributes:
        parts: The state of multi-host engines, here and on their other nodes.
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        why_no_pool: StartPrecondition,
        now: Callable[[], float] = monotonic_seconds,
        *,
        explain_failed_join: Callable[[str], str] = lambda _unit_id: "",
    ) -> None:
        self._node = node
        self._pool = pool
        self._why_no_pool = why_no_pool
        self._now = now
        self._explain_failed_join = explain_failed_join
        self._waits: collections.defaultdict[str, _EngineWait] = collections.defaultdict(_EngineWait)
        self.parts = EngineParts(node)

    def begin_or_check_wait(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Returns why the engine must still wait for the pool, or ``None``. The first reason starts the wait's timer.

        After the time limit, an engine that has no L3 or joins by itself gets ``None``. Any other engine waits until
        ``update_units`` turns its L3 off, or without limit if it needs the pool.
        """
        if choose_remedy(self._node, spec) is Remedy.STOP:
            return WRONG_HITS  # in a new daemon's first round, the unit is not suspended yet
        why = self._why_no_pool(spec, views) or self._why_no_pool_elsewhere(spec)
        plan = self._node.plan
        # ``awaits_pool`` marks the variant with L3 off that ``without_pool`` makes. Its wait is already over.
        if why is None or spec.awaits_pool:
            return None
        if plan is None:
            return why
        after = self._action_after_wait(spec)
        if after == "wait":
            needs = why_needs_pool(spec, self._node.settings, self._find_driver(spec))
            return f"{why}; cannot start without the pool: {needs}"
        self._waits[spec.id].begin(self._now())
        # With "start" (it has no L3) or "join" (it joins later by itself), the engine starts as planned. With "restart"
        # its start is deferred until ``update_units`` gives it the specification that has L3 off.
        if after != "restart" and self._is_wait_over(spec, plan):
            return None
        limit = format_duration(pool_wait_seconds(self._node.settings, plan))
        silent = self._describe_silent_parts(spec)
        return f"{why}; starts without the pool after {limit}{f', but {silent}' if silent else ''}"

    def update_units(self, plan: NodePlan) -> Sequence[UnitSpec]:
        """Returns the units to run now, with L3 off for engines that have given up waiting for the pool.

        Call it in every round: it also updates the engines' problems and restarts, and publishes this node's parts.
        """
        wanted = [self._update_engine(spec, plan) if spec.kind == "engine" else spec for spec in plan.units]
        if self._node.membership.is_clustered:
            self._publish_parts(plan)
        for unit in self._waits.keys() - {spec.id for spec in plan.units}:
            del self._waits[unit]
        if any(spec.awaits_pool for spec in wanted):
            return wanted
        return plan.units  # the very same object, by which the supervisor sees that it can skip its pass

    def _publish_parts(self, plan: NodePlan) -> None:
        """Hands this node's parts to ``parts.publish``, which may send heartbeats.

        Stopped and failed parts are left out.
        """
        nodes_by_part = {}
        for spec in plan.units:
            if part := self._local_part(spec):
                nodes_by_part[part] = self._spanned_nodes(spec)
        self.parts.publish(nodes_by_part)

    def _pool_use_of(self, spec: UnitSpec) -> PoolUse:
        wait = self._waits[spec.id]
        if spec.uses_pool and self._node.supervisor.running_spec(spec).awaits_pool:
            return PoolUse.L3_OFF
        if wait.join_due_at is not None and self._now() >= wait.join_due_at:
            return PoolUse.UNJOINED
        return PoolUse.USUAL if wait.since is None else PoolUse.WAITING

    def _update_engine(self, spec: UnitSpec, plan: NodePlan) -> UnitSpec:
        """Returns the specification with which the engine should run now, with L3 on or off.

        Updates the engine's timers and pool problem, and queues or drops the restart that would switch its L3.
        """
        node = self._node
        # Both read ``since``, so they come before it is reset below.
        self._update_join_timer(spec)
        use = self._pool_use_of(spec)
        others = self._other_parts(spec)
        runs_with_l3_off = use is PoolUse.L3_OFF
        remedy = choose_remedy(node, spec)
        node.supervisor.set_suspended(spec.id, WRONG_HITS if remedy is Remedy.STOP else "")
        is_convicted = remedy is Remedy.RESTART
        view = node.view(spec.id) if others or is_convicted or use is not PoolUse.USUAL else None
        if view is None:
            node.supervisor.set_problem(spec.id, PROBLEM_SOURCE, None)
            return spec

        if is_convicted:
            return self._keep_off_pool(spec, plan, view, runs_with_l3_off=runs_with_l3_off)

        why = self._why_no_pool(spec, node.units()) or self._why_no_pool_elsewhere(spec)
        if runs_with_l3_off:
            # A part that cannot follow a restart would take the engine down.
            why = why or self._describe_silent_parts(spec)
        head = self._remote_head_node(spec)
        if why is None:
            self._waits[spec.id].since = None
        elif not head and not runs_with_l3_off and self._is_another_part_waiting(spec):
            self._waits[spec.id].begin(self._now())  # the head keeps the time for all parts

        join_failure = self._explain_failed_join(spec.id)
        self._report_problem(
            spec, view, _describe_pool_problem(use, why, join_failure, has_other_parts=bool(others))
        )
        if head:
            wants_l3_off = _head_wants_l3_off(others[head], runs_with_l3_off=runs_with_l3_off)
        else:
            wants_l3_off = why is not None and (
                runs_with_l3_off or self._should_start_with_l3_off(spec, view, plan)
            )
        needs_restart = bool(view.pid) and wants_l3_off != runs_with_l3_off and node.has_tried_planning
        self._update_restart_request(view, head, l3_off=wants_l3_off, wanted=needs_restart)
        return without_pool(spec, self._find_driver(spec), plan.files) if wants_l3_off else spec

    def _keep_off_pool(
        self, spec: UnitSpec, plan: NodePlan, view: UnitView, *, runs_with_l3_off: bool
    ) -> UnitSpec:
        """Returns the specification with L3 off for an engine whose hits were wrong, and has it restarted with that."""
        node = self._node
        node.supervisor.set_problem(spec.id, PROBLEM_SOURCE, None)  # the proof reports it
        wait = self._waits[spec.id]
        is_queued = wait.restart is not None and wait.restart.is_pending
        if view.pid and not runs_with_l3_off and not is_queued:
            restart = Restart(
                spec.id, "recovery", WRONG_HITS, drain=False, target=RestartTarget.RUNNING, urgent=True
            )
            wait.restart = node.queue_restart(restart)
        return without_pool(spec, self._find_driver(spec), plan.files)

    def _report_problem(self, spec: UnitSpec, view: UnitView, problem: str) -> None:
        """Sets the pool problem of a running engine that should use the pool; otherwise, or with "", clears it."""
        degraded = problem and spec.uses_pool and view.pid is not None
        text = f"{WITHOUT_POOL}: {problem}" if degraded else None
        self._node.supervisor.set_problem(spec.id, PROBLEM_SOURCE, text)

    def _is_another_part_waiting(self, spec: UnitSpec) -> bool:
        return any(part and part.state == PartState.WAITING for part in self._other_parts(spec).values())

    def _should_start_with_l3_off(self, spec: UnitSpec, view: UnitView, plan: NodePlan) -> bool:
        """Returns whether the wait is over, the action after it is "restart", and no other part is stopped or silent.

        Returns false for a running engine, unless another of its parts is waiting.
        """
        if view.pid is not None and not self._is_another_part_waiting(spec):
            return False
        return (
            self._is_wait_over(spec, plan)
            and self._action_after_wait(spec) == "restart"
            and not self._describe_silent_parts(spec)
        )

    def _spanned_nodes(self, spec: UnitSpec) -> tuple[str, ...]:
        """Returns the nodes of a multi-host engine that uses the pool, its head first; empty for any other unit."""
        if not (spec.uses_pool and self._node.membership.is_clustered):
            return ()
        return self._node.spanned_nodes(spec)

    def _other_parts(self, spec: UnitSpec) -> dict[str, EnginePart | None]:
        """Returns the engine's parts on other nodes, by node; ``None`` stands for a stopped or silent part."""
        local_node = self._node.plan.node if self._node.plan is not None else None
        return {
            name: self.parts.find_part(name, spec.id)
            for name in self._spanned_nodes(spec)
            if name != local_node
        }

    def _remote_head_node(self, spec: UnitSpec) -> str:
        """Returns the node of the engine's head if that is another node (a key of ``_other_parts``); else ""."""
        nodes = self._spanned_nodes(spec)
        if nodes and nodes[0] in self._other_parts(spec):
            return nodes[0]
        return ""

    def _local_part(self, spec: UnitSpec) -> EnginePart | None:
        """Returns the state of this node's part; ``None`` if that is stopped, failed or not of a multi-host engine."""
        node = self._node
        view = node.view(spec.id) if node.has_tried_planning and self._spanned_nodes(spec) else None
        if view is None or view.state in {UnitState.STOPPED, UnitState.FAILED}:
            return None
        l3 = PartState.L3_OFF if node.supervisor.running_spec(spec).awaits_pool else PartState.L3_ON
        state = l3 if view.pid and view.state is not UnitState.STOPPING else PartState.WAITING
        return EnginePart(spec.id, state, self._why_no_pool(spec, node.units()) is None)

    def _why_no_pool_elsewhere(self, spec: UnitSpec) -> str | None:
        """Returns a reason if another part has no ready pool or the head runs with L3 off; else ``None``."""
        others = self._other_parts(spec)
        head = self._remote_head_node(spec)
        if missing := [name for name, part in others.items() if part and not part.pool_ready]:
            return f"waits for the pool on {', '.join(missing)}"
        part = others.get(head)
        return f"its head on {head} runs with L3 off" if part and part.state == PartState.L3_OFF else None

    def _describe_silent_parts(self, spec: UnitSpec) -> str | None:
        """Returns a message that names the nodes whose part is stopped or does not answer, or ``None``."""
        names = [name for name, part in self._other_parts(spec).items() if part is None]
        return f"its part on {', '.join(names)} is stopped or does not answer" if names else None

    def _is_unjoined(self, spec: UnitSpec) -> bool:
        """Returns whether the engine serves although it has never connected through the endpoint.

        Only engines that join late can be in this state.
        """
        supervisor = self._node.supervisor
        client = self._pool.recovery.clients.get(spec.id)
        if client is None or client.instance != supervisor.instance(spec.id):
            return False  # nothing is known of this run
        if client.linked is not None or self._pool.status is None:
            return False  # it has connected, or there is no endpoint that could tell
        return self._action_after_wait(supervisor.running_spec(spec)) == "join"

    def _update_join_timer(self, spec: UnitSpec) -> None:
        """Sets the time by which an unjoined engine should have joined the pool, or clears it for any other engine."""
        wait = self._waits[spec.id]
        if not self._is_unjoined(spec):
            wait.join_due_at = None
        elif wait.join_due_at is None:
            is_late_already = wait.since is not None  # it has waited for the pool before its start
            wait.join_due_at = self._now() + (0.0 if is_late_already else JOIN_SECONDS)

    def _update_restart_request(self, view: UnitView, head: str, *, l3_off: bool, wanted: bool) -> None:
        """Queues one restart of this run to turn L3 off or on. If none is ``wanted``, drops a waiting request.

        ``head`` is the node of a remote head, or "". With a ``head``, the restart is urgent and does not drain.
        """
        last_request = self._waits[view.id].restart
        if not wanted:
            if last_request is not None:
                last_request.drop_if_waiting("the pool's state has changed")
            return
        if (
            last_request
            and last_request.is_pending
            and last_request.before
            and last_request.before.instance == view.instance
        ):
            return  # this run's restart is already queued
        if head:  # the head's restart was budgeted, and it cannot serve until this part follows
            reason = f"its head on {head} was started with L3 {'off' if l3_off else 'on'}"
            restart = Restart(view.id, "recovery", reason, drain=False, urgent=True)
        elif l3_off:
            restart = Restart(
                view.id, "recovery", "another part has no pool", target=RestartTarget.RUNNING, budgeted=True
            )
        else:
            reason = f"it {WITHOUT_POOL}, which is ready now"
            restart = Restart(
                view.id, "recovery", reason, cause="pool-ready", target=RestartTarget.RUNNING, budgeted=True
            )
        self._waits[view.id].restart = self._node.queue_restart(restart)

    def _is_wait_over(self, spec: UnitSpec, plan: NodePlan) -> bool:
        since = self._waits[spec.id].since
        return since is not None and self._now() - since >= pool_wait_seconds(self._node.settings, plan)

    def _action_after_wait(self, spec: UnitSpec) -> AfterWait:
        """Returns what the engine does if its wait ends without a pool: "wait", "start", "join" or "restart"."""
        node = self._node
        endpoint = node.view(ENDPOINT_ID)
        admits = endpoint is not None and endpoint.serving and not node.hugepages.problem
        return action_after_wait(spec, node.settings, self._find_driver(spec), endpoint=admits)

    def _find_driver(self, spec: UnitSpec) -> EngineDriver | None:
        return self._node.plugins.drivers.get(spec.plugin) if spec.plugin else None
