"""Decides what happens next with a restart, and which revision a start gets. Pure: no I/O, no clock, no state.

``next_step`` has the reasons for which a restart waits, in their order. Three come in as callbacks of ``NodeConditions``:
the budgets (``policy.limits``), the engine's other parts and the like (``daemon.wiring``), and ``earlier_releases``.
The daemon asks anew in each round and after a drain; the policy asks before it proposes a restart; ``apply`` asks
``why_halted``.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from kvtierd.base.wording import state_sentence, unit_name
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.node.restart_queue import DISCONNECTED, Restart, RestartTarget, Units, Wait
from kvtierd.rollout import halts, turn
from kvtierd.rollout.history import UnitHistory
from kvtierd.rollout.revision import Change
from kvtierd.rollout.turn import ReplicaCount, Stage
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

READING = "kvtierd checks what the restart changes"
ASKING = "the other nodes are being asked whether one of them restarts"


class Routing(Protocol):
    """What a decision needs to know of the gateways."""

    def is_worker(self, unit: str) -> bool:
        """Whether the engine belongs behind the gateway, listed or not."""

    def are_alike(self, unit: str, other: str) -> bool:
        """Whether two workers have the same model and role."""

    def is_listed(self, unit: str) -> bool:
        """Whether it may be serving requests of a gateway."""

    def is_joining(self, unit: str) -> bool:
        """Whether a gateway is still expected to begin routing to it."""


class OtherParts(enum.Enum):
    """What the other parts of an engine mean for the revision of this one. The head chooses, and the followers follow."""

    FOLLOW = enum.auto()  # or there are none
    HEAD_UNDECIDED = enum.auto()
    HEAD_RUNS_PLANNED = enum.auto()
    HEAD_RUNS_OLD = enum.auto()
    CHOOSE_ALONE = enum.auto()  # the head's node is silent, or a node has a release before 0.5.0

    @property
    def may_take_change(self) -> bool:
        """Whether another part may take a change or have taken it, whatever this one does."""
        return self not in {OtherParts.FOLLOW, OtherParts.HEAD_RUNS_OLD}


@dataclasses.dataclass(frozen=True, slots=True)
class Rollout:
    """What one unit would get, what it ran with, and what the others of its model and role do.

    Attributes:
        change: From its last good revision to the planned one.
        can_keep_revision: All of that good revision is still there.
        partner_changes: Another part has the turn for a change, or has failed with one.
        partner_failures: The failed attempts of the engine's other parts.
        follower_halt: For a head with new values, why the change of one of its followers is halted.
        old_head_node: For a renamed follower, the node on which its head still needs it.
        rivals: The attempts that concern it, without its own open one and without disproved failures.
        silent_nodes: Those of the rivals' nodes that cannot be reached.
    """

    node: str
    unit: str
    history: UnitHistory
    change: Change | None = None
    can_keep_revision: bool = False
    other_parts: OtherParts = OtherParts.FOLLOW
    partner_changes: bool = False
    partner_failures: Sequence[Attempt] = ()
    follower_halt: str = ""
    old_head_node: str = ""
    rivals: Sequence[Attempt] = ()
    silent_nodes: frozenset[str] = frozenset()
    replicas: ReplicaCount = dataclasses.field(default_factory=ReplicaCount)

    @property
    def failures(self) -> list[Attempt]:
        return [rival for rival in self.rivals if rival.stage in turn.HAS_FAILED]


@dataclasses.dataclass(frozen=True, slots=True)
class NodeConditions:
    """What holds restarts back on this node.

    Attributes:
        requests, unproven: See ``RestartQueue``.
        over_budget: Returns why the budgets allow no such restart, or "".
        other_reason: Returns why other parts of the engine, a joining rank or a failed safeguard hold it back.
        earlier_releases: Returns what it must wait for among nodes before 0.5.0, if it has the turn.
    """

    units: Units
    routing: Routing
    requests: Sequence[Restart] = ()
    unproven: Sequence[Restart] = ()
    paused: bool = False
    over_budget: Callable[[Restart], str] = lambda _: ""
    other_reason: Callable[[Restart], str | None] = lambda _: None
    earlier_releases: Callable[[Restart], str | None] = lambda _: None


class Begin(NamedTuple):
    """The restart begins. ``stage`` tells the peers and the start what it is for; ``None``: the start decides."""

    stage: Stage | None


class AskForTurn(NamedTuple):
    """Only the turn is missing, and it seems free. ``places`` is the most units that may hold it at once."""

    stage: Stage
    places: int


class KeepWaiting(NamedTuple):
    """``why`` is shown to the operator."""

    waits_for: Wait
    why: str


Step = Begin | AskForTurn | KeepWaiting


def next_step(restart: Restart, rollout: Rollout | None, node: NodeConditions) -> Step:
    """Returns the next step of a request. ``rollout`` is ``None`` until the planned revision has been read."""
    unit = node.units[restart.unit]
    if restart.urgent and restart.ignores_halt:
        return Begin(Stage.TRYING)
    if restart.urgent and restart.automatic:
        return Begin(None)
    if not restart.urgent and (waiting := _wait_for_own_restart(restart, unit, node)):
        return waiting

    stage: Stage | None
    if unit.pid is None:
        stage = Stage.TRYING if restart.ignores_halt else None
    elif restart.automatic and not _is_in_service(unit):
        stage = Stage.RESTARTING if restart.target is RestartTarget.RUNNING else None
    elif rollout is None:
        return KeepWaiting(Wait.READING, READING)
    elif rollout.old_head_node:
        return KeepWaiting(Wait.TURN, f"its head on {rollout.old_head_node} must be renamed first")
    else:
        stage = _stage_for(restart, unit, rollout)
        if stage is Stage.TRYING and not restart.ignores_halt and (why := why_halted(rollout)):
            return KeepWaiting(Wait.HALT, why)
    if restart.urgent:
        return Begin(stage)

    if why := _why_not_allowed(restart, node) or _why_unit_is_needed(restart, node):
        return KeepWaiting(Wait.TURN if _is_anything_under_way(node) else Wait.OBSTACLE, why)
    if rollout is not None and stage is not None and _needs_turn(unit, rollout, stage):
        return _step_to_turn(rollout, stage)
    if why_not_yet := node.earlier_releases(restart):
        return KeepWaiting(Wait.EARLIER_RELEASE, why_not_yet)
    return Begin(stage)


def why_start_keeps_revision(
    rollout: Rollout, *, is_forced: bool, is_asked_for: bool, has_crashed: bool
) -> str:
    """Returns why a unit that is down starts with its last good revision; "" if it gets the planned one.

    Args:
        is_forced: A request ignores a halt.
        is_asked_for: A request would bring the change later.
        has_crashed: It is down neither by a reboot nor by an operator's stop.
    """
    change = rollout.change
    stage = _held_stage(rollout)
    if change is None or is_forced or rollout.partner_changes:
        return ""
    if why := why_halted(rollout):
        return why
    if stage in turn.KEEPS_REVISION and change.values:
        return "its restart was not for a change"
    if stage == Stage.TRYING or rollout.history.tried_change is not None:
        return ""
    if rollout.other_parts is OtherParts.HEAD_RUNS_OLD:
        return "its head has left the change out"
    # Parts that choose one by one must not differ by the timing of a rival.
    can_wait = is_asked_for or (has_crashed and not rollout.other_parts.may_take_change)
    rival = _rival_with_change(rollout)
    return _why_not_yet(rival) if rival is not None and can_wait else ""


def awaits_head(rollout: Rollout) -> bool:
    """Whether a follower's start depends on the revision that its head has yet to choose."""
    is_decided = rollout.partner_changes or rollout.history.tried_change is not None
    has_turn = _held_stage(rollout) in turn.HAS_TURN
    return rollout.other_parts is OtherParts.HEAD_UNDECIDED and not is_decided and not has_turn


