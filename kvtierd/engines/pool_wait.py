"""Limits the engines' wait for the pool, degrades those that started without it, and brings them back to it.

The head of a multi-host engine decides for all parts. The others run with L3 on or off as it does.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence

from kvtierd.cluster.peers.facts import EnginePart
from kvtierd.node.restart_queue import Restart
from kvtierd.engines.parts import EngineParts
from kvtierd.node.state import Node
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.pool_wait import (
    WITHOUT_POOL,
    AfterWait,
    after_wait,
    spanned_nodes,
    wait_seconds,
    why_needs_pool,
    without_pool,
)
from kvtierd.plan.units import ENDPOINT_ID
from kvtierd.quantities import format_duration
from kvtierd.units.views import Gate, UnitView

JOIN_SECONDS = 10.0  # two samples of the pool's clients


class PoolWait:
    """``why_no_pool`` gives the reason why a client cannot join the pool now."""

    def __init__(self, node: Node, why_no_pool: Gate, now: Callable[[], float] = time.monotonic) -> None:
        self._node, self._why_no_pool, self._now = node, why_no_pool, now
        # Kept until the pool is there, so that an engine that restarts meanwhile does not wait again.
        self._waiting_since: dict[str, float] = {}
        self._unjoined_since: dict[str, float] = {}
        self._restarts: dict[str, Restart] = {}
        self._parts = EngineParts(node)

    def why_not_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """The start gate of an engine."""
        why, plan = self._why_no_pool(spec, views) or self._why_not_elsewhere(spec), self._node.plan
        if why is None or spec.awaits_pool:
            return None
        if plan is None:
            return why
        after = self._after_wait(spec)
        if after == "wait":
            needs = why_needs_pool(spec, self._node.settings, self._driver(spec))
            return f"{why}; cannot start without the pool: {needs}"
        self._waiting_since.setdefault(spec.id, self._now())
        if after != "restart" and self._is_over(spec, plan):
            return None
        limit = format_duration(wait_seconds(self._node.settings, plan))
        silent = self._silent(spec)
        return f"{why}; starts without the pool after {limit}{f', but {silent}' if silent else ''}"

    def units(self, plan: NodePlan) -> Sequence[UnitSpec]:
        """The units to run now. Call it in every round: it also updates the engines' problems and restarts."""
        wanted = [self._engine(spec, plan) if spec.kind == "engine" else spec for spec in plan.units]
        if self._node.mastership.clustered:
            self._parts.publish({part: self._nodes(s) for s in plan.units if (part := self._own_part(s))})
        if self._waiting_since:
            self._waiting_since = {unit: at for unit, at in self._waiting_since.items() if plan.unit(unit)}
        return wanted if any(spec.awaits_pool for spec in wanted) else plan.units

    def _engine(self, spec: UnitSpec, plan: NodePlan) -> UnitSpec:
        node = self._node
        l3_off = spec.uses_pool and node.supervisor.running_spec(spec).awaits_pool
        unjoined, others = self._is_unjoined(spec), self._others(spec)
        view = node.view(spec.id) if l3_off or unjoined or others or spec.id in self._waiting_since else None
        if view is None:
            node.supervisor.set_problem(spec.id, "pool", None)
            return spec
        why = self._why_no_pool(spec, node.units()) or self._why_not_elsewhere(spec)
        if l3_off:
            why = why or self._silent(spec)  # a part that cannot follow would take the engine down
        if why is None:
            self._waiting_since.pop(spec.id, None)
        problem = None
        if l3_off:
            problem = (
                f"{why}; it is restarted when the pool is ready"
                if why
                else "the pool is ready now; its restart is queued"
            )
        elif not others:
            problem = why or (
                "it has not joined yet; if that lasts, see its log and restart it" if unjoined else ""
            )
        degraded = problem and spec.uses_pool and view.pid is not None
        node.supervisor.set_problem(spec.id, "pool", f"{WITHOUT_POOL}: {problem}" if degraded else None)
        if head := self._head(spec):
            part = others[head]
            off = part.state == "l3-off" if part and part.state != "waiting" else l3_off
        else:
            off = why is not None and (l3_off or self._gives_up(spec, view, plan))
        self._request_restart(view, head, off=off, wanted=bool(view.pid) and off != l3_off and node.planned)
        return without_pool(spec, self._driver(spec), plan.files) if off else spec

    def _gives_up(self, spec: UnitSpec, view: UnitView, plan: NodePlan) -> bool:
        """Whether the engine, or another part of it, has waited long enough to start with L3 off."""
        if any(part and part.state == "waiting" for part in self._others(spec).values()):
            self._waiting_since.setdefault(spec.id, self._now())
        elif view.pid is not None:
            return False
        return self._is_over(spec, plan) and self._after_wait(spec) == "restart" and not self._silent(spec)

    def _nodes(self, spec: UnitSpec) -> tuple[str, ...]:
        if not (spec.uses_pool and self._node.mastership.clustered):
            return ()
        return spanned_nodes(spec, self._node.settings, self._driver(spec))

    def _others(self, spec: UnitSpec) -> dict[str, EnginePart | None]:
        """The engine's parts on other nodes."""
        own = self._node.plan and self._node.plan.node
        return {name: self._parts.on(name, spec.id) for name in self._nodes(spec) if name != own}

    def _head(self, spec: UnitSpec) -> str:
        """The other node that decides for this part, or ""."""
        return next((name for name in self._nodes(spec)[:1] if name in self._others(spec)), "")

    def _own_part(self, spec: UnitSpec) -> EnginePart | None:
        node = self._node
        view = node.view(spec.id) if node.planned and self._nodes(spec) else None
        if view is None or view.state in {"stopped", "failed"}:
            return None
        l3 = "l3-off" if node.supervisor.running_spec(spec).awaits_pool else "l3-on"
        state = l3 if view.pid and view.state != "stopping" else "waiting"
        return EnginePart(spec.id, state, self._why_no_pool(spec, node.units()) is None)

    def _why_not_elsewhere(self, spec: UnitSpec) -> str | None:
        others, head = self._others(spec), self._head(spec)
        if missing := [name for name, part in others.items() if part and not part.pool_ready]:
            return f"waits for the pool on {', '.join(missing)}"
        part = others.get(head)
        return f"its head on {head} runs with L3 off" if part and part.state == "l3-off" else None

    def _silent(self, spec: UnitSpec) -> str | None:
        names = [name for name, part in self._others(spec).items() if part is None]
        return f"its part on {', '.join(names)} is stopped or does not answer" if names else None

    def _is_unjoined(self, spec: UnitSpec) -> bool:
        """Whether it serves and has never passed the endpoint. Other engines join before they serve."""
        node = self._node
        client = node.recovery.clients.get(spec.id)
        if (
            client is None
            or client.linked is not None
            or client.instance != node.supervisor.instance(spec.id)
            or node.endpoint_status is None
            or self._after_wait(node.supervisor.running_spec(spec)) != "join"
        ):
            self._unjoined_since.pop(spec.id, None)
            return False
        late = spec.id in self._waiting_since
        since = self._unjoined_since.setdefault(spec.id, self._now() - (JOIN_SECONDS if late else 0.0))
        return self._now() - since >= JOIN_SECONDS

    def _request_restart(self, view: UnitView, head: str, *, off: bool, wanted: bool) -> None:
        asked = self._restarts.get(view.id)
        if not wanted:
            if asked and asked.state == "waiting":
                asked.end("dropped", "the pool's state has changed")
        elif not (asked and asked.pending and asked.before and asked.before.instance == view.instance):
            if head:  # the head's restart was budgeted, and it cannot serve until this part follows
                reason = f"its head on {head} was started with L3 {'off' if off else 'on'}"
            else:
                reason = "another part has no pool" if off else f"it {WITHOUT_POOL}, which is ready now"
            cause = "" if head or off else "pool-ready"
            self._restarts[view.id] = self._node.queue_restart(
                Restart(
                    view.id, "recovery", reason, cause, drain=not head, force=bool(head), budgeted=not head
                )
            )

    def _is_over(self, spec: UnitSpec, plan: NodePlan) -> bool:
        since = self._waiting_since.get(spec.id)
        return since is not None and self._now() - since >= wait_seconds(self._node.settings, plan)

    def _after_wait(self, spec: UnitSpec) -> AfterWait:
        node = self._node
        endpoint = node.view(ENDPOINT_ID)
        admits = endpoint is not None and endpoint.serving and not node.hugepages.problem
        return after_wait(spec, node.settings, self._driver(spec), endpoint=admits)

    def _driver(self, spec: UnitSpec) -> EngineDriver | None:
        return self._node.plugins.drivers.get(spec.plugin) if spec.plugin else None
