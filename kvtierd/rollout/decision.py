"""Decides what happens next with a restart, and which revision a start gets. Pure: no I/O, no clock, no state.

``next_step`` has the reasons for which a restart waits, in their order. Two come in as callbacks of ``NodeConditions``:
the budgets (``policy.limits``), and the engine's other parts and the like (``daemon.wiring``).
The daemon asks anew in each round and after a drain; the policy asks before it proposes a restart; ``apply`` asks
``why_halted``.
"""

import dataclasses
import enum
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol

from kvtierd.base.wording import state_sentence, unit_name
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.node.restart_queue import DISCONNECTED, Restart, RestartTarget, Units, WaitReason
from kvtierd.rollout import halts, turn
from kvtierd.rollout.records import UnitRolloutRecord
from kvtierd.rollout.revision import Change, Revision
from kvtierd.rollout.turn import Absence, ReplicaCount, Stage
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

READING_REASON = "kvtierd checks what the restart changes"
ASKING_REASON = "the other nodes are being asked whether one of them restarts"


class Routing(Protocol):
    """What a decision needs to know of the gateways."""

    def is_worker(self, unit: str) -> bool:
        """Whether the engine belongs behind the gateway, listed or not."""

    def have_same_model_and_role(self, unit: str, other: str) -> bool:
        """Whether two workers have the same model and role."""

    def is_listed(self, unit: str) -> bool:
        """Returns whether the engine may be serving requests of a gateway."""

    def is_joining(self, unit: str) -> bool:
        """Returns whether a gateway is still expected to begin routing to the engine."""


class OtherParts(enum.Enum):
    """What the other parts of an engine mean for the revision of this one. The head chooses, and the followers follow."""

    FOLLOW = enum.auto()  # or there are none
    HEAD_UNDECIDED = enum.auto()
    HEAD_RUNS_PLANNED = enum.auto()
    HEAD_RUNS_OLD = enum.auto()
    CHOOSE_ALONE = enum.auto()  # the head's node is silent

    @property
    def may_take_change(self) -> bool:
        """Whether another part may take a change or have taken it, whatever this one does."""
        return self not in {OtherParts.FOLLOW, OtherParts.HEAD_RUNS_OLD}


@dataclasses.dataclass(frozen=True, slots=True)
class RolloutInputs:
    """The inputs of a decision about one unit: its change, its record, and the attempts of its replicas.

    Attributes:
        change: From its last good revision to the planned one.
        can_keep_revision: All of that good revision is still there.
        partner_changes: Another part has the turn for a change, or has failed with one.
        own_failures: The failures of the unit and of the engine's other parts, without the disproved ones.
        is_applied: An operator has asked for the planned revision, and the unit has not served with it since.
        follower_halt: For a head with new values, why the change of one of its followers is halted.
        head_node: For a follower, the node of its head.
        old_head_node: For a renamed follower, the node on which its head still needs it.
        replica_attempts: The attempts of other units that concern this one, without disproved failures.
        trying_units: By node and id, the units that try a change or are about to.
    """

    node: str
    unit: str
    record: UnitRolloutRecord
    change: Change | None = None
    can_keep_revision: bool = False
    other_parts: OtherParts = OtherParts.FOLLOW
    partner_changes: bool = False
    own_failures: Sequence[Attempt] = ()
    is_applied: bool = False
    follower_halt: str = ""
    head_node: str = ""
    old_head_node: str = ""
    replica_attempts: Sequence[Attempt] = ()
    trying_units: frozenset[tuple[str, str]] = frozenset()
    replicas: ReplicaCount = dataclasses.field(default_factory=ReplicaCount)

    @property
    def failures(self) -> list[Attempt]:
        """The replica attempts that have failed, including those that were taken back."""
        return [rival for rival in self.replica_attempts if rival.stage in turn.FAILED_STAGES]


@dataclasses.dataclass(frozen=True, slots=True)
class NodeConditions:
    """The conditions on this node that can defer a restart.

    Attributes:
        requests, unproven: See ``RestartQueue``.
        over_budget: Returns why the budgets allow no such restart, or "".
        other_reason: Returns why the engine's other parts or new place, a joining rank or a safeguard defer a restart.
        waiters: Returns the engines that wait for a unit to release its ports or devices.
    """

    units: Units
    routing: Routing
    requests: Sequence[Restart] = ()
    unproven: Sequence[Restart] = ()
    paused: bool = False
    over_budget: Callable[[Restart], str] = lambda _: ""
    other_reason: Callable[[Restart], str | None] = lambda _: None
    waiters: Callable[[str], Collection[str]] = lambda _: ()


