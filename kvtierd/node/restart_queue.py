"""The restarts that operators, changed settings, client recovery and the policy have asked for. Pure.

Any component may add a request; only ``kvtierd.rollout`` decides on them. Units that exit or fail their probes need
no request: the supervisor starts them again.
"""

import dataclasses
import enum
from collections.abc import Callable, Mapping
from typing import Literal

from kvtierd.units.views import UnitView

Units = Mapping[str, UnitView]
Requester = Literal["operator", "settings", "recovery", "policy", "watchdog"]  # the last for a frozen unit
AUTOMATIC = frozenset({"recovery", "policy", "watchdog"})

DRAIN_SECONDS = 30.0  # before a stop, and before a restart that does not wait for long answers
RESTART_SECONDS = 1800.0  # from the drain until the unit is starting; from then on, its ready_within decides
# The reason marks such a request, since ``restarts.json`` keeps it for the next daemon.
ROLLBACK_REASON = "its settings were rolled back"
DISCONNECTED = "engine-unregistered"  # the cause that client recovery and the rule of this name share


class RestartTarget(enum.StrEnum):
    """The revision that a restart is for."""

    PLANNED = "planned"
    RUNNING = "running"


class WaitReason(enum.Enum):
    """The kind of thing that a restart request waits for."""

    READING = enum.auto()  # kvtierd has yet to find out what the restart changes
    TURN = enum.auto()  # another restart or start, which ends by itself
    OBSTACLE = enum.auto()  # something that may need an operator
    HALT = enum.auto()  # its change has failed
    RETRY = enum.auto()  # it is halted, but the unit that has failed tries again


@dataclasses.dataclass(slots=True, eq=False)
class Restart:
    """A request to restart one instance of a unit, and its progress.

    Attributes:
        cause: Names the fault or change. While a restart for it has not helped, no other is made for it.
        drain: An engine's requests are waited for first.
        urgent: It waits for no turn, pause or budget.
        ignores_halt: It brings its change even if that has failed.
        budgeted: It counts against the budgets of ``[policy]`` when it begins. A rule's is charged when proposed.
        heals: The engine is only to lose its cached blocks, so a flush may replace the restart.
        is_stuck: The engine's requests would never finish.
        successor: The unit that takes the place of a renamed engine.
        detail: Why it waits, or how it ended.
        was_left_out: A start without the unit's change has queued it.
        advice: The command that ends its halt.
        before: The unit when this was asked for.
        is_draining: It has begun, and waits for the engine's requests in a drain that may be long.
        drained_seconds: When it last waited for them.
        starting_seconds: When the unit was last seen starting.
        flushed: A flush has replaced the restart.
        is_change_refused: The unit was started without the change, and the request was dropped for that.
    """

    unit: str
    requester: Requester
    reason: str
    cause: str = ""
    drain: bool = True
    target: RestartTarget = RestartTarget.PLANNED
    urgent: bool = False
    ignores_halt: bool = False
    budgeted: bool = False
    heals: bool = False
    is_stuck: bool = False
    was_left_out: bool = False
    successor: str = ""
    state: Literal["waiting", "running", "done", "failed", "dropped"] = "waiting"
    waits_for: WaitReason | None = None
    detail: str = ""
    advice: str = ""
    before: UnitView | None = None
    began_seconds: float = 0.0
    is_draining: bool = False
    drained_seconds: float = 0.0
    starting_seconds: float = 0.0
    flushed: bool = False
    is_change_refused: bool = False

    @property
    def is_automatic(self) -> bool:
        """Whether recovery, the policy or the watchdog asked for the restart."""
        return self.requester in AUTOMATIC

    @property
    def applies_change(self) -> bool:
        """Whether an operator has asked for the planned revision by this request."""
        is_planned = self.target is RestartTarget.PLANNED
        return is_planned and not self.is_automatic and not self.was_left_out

    @property
    def is_held_by_failure(self) -> bool:
        """Whether it waits behind a failed change, even one that is being tried again."""
        return self.waits_for in {WaitReason.HALT, WaitReason.RETRY}

    @property
    def is_pending(self) -> bool:
        """Whether the request is waiting or running."""
        return self.state in {"waiting", "running"}

    def why_not_drain_long(self) -> str | None:
        """Returns why this request cannot wait for long answers; ``None`` for a planned restart."""
        if self.reason == ROLLBACK_REASON:
            return "a rollback waits no longer"
        if self.heals:
            return "it may hold wrong blocks"
        if self.urgent or self.is_stuck:
            return f"an urgent restart waits no longer ({self.reason})"
        return None

    def is_for(self, unit: UnitView) -> bool:
        """Returns whether the unit still runs as the instance whose restart was requested."""
        before = self.before
        return bool(unit.pid and before and (before.id, before.instance) == (unit.id, unit.instance))

    def is_fulfilled_by(self, unit: UnitView | None) -> bool:
        """Returns whether the unit runs as another instance than the one whose restart was requested."""
        return unit is not None and unit.pid is not None and not self.is_for(unit)

    def mark_waiting(self, waits_for: WaitReason, why: str, advice: str = "") -> None:
        self.state = "waiting"
        self.waits_for = waits_for
        self.detail = why
        self.advice = advice

    def mark_running(self, now_seconds: float) -> None:
        self.state = "running"
        self.waits_for = None
        self.detail = ""
        self.began_seconds = now_seconds

    def mark_draining(self, waits_for: str, now_seconds: float) -> None:
        self.is_draining = True
        self.detail = waits_for
        self.drained_seconds = now_seconds

    def mark_drained(self) -> None:
        """Records the end of the drain. A request that has ended meanwhile keeps its detail."""
        self.is_draining = False
        if self.state == "running":
            self.detail = ""

    def mark_ended(self, state: Literal["done", "failed", "dropped"], detail: str) -> None:
        self.state = state
        self.waits_for = None
        self.detail = detail

    def drop_if_waiting(self, why: str) -> None:
        """Marks the request as dropped, unless the restart has begun or ended."""
        if self.state == "waiting":
            self.mark_ended("dropped", why)

    def describe(self) -> str:
        """Describes the request in one line: who asked, why, for what kind of restart, and how far it has come."""
        manner = "with a drain first" if self.drain else "without a drain"
        state = "under way" if self.state == "running" else self.state
        detail = f": {self.detail}" if self.detail else ""
        return f"{self.unit}: asked by {self.requester} ({self.reason}), {manner}; {state}{detail}"


