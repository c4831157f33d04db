"""Decides when the restarts requested by operators, changed settings, client recovery and the policy may begin.

Pure: no I/O, no clock. A request applies to one instance of a unit, and any new instance fulfils it. Units that
exit or fail their probes bypass the queue: the supervisor restarts them, since they no longer serve.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Set
from typing import Literal, Protocol

from kvtierd.base.wording import state_sentence
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

Units = Mapping[str, UnitView]
Requester = Literal["operator", "settings", "recovery", "policy", "watchdog"]  # the last for a frozen unit
AUTOMATIC = frozenset({"recovery", "policy", "watchdog"})

RESTART_SECONDS = 1800.0  # until a restarted unit serves: large models load for many minutes
DISCONNECTED = "engine-unregistered"  # the cause that client recovery and the rule of this name share


@dataclasses.dataclass(slots=True, eq=False)
class Restart:
    """A restart request and its progress.

    Attributes:
        cause: Names the fault or change. While a restart for it has not helped, no other is made for it.
        drain: An engine's requests are waited for first.
        force: It begins at once, whatever the constraints.
        budgeted: It counts against the budgets of ``[policy]`` when it begins. A rule's is charged when proposed.
        detail: Why it waits, or how it ended.
        needs_turn: It waits only for its turn among the nodes behind the gateway.
        before: The unit when this was asked for.
        flush_first, flushed: A flush of the drained engine may take the place of the restart, and whether it has.
        held, halted: It would change an engine and waits for another that changes; and that other one has failed.
        needs_change: Although it is automatic, the engine must get its planned weights even if they are held back.
    """

    unit: str
    requester: Requester
    reason: str
    cause: str = ""
    drain: bool = True
    force: bool = False
    budgeted: bool = False
    state: Literal["waiting", "running", "done", "failed", "dropped"] = "waiting"
    detail: str = ""
    before: UnitView | None = None
    began_seconds: float = 0.0
    needs_turn: bool = False
    flush_first: bool = False
    flushed: bool = False
    held: bool = False
    halted: bool = False
    needs_change: bool = False

    @property
    def automatic(self) -> bool:
        return self.requester in AUTOMATIC

    @property
    def overrides_hold(self) -> bool:
        """Whether it brings a change that has failed elsewhere. An automatic restart normally leaves that out."""
        return self.force and (self.needs_change or not self.automatic)

    @property
    def pending(self) -> bool:
        return self.state in {"waiting", "running"}

    def is_fulfilled_by(self, unit: UnitView | None) -> bool:
        """Whether the unit runs as another instance than the one that this was asked for."""
        return unit is not None and unit.pid is not None and not _same_instance(self, unit)

    def end(self, state: Literal["done", "failed", "dropped"], detail: str) -> None:
        self.state = state
        self.detail = detail

    def describe(self) -> str:
        """Describes the request in one line: who asked, why, for what kind of restart, and how far it has come."""
        manner = "with a drain first" if self.drain else "without a drain"
        state = "under way" if self.state == "running" else self.state
        detail = f": {self.detail}" if self.detail else ""
        return f"{self.unit}: asked by {self.requester} ({self.reason}), {manner}; {state}{detail}"


@dataclasses.dataclass(frozen=True, slots=True)
class Constraints:
    """What holds restarts back besides the units.

    Attributes:
        paused: Nothing automatic begins.
        busy_groups: Groups in which another node restarts an engine.
        over_budget: Why the budgets allow no restart of a unit; "" when they do.
    """

    paused: bool = False
    busy_groups: Set[str] = frozenset()
    over_budget: Callable[[str], str] = lambda _: ""


class Routing(Protocol):
    """What the queue needs to know of the gateways."""

    def is_worker(self, unit: str) -> bool:
        """Whether the engine belongs behind the gateway, listed or not."""

    def are_alike(self, unit: str, other: str) -> bool:
        """Whether two workers have the same model and role."""

    def is_listed(self, unit: str) -> bool:
        """Whether it may be serving requests of a gateway."""

    def is_joining(self, unit: str) -> bool:
        """Whether a gateway is still expected to begin routing to it."""

    def why_not_our_turn(self) -> str | None:
        """Why this node may not restart a listed engine now; ``None`` when it may."""


class HeldChanges(Protocol):
    """What the queue needs to know of changes to engines; see ``kvtierd.changes.hold``."""

    def why_held(self, restart: Restart) -> str | None:
        """Why the change that this restart brings must wait for another engine."""

    def why_not_its_turn(self, restart: Restart) -> str | None:
        """Asks for the turn among the engines that change. Call it only if nothing else on this node holds it back."""

    def runs_old_revision(self, unit: str) -> bool:
        """Whether the engine's last start has left out a change that was held back."""