class BeginRestart(NamedTuple):
    """The restart begins. ``stage`` tells the peers and the start what it is for; ``None``: the start decides."""

    stage: Stage | None


class AskForTurn(NamedTuple):
    """Only the turn is missing, and it seems free. ``places`` is the most units that may hold it at once."""

    stage: Stage
    places: int


class KeepWaiting(NamedTuple):
    """The restart cannot begin yet. ``why`` is shown to the operator, as is a halt's ``advice``."""

    waits_for: WaitReason
    why: str
    advice: str = ""


Step = BeginRestart | AskForTurn | KeepWaiting


def next_step(restart: Restart, rollout: RolloutInputs | None, node: NodeConditions) -> Step:
    """Returns the next step of a request. ``rollout`` is ``None`` until the planned revision has been read."""
    unit = node.units[restart.unit]
    if restart.urgent and restart.ignores_halt:
        return BeginRestart(Stage.TRYING)
    if restart.urgent and restart.is_automatic:
        return BeginRestart(None)
    if not restart.urgent and (waiting := _wait_step_for_busy_unit(restart, unit, node)):
        return waiting

    stage: Stage | None
    if unit.pid is None:
        stage = Stage.TRYING if restart.ignores_halt else None
    elif restart.is_automatic and not _is_in_service(unit):
        stage = Stage.RESTARTING if restart.target is RestartTarget.RUNNING else None
    elif rollout is None:
        return KeepWaiting(WaitReason.READING, READING_REASON)
    elif rollout.old_head_node:
        return KeepWaiting(WaitReason.TURN, f"its head on {rollout.old_head_node} must be renamed first")
    else:
        stage = _stage_for(restart, unit, rollout)
        if stage is Stage.TRYING and not restart.ignores_halt and why_halted(rollout):
            return _wait_step_for_halt(rollout)
    if restart.urgent:
        return BeginRestart(stage)

    if why := _why_not_allowed(restart, node) or _why_unit_is_needed(restart, node):
        return KeepWaiting(WaitReason.TURN if _is_anything_under_way(node) else WaitReason.OBSTACLE, why)
    if rollout is not None and stage is not None and _needs_turn(unit, rollout, stage):
        return _step_to_turn(rollout, stage)
    return BeginRestart(stage)


def why_start_keeps_revision(
    rollout: RolloutInputs, *, is_forced: bool, is_asked_for: bool, has_crashed: bool, why_no_place: str = ""
) -> str:
    """Returns why a unit that is down starts with its last good revision; "" if it gets the planned one.

    Args:
        is_forced: A request ignores a halt.
        is_asked_for: A request would bring the change later.
        has_crashed: It is down neither by a reboot nor by an operator's stop.
        why_no_place: Which other engines occupy the planned ports or devices.
    """
    change = rollout.change
    stage = _own_attempt_stage(rollout)
    if change is None or is_forced or rollout.partner_changes:
        return ""
    if why := why_halted(rollout):
        return why
    if stage in turn.SAME_REVISION_STAGES and change.values:
        return "its restart was not for a change"
    has_choice = rollout.record.tried_change is None and not rollout.other_parts.may_take_change
    if why_no_place and has_crashed and has_choice:
        return why_no_place
    if stage == Stage.TRYING or rollout.record.tried_change is not None:
        return ""
    if rollout.other_parts is OtherParts.HEAD_RUNS_OLD:
        return "its head has left the change out"
    # Parts that choose one by one must not differ by the timing of a rival.
    can_wait = is_asked_for or (has_crashed and not rollout.other_parts.may_take_change)
    rival = _find_attempt_with_change(rollout)
    return _describe_blocking_attempt(rival) if rival is not None and can_wait else ""


def awaits_head(rollout: RolloutInputs) -> bool:
    """Returns whether a follower's start depends on the revision that its head has yet to choose."""
    is_decided = rollout.partner_changes or rollout.record.tried_change is not None
    has_turn = _own_attempt_stage(rollout) in turn.TURN_STAGES
    return rollout.other_parts is OtherParts.HEAD_UNDECIDED and not is_decided and not has_turn