class RestartQueue:
    """The pending requests in order of arrival, and each unit's last finished ones.

    Args:
        view: Returns a unit as it is now.

    Attributes:
        unproven: The requests with a cause that have begun, and have not been seen to help yet.
        on_request: Is called after a request has been added.
    """

    def __init__(self, view: Callable[[str], UnitView | None]) -> None:
        self._view = view
        self.requests: list[Restart] = []
        self.unproven: list[Restart] = []
        self.on_request: Callable[[], None] = lambda: None

    def enqueue(self, restart: Restart) -> Restart:
        """Queues a request for the unit's current instance, calls ``on_request``, and returns the request.

        It replaces the unit's finished requests and the same requester's waiting one. Only an engine's keeps ``drain``.
        """
        restart.before = self._view(restart.unit)
        restart.drain &= restart.before is not None and restart.before.kind == "engine"
        self.withdraw(restart.unit, restart.requester, "it was asked for again")
        self.requests = [*(r for r in self.requests if r.is_pending or r.unit != restart.unit), restart]
        self.on_request()
        return restart

    def withdraw(self, unit: str, requester: Requester, why: str) -> None:
        """Drops the requester's waiting request for the unit. A rename, and a restart that has begun, go on."""
        for restart in self.find_waiting(unit, requester):
            restart.mark_ended("dropped", why)

    def call_off_drain(self, unit: str, requester: Requester, why: str) -> None:
        """Drops the requester's restart of the unit if it still waits for the engine's requests."""
        for restart in self.draining_requests():
            if (restart.unit, restart.requester) == (unit, requester):
                restart.mark_ended("dropped", why)

    def mark_rollback(self) -> None:
        """Records that the pending restarts for changed settings belong to a rollback."""
        for restart in self.pending():
            if restart.requester == "settings" and restart.drain:
                restart.reason = ROLLBACK_REASON

    def find_waiting(self, unit: str, requester: Requester) -> list[Restart]:
        """Returns the requester's waiting requests for the unit, which a new request would replace.

        Renames are left out: a rename lasts as long as the settings have it.
        """
        waiting = [r for r in self.requests if r.state == "waiting" and not r.successor]
        return [restart for restart in waiting if (restart.unit, restart.requester) == (unit, requester)]

    def drop(self, unit: str, why: str) -> None:
        """Marks all pending requests for a unit as dropped, also those that have begun."""
        for restart in self.requests:
            if restart.unit == unit and restart.is_pending:
                restart.mark_ended("dropped", why)

    def forget_unproven(self, cause: str) -> None:
        """Removes the restarts with this cause from ``unproven``, because the fault is a new one."""
        self.unproven = [r for r in self.unproven if r.cause != cause]

    def busy_groups(self) -> set[str]:
        """Returns the groups in which a restart is under way. The policy of any release also waits for these."""
        running = [restart.before for restart in self.requests if restart.state == "running"]
        return {unit.group for unit in running if unit is not None and unit.group}

    def pending(self) -> list[Restart]:
        """Returns the requests that are waiting or running, in order of arrival."""
        return [r for r in self.requests if r.is_pending]

    def is_awaiting_turn(self) -> bool:
        """Returns whether a request waits for another restart or start, on any node."""
        reasons = {WaitReason.TURN, WaitReason.RETRY}
        return any(r.waits_for in reasons for r in self.requests)

    def draining_requests(self) -> list[Restart]:
        """Returns the requests that have begun, and wait for their engine's requests."""
        return [r for r in self.requests if r.state == "running" and r.is_draining]

    def halted_requests(self) -> list[Restart]:
        """Returns the requests that wait because their change has failed."""
        return [r for r in self.requests if r.waits_for is WaitReason.HALT]

    def blocked_requests(self) -> list[Restart]:
        """Returns the requests that are halted or face an obstacle, and so may wait for ever without an operator."""
        return [*self.halted_requests(), *(r for r in self.requests if r.waits_for is WaitReason.OBSTACLE)]