def why_edit_is_left_out(history: UnitHistory, planned_settings_id: str) -> str:
    """Returns why a start gets the last good revision in place of an edit that nobody has applied, or "".

    Unlike ``why_start_keeps_revision``, this also holds for an engine that has no others to spare.
    """
    edit = history.edit
    if edit is None or not edit.failure or edit.settings_id != planned_settings_id:
        return ""
    if history.applied == planned_settings_id or edit.secrets:
        return ""
    return f"it has failed on an edit that nobody applied ({edit.failure})"


# -- which revision


def _stage_for(restart: Restart, unit: UnitView, rollout: Rollout) -> Stage | None:
    """Returns what the restart of a running unit is for."""
    if rollout.change is None:
        if unit.kind != "engine":
            return None
        return Stage.HEALING if restart.heals else Stage.RESTARTING
    if restart.ignores_halt or not rollout.can_keep_revision:
        return Stage.TRYING
    is_halted = bool(why_halted(rollout))
    if restart.target is RestartTarget.RUNNING:
        # Parts that choose alone start as after a crash, and take a change that is not halted.
        keeps_revision = is_halted or not rollout.other_parts.may_take_change
    elif restart.requester == "operator" and (restart.urgent or not _is_in_service(unit)):
        keeps_revision = is_halted or _rival_with_change(rollout) is not None
    else:
        keeps_revision = False
    if not keeps_revision:
        return Stage.TRYING
    return Stage.HEALING if restart.heals else Stage.RESTARTING