def why_edit_is_left_out(record: UnitRolloutRecord, planned_settings_id: str) -> str:
    """Returns why a start gets the last good revision in place of an edit that nobody has applied, or "".

    Unlike ``why_start_keeps_revision``, this also holds for an engine that has no others to spare.
    """
    edit = record.edit
    if edit is None or not edit.failure or edit.settings_id != planned_settings_id:
        return ""
    if record.applied == planned_settings_id or edit.secrets:
        return ""
    return f"it has failed on an edit that nobody applied ({edit.failure})"


def why_link_is_left_out(good: Revision | None, new: Revision) -> str:
    """Returns why a start keeps the old target of a link, or "".

    Under the same ``weights_id``, other weights would get the old ones' blocks. On a shared mount, another host may
    have switched the link, so an operator's restart does not say that they are equal.
    """
    if good is None or not good.weights.stated or good.weights.stated != new.weights.stated:
        return ""
    before = good.contents.real_paths
    moved = [path for path, target in new.contents.real_paths.items() if before.get(path, target) != target]
    return f"{moved[0]} leads elsewhere now, and its weights_id has not changed" if moved else ""


# -- which revision


def _stage_for(restart: Restart, unit: UnitView, rollout: RolloutInputs) -> Stage | None:
    """Returns the stage for a running unit's restart: ``TRYING`` if it brings the change.

    A restart that keeps the revision is ``HEALING`` or ``RESTARTING``. An unchanged unit that is no engine gets
    ``None``.
    """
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
        keeps_revision = is_halted or _find_attempt_with_change(rollout) is not None
    else:
        keeps_revision = False
    if not keeps_revision:
        return Stage.TRYING
    return Stage.HEALING if restart.heals else Stage.RESTARTING


def _is_in_service(unit: UnitView) -> bool:
    """Returns whether the unit serves or loads. A newly adopted unit counts as loading; a hung unit does neither."""
    return unit.serving or (unit.pid is not None and unit.state is UnitState.STARTING)


def _find_attempt_with_change(rollout: RolloutInputs) -> Attempt | None:
    """Returns the first replica attempt that tries a change or asks for the turn, or ``None``."""
    return next(
        (rival for rival in rollout.replica_attempts if rival.stage in {Stage.ASKS, Stage.TRYING}), None
    )


# -- failed changes


def halting_failures(rollout: RolloutInputs) -> list[Attempt]:
    """Returns the failed attempts that halt the unit's change, the one to deal with first at the front."""
    change = rollout.change
    # It cannot fall back as a unit that is down can, and the others wait until it serves its clients.
    must_go_first = rollout.is_applied and rollout.record.turns_clients_away
    if change is None or must_go_first:
        return []
    has_failed = any(own.stage == Stage.FAILED for own in rollout.own_failures)
    halting = [
        failure
        for failure in rollout.failures
        if halts.repeats_attempt(change, failure) or (not has_failed and halts.blocks_keys(failure, change))
    ]
    repeated = [own for own in rollout.own_failures if halts.repeats_attempt(change, own)]
    if not rollout.is_applied:
        halting += repeated  # nothing automatic tries it again
    elif repeated or any(halts.repeats_by_name(change, own) for own in rollout.own_failures):
        # Two units that have both failed and serve again must not wait for each other. One that is down goes first.
        halting = [failure for failure in halting if halts.is_unit_down(failure)]
    halting = [failure for failure in halting if not rollout.record.is_down_by(failure)]
    return sorted(halting, key=lambda each: (not halts.is_unit_down(each), each.absence == Absence.GONE))


def why_halted(rollout: RolloutInputs) -> str:
    """Names the failure that halts the unit's change; "" if there is none."""
    halting = halting_failures(rollout)
    if not halting:
        return _why_follower_halts(rollout)
    failure = halting[0]
    taken_back = ", which was taken back there" if failure.stage == Stage.TAKEN_BACK else ""
    return f"{_format_unit_and_node(failure)} did not come back from a change{taken_back} ({failure.cause})"


def _wait_step_for_halt(rollout: RolloutInputs) -> KeepWaiting:
    """Returns the step of a halted restart, which needs no operator while a unit that has failed tries again."""
    halting = halting_failures(rollout)
    if failure := find_retried_failure(rollout):
        return KeepWaiting(
            WaitReason.RETRY, f"{_format_unit_and_node(failure)} tries again, and must serve first"
        )
    advice = halts.advise_on_halt(halting[0], rollout.unit, rollout.head_node) if halting else ""
    return KeepWaiting(WaitReason.HALT, why_halted(rollout), advice)