class RestartQueue:
    """The pending requests in order of arrival, and each unit's last finished ones.

    Args:
        units: The node's units as they are now, by id.
        connected: Whether a unit's instance is known to be registered with the MetaService.
        routing: Returns the gateways in front of the engines, or ``None``.
        constraints: Returns what else holds restarts back now.
        other_parts: Returns why an engine's parts on other nodes, or joining ranks, hold a restart back, or ``None``.
        changes: Returns what holds changes back, or ``None``.
    """

    def __init__(
        self,
        units: Callable[[], Units],
        connected: Callable[[UnitView], bool | None],
        routing: Callable[[], Routing | None],
        constraints: Callable[[], Constraints],
        other_parts: Callable[[Restart], str | None],
        changes: Callable[[], HeldChanges | None] = lambda: None,
    ) -> None:
        self._changes = changes
        self._other_parts = other_parts
        self._get_routing = routing
        self._constraints = constraints
        self._connected = connected
        self._units = units
        self.requests: list[Restart] = []
        self._unproven: list[Restart] = []  # begun, and not yet seen to have helped

    @property
    def _routing(self) -> Routing | None:
        return self._get_routing()

    def ask(self, restart: Restart) -> Restart:
        """Queues a request. It replaces one of the same requester that still waits."""
        restart.before = self._units().get(restart.unit)
        restart.drain &= restart.before is not None and restart.before.kind == "engine"
        self.withdraw(restart.unit, restart.requester, "it was asked for again")
        self.requests = [*(r for r in self.requests if r.pending or r.unit != restart.unit), restart]
        return restart

    def withdraw(self, unit: str, requester: Requester, why: str) -> None:
        """Drops a request that still waits; one that has begun goes on."""
        for restart in self.requests:
            if (restart.unit, restart.requester, restart.state) == (unit, requester, "waiting"):
                restart.end("dropped", why)

    def drop(self, unit: str, why: str) -> None:
        """Drops all requests for a unit, also those that have begun."""
        for restart in self.requests:
            if restart.unit == unit and restart.pending:
                restart.end("dropped", why)

    def end_by_flush(self, restart: Restart) -> None:
        """Ends a request whose engine was flushed. Others that had counted on its stop wait again."""
        restart.flushed = True
        restart.end("done", "it was flushed and needs no restart")
        for other in self.requests:
            if other.unit == restart.unit and other.state == "running" and not other.force:
                other.state = "waiting"
        self._unproven = [r for r in self._unproven if r is not restart and r.state != "waiting"]

    def forget(self, cause: str) -> None:
        """Clears the unsuccessful restarts for a cause, because the fault is a new one."""
        self._unproven = [r for r in self._unproven if r.cause != cause]

    def busy_groups(self) -> set[str]:
        """Groups in which a restart is under way."""
        return {r.before.group for r in self.requests if r.state == "running" and r.before and r.before.group}

    def held_up(self) -> list[Restart]:
        """The requests that wait for more than their turn, which comes by itself after another restart or start."""
        units = self._units()
        routing = self._routing
        halted = self.halted()
        if any(r.state == "running" for r in self.requests):
            return halted
        for unit in units.values():
            joins_gateway = routing is not None and routing.is_joining(unit.id)
            if unit.state is UnitState.STARTING or joins_gateway:
                return halted
        explained = [r for r in self.requests if r.state == "waiting" and r.detail]
        waiting = [r for r in explained if not r.needs_turn and not r.held]
        busy_groups = self._constraints().busy_groups if waiting else ()
        return halted + [r for r in waiting if not (r.before and r.before.group in busy_groups)]

    def halted(self) -> list[Restart]:
        """The requests that wait because a change has failed on another engine."""
        return [r for r in self.requests if r.state == "waiting" and r.halted]

    def step(self, now_seconds: float) -> Iterator[Restart]:
        """The restarts to carry out now. Charge each to the budget before taking the next."""
        if not self._unproven and not any(r.pending for r in self.requests):
            return
        units = self._units()
        self._unproven = [r for r in self._unproven if not self._resolved(r, units.get(r.unit))]
        for restart in self.requests:
            if restart.pending:
                self._finish_if_over(restart, units.get(restart.unit), now_seconds)
        # ``_finish_if_over`` has just dropped the requests whose unit is gone, so each of these is in ``units``.
        for restart in [r for r in self.requests if r.state == "waiting"]:
            unit = units[restart.unit]
            # A unit that is stopping needs no further stop, and one that an operator stops must not be started by this.
            stopping = unit.state is UnitState.STOPPING and restart.requester != "operator"
            under_way = any(r.state == "running" and _same_instance(r, unit) for r in self.requests)
            shares_a_stop = not restart.force and (stopping or under_way)
            restart.detail = self._why_not_begin(restart, shares_a_stop=shares_a_stop) or ""
            if restart.detail:
                continue
            restart.state = "running"
            restart.began_seconds = now_seconds
            restart.drain |= self._is_listed(unit.id)
            if restart.cause:
                self._unproven.append(restart)
            if not shares_a_stop:
                yield restart

    def _why_not_begin(self, restart: Restart, *, shares_a_stop: bool) -> str | None:
        """Also sets ``held`` and ``needs_turn``, by which the turns are asked for."""
        changes = self._changes()
        restart.held = False
        restart.needs_turn = False
        if restart.force:
            return None
        if changes is not None and (why := changes.why_held(restart)):
            restart.held = True
            return why
        if shares_a_stop:
            return None
        if why := self.why_wait(restart):
            return why
        # Always in this order, or two nodes could each have one turn and wait for the other.
        if changes is not None and (why := changes.why_not_its_turn(restart)):
            restart.held = True
            return why
        restart.needs_turn = self._is_listed(restart.unit)
        if restart.needs_turn and self._routing is not None:
            return self._routing.why_not_our_turn()
        return None

    def why_wait(self, restart: Restart) -> str | None:
        """Returns why the restart may not begin now, or ``None`` if it may."""
        units = self._units()
        constraints = self._constraints()
        unit = units.get(restart.unit)
        if unit is None or restart.force:
            return None
        if constraints.paused and restart.automatic:
            return "the node is paused; kvtierctl resume"
        if why := self._other_parts(restart):
            return why
        if why := self._why_unit_is_needed(restart, units):
            return why
        if not restart.budgeted:
            return None
        return constraints.over_budget(restart.unit) or None

    def _why_unit_is_needed(self, restart: Restart, units: Units) -> str:
        """Returns why the unit must go on serving for now, or ""."""
        unit = units[restart.unit]
        reasons = []
        if unit.serving:
            reasons.append(self._not_helped(restart, units))
            reasons.append(self._group_is_busy(restart, units))
            reasons.append(_last_of_group(restart, units))
        elif unit.pid is not None and restart.drain:
            # One that was just adopted, or missed a probe, may serve all the same.
            reasons.append(self._group_is_busy(restart, units))
        for reason in reasons:
            if reason:
                return reason
        return self._gateway_needs(unit.id, units)

    def may_stop(self, restart: Restart) -> bool:
        """Whether a drained unit may be stopped now. It waits again if its group has come to need it meanwhile."""
        units = self._units()
        unit = units.get(restart.unit)
        if (
            unit is None
            or unit.state is UnitState.STOPPING
            or not (restart.pending and _same_instance(restart, unit))
        ):
            return False
        why = ""
        if unit.serving and not restart.force:
            why = _last_of_group(restart, units) or self._gateway_needs(unit.id, units)
        for other in self.requests:
            if why and other.unit == restart.unit and other.state == "running":
                other.state = "waiting"
                other.detail = why
                # It has begun once already, and must not be charged when it begins again.
                other.budgeted = False
        self._unproven = [r for r in self._unproven if r.state != "waiting"]
        return not why

    def _not_helped(self, restart: Restart, units: Units) -> str:
        """Holds a restart back while an earlier one for the same cause has not helped.

        For one cause, engines restart one at a time. So do pool holders, unless they have dropped out of the pool.
        """
        for earlier in self._unproven:
            kind = units[restart.unit].kind
            in_turn = kind == "engine" or restart.cause != DISCONNECTED
            same_kind = earlier.unit in units and units[earlier.unit].kind == kind
            if earlier.cause == restart.cause and (earlier.unit == restart.unit or (in_turn and same_kind)):
                if earlier.pending:
                    return f"{earlier.unit} is being restarted"
                return f"restarting {earlier.unit} has not helped; kvtierctl logs {earlier.unit} may say why"
        return ""

    def _group_is_busy(self, restart: Restart, units: Units) -> str:
        group = units[restart.unit].group
        others = others_in_group(restart.unit, units)
        if any(r.state == "running" and r.unit in others for r in self.requests):
            return f"another engine of group {group} is being restarted"
        if group in self._constraints().busy_groups:
            return f"another node restarts an engine of group {group}"
        return ""

    def _is_listed(self, unit: str) -> bool:
        return self._routing is not None and self._routing.is_listed(unit)

    def _gateway_needs(self, unit: str, units: Units) -> str:
        """Holds a restart back while the gateway needs the engine.

        Its engines restart one at a time whatever their groups, and the last of a model and role waits for one
        that is starting.
        """
        routing = self._routing
        if routing is None or not routing.is_listed(unit):
            return ""
        others = [u for u in units.values() if u.id != unit and routing.is_worker(u.id)]
        alike = [u for u in others if routing.are_alike(unit, u.id)]
        is_last_alike = not any(routing.is_listed(u.id) and not routing.is_joining(u.id) for u in alike)
        for other in others:
            if any(r.state == "running" and r.unit == other.id for r in self.requests):
                return f"{other.id}, behind the same gateway, is being restarted"
            if (
                is_last_alike
                and other in alike
                and (other.state in {UnitState.STARTING, UnitState.BACKOFF} or routing.is_joining(other.id))
            ):
                return f"{other.id}, behind the same gateway, is starting"
        return ""

    def _resolved(self, restart: Restart, unit: UnitView | None) -> bool:
        """Whether the restart has helped, or its unit does not count any more."""
        if unit is None or unit.state is UnitState.STOPPED:
            return True
        fixed = restart.cause != DISCONNECTED or bool(self._connected(unit))
        return fixed and unit.serving and not _same_instance(restart, unit)

    def _lacks_its_change(self, restart: Restart) -> bool:
        changes = self._changes()
        return changes is not None and not restart.automatic and changes.runs_old_revision(restart.unit)

    def _finish_if_over(self, restart: Restart, unit: UnitView | None, now_seconds: float) -> None:
        if unit is None or restart.before is None:
            restart.end("dropped", "there is no such unit")
            return
        state_changed = unit.since_unix_seconds != restart.before.since_unix_seconds
        failed_since = unit.state is UnitState.FAILED and state_changed
        new_instance = restart.is_fulfilled_by(unit)
        if unit.state is UnitState.STOPPED and (state_changed or restart.requester != "operator"):
            restart.end("dropped", "it is stopped")
        elif new_instance and self._lacks_its_change(restart):
            # It keeps ``serving``, so that it does not jump the queue as an engine that is down.
            restart.before = dataclasses.replace(unit, serving=restart.before.serving)
            restart.state = "waiting"
            self._unproven = [r for r in self._unproven if r is not restart]
        elif restart.state == "waiting":
            if new_instance:
                restart.end("done", "it was restarted meanwhile")
            elif restart.cause == DISCONNECTED and self._connected(unit):
                restart.end("dropped", "it has reconnected")
        elif new_instance and unit.kind == "gateway" and unit.state is UnitState.DEGRADED:
            restart.end("failed", unit.reason)  # a restart in place: the old server still runs
        elif new_instance and unit.serving:
            if self._routing is None or not self._routing.is_joining(unit.id):
                restart.end("done", f"ready again after {now_seconds - restart.began_seconds:.0f} s")
        elif failed_since or now_seconds - restart.began_seconds >= RESTART_SECONDS:
            restart.end("failed", state_sentence("it", unit.state, unit.reason))


# Engines in these states are not waited for. Nothing automatic leaves a group without an engine.
_NOT_AWAITED: Mapping[Requester, Set[str]] = {
    "operator": {UnitState.STOPPED, UnitState.FAILED},
    "settings": {UnitState.STOPPED},
}


def others_in_group(unit: str, units: Units) -> dict[str, UnitView]:
    """The engines that can take a unit's requests."""
    group = units[unit].group
    return {name: u for name, u in units.items() if group and u.group == group and name != unit}


def _last_of_group(restart: Restart, units: Units) -> str:
    others = others_in_group(restart.unit, units)
    awaited = [
        state_sentence(n, u.state)
        for n, u in others.items()
        if u.state not in _NOT_AWAITED.get(restart.requester, ())
    ]
    if not awaited or any(u.serving for u in others.values()):
        return ""
    return f"it is the last ready engine of group {units[restart.unit].group} ({', '.join(awaited)})"


def _same_instance(restart: Restart, unit: UnitView) -> bool:
    before = restart.before
    return bool(unit.pid and before and (before.id, before.instance) == (unit.id, unit.instance))