def _is_in_service(unit: UnitView) -> bool:
    """Whether the unit serves or loads. One that was just adopted counts as loading; a hung one does neither."""
    return unit.serving or (unit.pid is not None and unit.state is UnitState.STARTING)


def _rival_with_change(rollout: Rollout) -> Attempt | None:
    """Returns an attempt that tries a change, or may be about to."""
    return next((rival for rival in rollout.rivals if rival.stage in {Stage.ASKS, Stage.TRYING}), None)


# -- failed changes


def why_halted(rollout: Rollout) -> str:
    """Names the failure that halts the unit's change; "" if there is none."""
    halting = halting_failures(rollout)
    if not halting:
        return _why_follower_halts(rollout)
    failure = halting[-1]
    taken_back = ", which was taken back there" if failure.stage == Stage.TAKEN_BACK else ""
    return f"{_unit_and_node(failure)} did not come back from a change{taken_back} ({failure.cause})"


def _why_follower_halts(rollout: Rollout) -> str:
    """Halts a head's change for a follower, which would take its own halted change along with the head."""
    tried = rollout.history.tried_change
    is_down_by_change = tried is not None and bool(tried.values)
    return "" if is_down_by_change else rollout.follower_halt


def halting_failures(rollout: Rollout) -> list[Attempt]:
    return [failure for failure in rollout.failures if _is_halted_by(failure, rollout)]


def _is_halted_by(failure: Attempt, rollout: Rollout) -> bool:
    change = rollout.change
    if change is None:
        return False
    if halts.repeats(change, failure):
        # A unit that is down by these values has nothing left to lose, and may try them again.
        return not rollout.history.is_down_by(failure)
    is_own = (failure.node, failure.unit) == (rollout.node, rollout.unit)
    has_served_before = change.revision in rollout.history.served
    is_down = rollout.history.tried_change is not None
    engine_failures = [*rollout.history.failed, *rollout.partner_failures]
    is_correction = is_own or halts.has_failed_alike(engine_failures, failure)
    if is_correction or has_served_before or is_down or failure.node in rollout.silent_nodes:
        return False
    return halts.resembles(change, failure, rollout.history.first_values_for(change, failure))


# -- this node


def _wait_for_own_restart(restart: Restart, unit: UnitView, node: NodeConditions) -> KeepWaiting | None:
    """Makes a request wait for a stop or start under way, which may fulfil it."""
    others = [r for r in node.requests if r is not restart and r.state == "running"]
    if any(other.is_for(unit) for other in others):
        return KeepWaiting(Wait.TURN, "it is being restarted already")
    if restart.requester == "operator":
        return None
    if unit.state is UnitState.STOPPING:
        return KeepWaiting(Wait.TURN, "it is stopping")  # and must not be started if an operator stops it
    is_started_anyway = unit.state is UnitState.STARTING or (
        restart.requester == "settings" and unit.state is not UnitState.FAILED
    )
    if unit.pid is None and is_started_anyway:
        return KeepWaiting(Wait.TURN, "its next start may make it needless")
    return None


def _why_not_allowed(restart: Restart, node: NodeConditions) -> str:
    if node.paused and restart.automatic:
        return "the node is paused; kvtierctl resume"
    if why := node.other_reason(restart):
        return why
    return node.over_budget(restart) if restart.budgeted else ""


def _why_unit_is_needed(restart: Restart, node: NodeConditions) -> str:
    """Returns why the unit must go on serving for now, or ""."""
    unit = node.units[restart.unit]
    if unit.serving and (why := _why_earlier_restart_blocks(restart, node)):
        return why
    if restart.heals:
        return ""  # its answers may be wrong, and the turn leaves half of the engines
    if unit.serving and (why := _why_last_of_group(restart, node.units)):
        return why
    return _why_gateway_needs(unit, node)


def _why_earlier_restart_blocks(restart: Restart, node: NodeConditions) -> str:
    """Holds a restart back while an earlier one for the same cause has not helped.

    For one cause, engines restart one at a time. So do pool holders, unless they have dropped out of the pool.
    """
    kind = node.units[restart.unit].kind
    if kind == "engine" and restart.requester == "settings":
        return ""  # the turn and the halts judge a change
    goes_in_turn = kind == "engine" or restart.cause != DISCONNECTED
    for earlier in node.unproven:
        if earlier is restart or earlier.cause != restart.cause:
            continue
        is_same_kind = earlier.unit in node.units and node.units[earlier.unit].kind == kind
        if earlier.unit != restart.unit and not (goes_in_turn and is_same_kind):
            continue
        if not earlier.pending:
            return f"restarting {earlier.unit} has not helped; kvtierctl logs {earlier.unit} may say why"
        if not restart.heals:
            return f"{earlier.unit} is being restarted"
    return ""


