"""The actions that rules can propose, and their JSON form. A proposal holds all that is needed to execute it.

Every action is reversible or safe to repeat; anything else is advice to the operator. An action is *disruptive* when
it interrupts an engine or the MetaService, or discards keys. ``text`` describes an action to the operator.
"""

import dataclasses
import enum
from collections.abc import Mapping
from typing import Any

from kvtierd.base.events import Severity
from kvtierd.base.state_file import from_stored
from kvtierd.errors import StateError
from kvtierd.quantities import format_size

POOL = "pool"
"""The target of everything that changes the pool or its MetaService: one thing at a time there."""

WRONG_BLOCKS = "wrong-blocks"
"""The name of the rule that empties the caches after an ignored failed load."""

UNIT_FROZEN = "unit-frozen"
"""Stands for a rule when the restart of a frozen unit is charged."""

HANDOVER_FAILING = "handover-failing"
"""The name of the rule that restarts a decode engine to which no handover succeeds."""

REPAIR_RULES = frozenset({"meta-hung", "engine-hung", HANDOVER_FAILING, UNIT_FROZEN})
"""The rules that restart a unit which serves nobody."""

EVERYTHING = "*"
"""The group of an action that touches every engine's use of the pool: it excludes all other disruptive actions."""


@dataclasses.dataclass(frozen=True, slots=True)
class SetThresholds:
    """Eviction begins above ``high_percent`` of use and ends below ``low_percent``; live within 5 seconds."""

    high_percent: int
    low_percent: int

    @property
    def text(self) -> str:
        return f"set the eviction thresholds to {self.high_percent}/{self.low_percent} %"


@dataclasses.dataclass(frozen=True, slots=True)
class AddHolder:
    """Add a pool holder of ``bytes`` on ``node``."""

    node: str
    bytes: int

    @property
    def text(self) -> str:
        return f"add a pool holder of {format_size(self.bytes)} on {self.node}"


@dataclasses.dataclass(frozen=True, slots=True)
class RemoveHolder:
    """Take an added pool holder away. Its keys are lost. ``bytes``: what it holds; 0 where that is not known."""

    node: str
    unit: str
    bytes: int

    @property
    def text(self) -> str:
        size = f" ({format_size(self.bytes)})" if self.bytes else ""
        return f"remove pool holder {self.unit}{size} on {self.node}"


@dataclasses.dataclass(frozen=True, slots=True)
class Rebalance:
    """Add a holder and, once it is verified, remove another."""

    add: AddHolder
    remove: RemoveHolder

    @property
    def text(self) -> str:
        return f"{self.add.text}, then {self.remove.text}"


@dataclasses.dataclass(frozen=True, slots=True)
class ResizeEngine:
    """Drain an engine that holds a share of the pool, and restart it with another size. Its keys are lost."""

    node: str
    unit: str
    before_bytes: int
    bytes: int

    @property
    def text(self) -> str:
        sizes = f"{format_size(self.bytes)} of the pool in place of {format_size(self.before_bytes)}"
        return f"restart {self.unit} on {self.node} with {sizes}"


@dataclasses.dataclass(frozen=True, slots=True)
class RestartUnit:
    """Restart a unit in place. ``drained``: first it gets no requests; ``rolling``: one of its group at a time.

    ``flush_first``: it is only to lose its cached blocks, so a flush that succeeds replaces the restart.
    """

    unit: str
    drained: bool = False
    rolling: bool = False
    flush_first: bool = False

    @property
    def text(self) -> str:
        how = [word for word, on in (("drained", self.drained), ("rolling", self.rolling)) if on]
        verb = "flush or restart" if self.flush_first else "restart"
        return f"{verb} {self.unit}" + (f" ({', '.join(how)})" if how else " in place")


@dataclasses.dataclass(frozen=True, slots=True)
class DetachL3:
    """The engine goes on without the pool. ``engine``: its unit's id."""

    engine: str

    @property
    def text(self) -> str:
        return f"detach L3 from {self.engine}"


@dataclasses.dataclass(frozen=True, slots=True)
class AttachL3:
    """The engine uses the pool again. ``engine``: its unit's id."""

    engine: str

    @property
    def text(self) -> str:
        return f"attach L3 to {self.engine}"


@dataclasses.dataclass(frozen=True, slots=True)
class Purge:
    """Empty the pool: the cost is a cold cache."""

    @property
    def text(self) -> str:
        return "purge the pool"


@dataclasses.dataclass(frozen=True, slots=True)
class Advise:
    """A recommendation to the operator; nothing is executed."""

    text: str


Action = (
    SetThresholds
    | AddHolder
    | RemoveHolder
    | Rebalance
    | ResizeEngine
    | RestartUnit
    | DetachL3
    | AttachL3
    | Purge
    | Advise
)

DISRUPTIVE = (RemoveHolder, Rebalance, ResizeEngine, RestartUnit, Purge)


class ActionState(enum.StrEnum):
    """How far a fired proposal has come. The values are stored, and appear in events and metrics."""

    UNDER_WAY = "under way"
    DONE = "done"  # its effect was verified
    FAILED = "failed"
    UNDONE = "undone"  # rolled back
    HALF_DONE = "half done"  # partially applied
    DRY_RUN = "dry run"  # reported, but not executed
    SAID = "said"  # advice was given