def find_retried_failure(rollout: RolloutInputs) -> Attempt | None:
    """Returns a halting failure whose unit tries a change now, which may end the halt; else ``None``."""
    halting = halting_failures(rollout)
    return next((each for each in halting if (each.node, each.unit) in rollout.trying_units), None)


def _why_follower_halts(rollout: RolloutInputs) -> str:
    """Returns why a follower halts its head's change; "" if none does, or the head is down by new values.

    The follower would take its own halted change along with the head.
    """
    tried = rollout.record.tried_change
    is_down_by_change = tried is not None and bool(tried.values)
    return "" if is_down_by_change else rollout.follower_halt


# -- this node


def _wait_step_for_busy_unit(restart: Restart, unit: UnitView, node: NodeConditions) -> KeepWaiting | None:
    """Returns a waiting step if a stop or start of the unit is under way that may fulfil the request.

    An operator's request waits only for another running restart of the unit.
    """
    others = [r for r in node.requests if r is not restart and r.state == "running"]
    if any(other.is_for(unit) for other in others):
        return KeepWaiting(WaitReason.TURN, "it is being restarted already")
    if restart.requester == "operator":
        return None
    if unit.state is UnitState.STOPPING:
        # It must not be started again if an operator is stopping it.
        return KeepWaiting(WaitReason.TURN, "it is stopping")
    is_started_anyway = unit.state is UnitState.STARTING or (
        restart.requester == "settings" and unit.state is not UnitState.FAILED
    )
    if unit.pid is None and is_started_anyway:
        return KeepWaiting(WaitReason.TURN, "its next start may make it needless")
    return None


def _why_not_allowed(restart: Restart, node: NodeConditions) -> str:
    """Returns why a pause, ``other_reason`` or the budget defers the restart, or "".

    A pause defers only automatic restarts.
    """
    if node.paused and restart.is_automatic:
        return "the node is paused; kvtierctl resume"
    if why := node.other_reason(restart):
        return why
    return node.over_budget(restart) if restart.budgeted else ""


def _why_unit_is_needed(restart: Restart, node: NodeConditions) -> str:
    """Returns why the unit must go on serving for an earlier restart, its group or the gateway, or "".

    Only an earlier restart can hold back a healing.
    """
    unit = node.units[restart.unit]
    if unit.serving and (why := _why_earlier_restart_blocks(restart, node)):
        return why
    if restart.heals:
        return ""  # its answers may be wrong, and the turn leaves half of the engines
    if unit.serving and (why := _why_last_of_group(restart, node.units, node.waiters)):
        return why
    return _why_gateway_needs_unit(unit, node)