def others_in_group(unit: str, units: Units) -> dict[str, UnitView]:
    """Returns the engines of this node that can take a unit's requests."""
    group = units[unit].group
    return {name: other for name, other in units.items() if group and other.group == group and name != unit}


def _why_last_of_group(restart: Restart, units: Units) -> str:
    not_awaited: set[UnitState] = set()  # recovery and the policy leave no group without an engine
    if not restart.automatic:
        not_awaited.add(UnitState.STOPPED)
    if restart.requester == "operator":
        not_awaited.add(UnitState.FAILED)
    others = others_in_group(restart.unit, units).values()
    awaited = [state_sentence(other.id, other.state) for other in others if other.state not in not_awaited]
    if not awaited or any(other.serving for other in others):
        return ""
    return f"it is the last ready engine of group {units[restart.unit].group} ({', '.join(awaited)})"


def _why_gateway_needs(unit: UnitView, node: NodeConditions) -> str:
    """Keeps this node's last routed engine of a model and role while another one is starting."""
    routing = node.routing
    if not routing.is_listed(unit.id):
        return ""
    workers = [other for other in node.units.values() if other.id != unit.id and routing.is_worker(other.id)]
    alike = [other for other in workers if routing.are_alike(unit.id, other.id)]
    if any(routing.is_listed(other.id) and not routing.is_joining(other.id) for other in alike):
        return ""
    for other in alike:
        if other.state in {UnitState.STARTING, UnitState.BACKOFF} or routing.is_joining(other.id):
            return f"{other.id}, behind the same gateway, is starting"
    return ""


def _is_anything_under_way(node: NodeConditions) -> bool:
    """Whether a restart or start goes on, whose end may remove an obstacle."""
    if any(restart.state == "running" for restart in node.requests):
        return True
    return any(u.state is UnitState.STARTING or node.routing.is_joining(u.id) for u in node.units.values())


# -- the turn


def _held_stage(rollout: Rollout) -> str | None:
    """Returns the stage of the unit's own attempt. For new values, the try of an upgrade counts as a mere restart."""
    history = rollout.history
    if history.attempt is None:
        return None
    brings_values = rollout.change is not None and bool(rollout.change.values)
    return Stage.RESTARTING if brings_values and history.tries_only_upgrade else history.attempt.stage


def _needs_turn(unit: UnitView, rollout: Rollout, stage: Stage) -> bool:
    history = rollout.history
    held = _held_stage(rollout)
    # A shared turn does not allow a restart that must be the only one.
    has_turn = held in {Stage.RESTARTING, Stage.TRYING} or held == stage
    # A hung engine, or one restarted with --now, has not asked for the turn that it holds. And a rival that was down
    # waits for nobody before it tries a correction, so it may have begun during this unit's drain.
    can_give_way = held == Stage.RESTARTING or (held == Stage.TRYING and not history.begun)
    if can_give_way and stage is Stage.TRYING:
        has_turn = not any(rival.stage == Stage.TRYING for rival in rollout.rivals)
    is_down_by_change = history.tried_change is not None and not history.tries_only_upgrade
    if has_turn or history.has_never_served or is_down_by_change:
        return False
    # A hung engine is down already, but must not get an untried change beside another.
    return _is_in_service(unit) or stage is Stage.TRYING


def _step_to_turn(rollout: Rollout, stage: Stage) -> AskForTurn | KeepWaiting:
    own_attempt = rollout.history.attempt
    if own_attempt is not None and own_attempt.stage == Stage.HEALING:
        return KeepWaiting(Wait.TURN, "it is being healed")
    places = turn.healing_places(rollout.rivals, rollout.replicas) if stage is Stage.HEALING else 1
    holders = turn.holders(rollout.rivals)
    if len(holders) < places:
        return AskForTurn(stage, places)
    if not holders:  # only in a healing, while half of the engines load
        return KeepWaiting(Wait.TURN, "another engine of its model is starting, and must serve first")
    return KeepWaiting(Wait.TURN, _why_not_yet(holders[0]))


def _why_not_yet(attempt: Attempt) -> str:
    with_change = " with a change" if attempt.stage == Stage.TRYING else ""
    return f"{_unit_and_node(attempt)} restarts{with_change}, and must serve again first"


def _unit_and_node(attempt: Attempt) -> str:
    return f"{unit_name(attempt.unit)} on {attempt.node}"