class Direction(enum.StrEnum):
    """Which way an action changes its target. Saved state holds the plain values, so compare with ``==``."""

    NONE = ""  # the action has no opposite
    GROW = "grow"  # the pool's memory
    SHRINK = "shrink"
    LOWER = "lower"  # the eviction thresholds
    RAISE = "raise"


_DIRECTIONS: dict[type, Direction] = {
    AddHolder: Direction.GROW,
    RemoveHolder: Direction.SHRINK,
}
_OPPOSITES: dict[str, Direction] = {
    Direction.GROW: Direction.SHRINK,
    Direction.SHRINK: Direction.GROW,
    Direction.LOWER: Direction.RAISE,
    Direction.RAISE: Direction.LOWER,
}


@dataclasses.dataclass(frozen=True, slots=True)
class Proposal:
    """An action with its reasons.

    Attributes:
        rule: Which rule wants it.
        target: What it changes: ``pool``, or an engine's unit id. One thing at a time per target.
        action: What to do.
        reason: Why, in one or two sentences with the numbers.
        severity: Of the condition that was found.
        group: Engines that take each other's load, or ``EVERYTHING``.
        urgent: It does not wait for earlier actions on the target to show their effect.
        numbers: The measurements behind the reason, by name.
        expected: What is better afterwards.
        verified_by: How to see, from observation, that it worked.
        direction: A ``Direction`` or its stored value. It is used to detect reversals.
        incident: The steps that heal one incident count as one action.
        id: Given by the decider; 0 before.
        dry_run: Report it without executing it.
    """

    rule: str
    target: str
    action: Action
    reason: str
    severity: Severity = "warning"
    group: str = EVERYTHING
    urgent: bool = False
    numbers: Mapping[str, float | int | str] = dataclasses.field(default_factory=dict)
    expected: str = ""
    verified_by: str = ""
    direction: str = Direction.NONE
    id: int = 0
    dry_run: bool = False
    incident: str = ""

    @property
    def disruptive(self) -> bool:
        """Whether the action interrupts an engine or the MetaService, or discards keys."""
        return isinstance(self.action, DISRUPTIVE)

    @property
    def is_advice(self) -> bool:
        return isinstance(self.action, Advise)


def direction_of(action: Action, *, high_now_percent: int | None = None) -> Direction:
    """Returns whether the action grows or shrinks the pool, lowers or raises the thresholds, or does neither.

    Without ``high_now_percent``, new thresholds count as lower.
    """
    if isinstance(action, SetThresholds):
        lowers = high_now_percent is None or action.high_percent < high_now_percent
        return Direction.LOWER if lowers else Direction.RAISE
    if isinstance(action, ResizeEngine):
        return Direction.GROW if action.bytes > action.before_bytes else Direction.SHRINK
    return _DIRECTIONS.get(type(action), Direction.NONE)


def opposite_of(direction: str) -> Direction:
    """Returns the reverse of a direction; ``Direction.NONE`` if there is none."""
    return _OPPOSITES.get(direction, Direction.NONE)


# -- as JSON, for the journal and for the decider's saved state

# The names of these classes and of their fields are stored, so renaming one makes saved state unreadable. A
# new action must be listed here. ``Rebalance`` is handled apart, because it contains two actions.
_ACTION_CLASSES: dict[str, type[Any]] = {
    c.__name__: c
    for c in (
        SetThresholds, AddHolder, RemoveHolder, ResizeEngine, RestartUnit, DetachL3, AttachL3, Purge, Advise,
    )
}  # fmt: skip


def action_to_json(action: Action) -> dict[str, Any]:
    """Returns the action as JSON values, such as ``{"kind": "AddHolder", "node": ..., "bytes": ...}``."""
    if isinstance(action, Rebalance):
        return {
            "kind": "Rebalance",
            "add": action_to_json(action.add),
            "remove": action_to_json(action.remove),
        }
    return {"kind": type(action).__name__, **dataclasses.asdict(action)}


def action_from_json(stored: Mapping[str, Any]) -> Action:
    """Rebuilds an action from the result of ``action_to_json``.

    Raises:
        StateError: ``state.action-unknown``: it was written by another version.
    """
    try:
        if stored["kind"] == "Rebalance":
            add = action_from_json(stored["add"])
            remove = action_from_json(stored["remove"])
            if isinstance(add, AddHolder) and isinstance(remove, RemoveHolder):
                return Rebalance(add, remove)
            raise TypeError("not a holder to add and one to remove")
        action: Action = from_stored(_ACTION_CLASSES[stored["kind"]], stored)
    except (KeyError, TypeError, AttributeError) as error:
        raise StateError(
            f"an action cannot be read: {dict(stored)!r}", why=str(error), code="state.action-unknown"
        ) from error
    return action


def proposal_to_json(proposal: Proposal) -> dict[str, Any]:
    fields = {f.name: getattr(proposal, f.name) for f in dataclasses.fields(proposal)}
    return {**fields, "numbers": dict(proposal.numbers), "action": action_to_json(proposal.action)}


def proposal_from_json(stored: Mapping[str, Any]) -> Proposal:
    """Rebuilds a proposal from the result of ``proposal_to_json``.

    Raises:
        StateError: ``state.action-unknown``.
    """
    try:
        return from_stored(Proposal, {**stored, "action": action_from_json(stored["action"])})
    except (KeyError, TypeError) as error:
        raise StateError("a proposal cannot be read", why=repr(error), code="state.action-unknown") from error