def _why_earlier_restart_blocks(restart: Restart, node: NodeConditions) -> str:
    """Returns why an earlier restart for the same cause, which has not helped yet, blocks this one, or "".

    For one cause, engines restart one at a time. So do pool holders, unless they have dropped out of the pool. A
    healing does not wait for a pending restart, and an engine's restart for new settings is never blocked.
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
        if not earlier.is_pending:
            return f"restarting {earlier.unit} has not helped; kvtierctl logs {earlier.unit} may say why"
        if not restart.heals:
            return f"{earlier.unit} is being restarted"
    return ""


def others_in_group(unit: str, units: Units) -> dict[str, UnitView]:
    """Returns the other engines of the unit's group on this node by id. They can take the unit's requests."""
    group = units[unit].group
    return {name: other for name, other in units.items() if group and other.group == group and name != unit}


def _why_last_of_group(restart: Restart, units: Units, waiters: Callable[[str], Collection[str]]) -> str:
    """Returns a reason to wait if no other engine of the group serves and one is awaited, else "".

    Only an automatic restart awaits a stopped engine, and an operator's restart does not await a failed engine.
    An engine that needs this one's ports or devices is treated like a stopped one: the two would wait for each other.
    """
    not_awaited: set[UnitState] = set()  # recovery and the policy leave no group without an engine
    if not restart.is_automatic:
        not_awaited.add(UnitState.STOPPED)
    if restart.requester == "operator":
        not_awaited.add(UnitState.FAILED)
    others = others_in_group(restart.unit, units).values()
    displaced = waiters(restart.unit) if others and not restart.is_automatic else ()
    awaited = [
        state_sentence(other.id, other.state)
        for other in others
        if other.state not in not_awaited and other.id not in displaced
    ]
    if not awaited or any(other.serving for other in others):
        return ""
    return f"it is the last ready engine of group {units[restart.unit].group} ({', '.join(awaited)})"


def _why_gateway_needs_unit(unit: UnitView, node: NodeConditions) -> str:
    """Returns a reason to wait if this is the node's last routed engine of a model and role and another starts.

    Returns "" otherwise.
    """
    routing = node.routing
    if not routing.is_listed(unit.id):
        return ""
    workers = [other for other in node.units.values() if other.id != unit.id and routing.is_worker(other.id)]
    alike = [other for other in workers if routing.have_same_model_and_role(unit.id, other.id)]
    if any(routing.is_listed(other.id) and not routing.is_joining(other.id) for other in alike):
        return ""
    for other in alike:
        if other.state in {UnitState.STARTING, UnitState.BACKOFF} or routing.is_joining(other.id):
            return f"{other.id}, behind the same gateway, is starting"
    return ""


def _is_anything_under_way(node: NodeConditions) -> bool:
    """Returns whether a restart or start goes on, whose end may remove an obstacle."""
    if any(restart.state == "running" for restart in node.requests):
        return True
    return any(u.state is UnitState.STARTING or node.routing.is_joining(u.id) for u in node.units.values())


# -- the turn


def _own_attempt_stage(rollout: RolloutInputs) -> str | None:
    """Returns the stage of the unit's own attempt. For new values, the try of an upgrade counts as a mere restart."""
    record = rollout.record
    if record.attempt is None:
        return None
    brings_values = rollout.change is not None and bool(rollout.change.values)
    return Stage.RESTARTING if brings_values and record.tries_only_upgrade else record.attempt.stage


def _needs_turn(unit: UnitView, rollout: RolloutInputs, stage: Stage) -> bool:
    """Returns whether the unit has yet to get the turn for a restart at this stage.

    A unit that has never served, or is down by a change, needs no turn. A hung unit needs the turn only for a change.
    """
    record = rollout.record
    held = _own_attempt_stage(rollout)
    # A shared turn does not allow a restart that must be the only one.
    has_turn = held in {Stage.RESTARTING, Stage.TRYING} or held == stage
    # A hung engine, or one restarted with --now, has not asked for the turn that it holds. And a rival that was down
    # waits for nobody before it tries a correction, so it may have begun during this unit's drain.
    can_give_way = held == Stage.RESTARTING or (held == Stage.TRYING and not record.begun)
    if can_give_way and stage is Stage.TRYING:
        has_turn = not any(rival.stage == Stage.TRYING for rival in rollout.replica_attempts)
    is_down_by_change = record.tried_change is not None and not record.tries_only_upgrade
    if has_turn or record.has_never_served or is_down_by_change:
        return False
    # A hung engine is down already, but must not get an untried change beside another.
    return _is_in_service(unit) or stage is Stage.TRYING


def _step_to_turn(rollout: RolloutInputs, stage: Stage) -> AskForTurn | KeepWaiting:
    """Returns ``AskForTurn`` if the turn has a free place, else ``KeepWaiting`` with the reason."""
    own_attempt = rollout.record.attempt
    if own_attempt is not None and own_attempt.stage == Stage.HEALING:
        return KeepWaiting(WaitReason.TURN, "it is being healed")
    places = turn.healing_places(rollout.replica_attempts, rollout.replicas) if stage is Stage.HEALING else 1
    holders = turn.attempts_with_turn(rollout.replica_attempts)
    if len(holders) < places:
        return AskForTurn(stage, places)
    if not holders:  # only in a healing, while half of the engines load
        return KeepWaiting(WaitReason.TURN, "another engine of its model is starting, and must serve first")
    return KeepWaiting(WaitReason.TURN, _describe_blocking_attempt(holders[0]))


def _describe_blocking_attempt(attempt: Attempt) -> str:
    with_change = " with a change" if attempt.stage == Stage.TRYING else ""
    return f"{_format_unit_and_node(attempt)} restarts{with_change}, and must serve again first"


def _format_unit_and_node(attempt: Attempt) -> str:
    return f"{unit_name(attempt.unit)} on {attempt.node}"
