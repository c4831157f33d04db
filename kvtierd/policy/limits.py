"""Rate limits on actions: cool-downs, hourly budgets, and mutual exclusion per target and per group.

The state is saved across restarts of the daemon. Timestamps use the snapshots' clock, which restarts at boot; all
saved actions then count as just done, because acting late is safer than acting too often.
"""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Set
from typing import Any

from kvtierd.base.state_file import from_stored
from kvtierd.errors import StateError
from kvtierd.policy.finding import Rule
from kvtierd.policy.proposals import (
    EVERYTHING,
    POOL,
    REPAIR_RULES,
    AttachL3,
    DetachL3,
    Proposal,
    RestartUnit,
    opposite_of,
    proposal_from_json,
    proposal_to_json,
)
from kvtierd.quantities import HOUR_SECONDS, format_duration
from kvtierd.settings.policy import PolicySettings

# Each failure in a row doubles a rule's cool-down for that target, at most this many times.
MAX_DOUBLINGS = 3


@dataclasses.dataclass(frozen=True, slots=True)
class DecisionContext:
    """Inputs to a decision that are not part of the snapshot.

    Attributes:
        paused: The operator paused the policy: it only gives advice.
        no_master: The cluster has no master, even if the snapshot still names one.
        busy_groups: Groups in which another node does something disruptive.
        under_way: Ids of proposals known to be executing; they do not time out.
        restart_waits: Why the queue of restarts would not begin this one now; ``None`` when it would.
    """

    paused: bool = False
    no_master: bool = False
    busy_groups: Set[str] = frozenset()
    under_way: Set[int] = frozenset()
    restart_waits: Callable[[Proposal], str | None] = lambda _: None


@dataclasses.dataclass(frozen=True, slots=True)
class ChargedAction:
    """A started action, as counted for budgets and cool-downs."""

    at_seconds: float
    rule: str
    target: str
    disruptive: bool
    direction: str
    incident: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class PendingAction:
    """An action that has not ended as far as we know."""

    at_seconds: float
    proposal: Proposal


@dataclasses.dataclass(frozen=True, slots=True)
class GivenAdvice:
    """When advice was given. ``over``: its condition has cleared since."""

    at_seconds: float
    over: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class BlockReason:
    """Why a proposal must wait, and until when (``None`` if unknown).

    ``category`` is ``why`` without its changing figures, if it has any.
    """

    why: str
    until_seconds: float | None = None
    category: str = ""


class ActionLimits:
    """Records started actions and given advice, and says which limit blocks a new proposal."""

    def __init__(self, policy: PolicySettings) -> None:
        self._policy = policy
        # ``charged`` has every started action, also failed ones and dry runs; ``pending`` only those not yet ended.
        self.charged: list[ChargedAction] = []
        self.pending: dict[int, PendingAction] = {}
        self.failures: dict[tuple[str, str], int] = {}  # (rule, target) -> failed in a row
        self.advice: dict[tuple[str, str], GivenAdvice] = {}  # a finding's ``advice_name`` -> when
        self.next_id = 1
        self.quiet_until_seconds = 0.0  # no actions until then: the saved state was lost

    # -- recording

    def charge(self, proposal: Proposal, now: float) -> None:
        """Counts an action against the budgets and starts its cool-down."""
        self.charged.append(
            ChargedAction(
                now,
                proposal.rule,
                proposal.target,
                proposal.disruptive,
                proposal.direction,
                proposal.incident,
            )
        )

    def record_start(self, proposal: Proposal, now: float) -> None:
        """Charges the action and, unless it is a dry run, marks it as pending."""
        self.charge(proposal, now)
        if not proposal.dry_run:
            self.pending[proposal.id] = PendingAction(now, proposal)

    def record_end(self, proposal_id: int, *, ok: bool) -> Proposal | None:
        """Ends a pending action and updates its failures in a row. Returns its proposal; ``None`` if not pending."""
        pending = self.pending.pop(proposal_id, None)
        if pending is None:
            return None
        name = (pending.proposal.rule, pending.proposal.target)
        if ok:
            self.failures.pop(name, None)
        else:
            self.failures[name] = self.failures.get(name, 0) + 1
        return pending.proposal

    def overdue_proposals(self, now: float) -> list[Proposal]:
        """Returns the proposals of the pending actions that are past the policy's deadline."""
        late = self._policy.deadline
        return [f.proposal for f in self.pending.values() if now - f.at_seconds >= late]

    def prune(self, now: float) -> None:
        """Drops records that are too old to affect any limit."""
        policy = self._policy
        longest = max(
            HOUR_SECONDS,
            policy.reversal,
            policy.settle,
            # Covers the longest cool-down of ``_why_too_soon``, as long as no rule's ``cooldown_factor`` exceeds 2.
            policy.cooldown * 2 ** (MAX_DOUBLINGS + 1),
        )
        self.charged = [d for d in self.charged if now - d.at_seconds < longest]
        live = {(d.rule, d.target) for d in self.charged}
        self.failures = {name: n for name, n in self.failures.items() if name in live}
        keep = max(policy.advise_every, policy.cooldown)
        self.advice = {name: a for name, a in self.advice.items() if now - a.at_seconds < keep}

    # -- checks

    def end_advice(self, name: tuple[str, str]) -> None:
        """Marks the advice for the finding of this name as over, on every topic."""
        for (rule, key), given in self.advice.items():
            if name in {(rule, key), (rule, key.rpartition("/")[0])}:
                self.advice[rule, key] = GivenAdvice(given.at_seconds, over=True)

    def why_no_advice(self, name: tuple[str, str], now: float) -> BlockReason | None:
        """Returns why a finding's advice is not repeated yet; ``None`` if it may be given.

        It repeats after ``advise_every``, or after ``cooldown`` if its condition cleared in between.
        """
        given = self.advice.get(name)
        if given is None:
            return None
        wait = self._policy.cooldown if given.over else self._policy.advise_every
        until = given.at_seconds + wait
        if now >= until:
            return None
        return BlockReason(f"said {format_duration(now - given.at_seconds)} ago", until, "said lately")

    def why_not_act(
        self, proposal: Proposal, rule: Rule, now: float, context: DecisionContext, master: str
    ) -> BlockReason | None:
        """Returns the first limit that blocks the proposal now; ``None`` if it may be executed.

        Besides conflicts, cool-downs and budgets, these block: a pause, lost state, a missing master, and the restart
        queue.
        """
        if context.paused:
            return BlockReason("paused by the operator")
        if now < self.quiet_until_seconds:
            return BlockReason("what was done before is not known", self.quiet_until_seconds)
        # Detaching L3 is local to the engine, whichever rule asks for it.
        needs_master = rule.needs_master and not isinstance(proposal.action, DetachL3)
        if needs_master and (context.no_master or not master):
            return BlockReason("the cluster has no master")
        if isinstance(proposal.action, RestartUnit):
            why = context.restart_waits(proposal)
            if why:
                return BlockReason(why)
        return (
            self._find_conflict(proposal, rule, context)
            or self._why_too_soon(proposal, rule, now)
            or self.why_over_budget(proposal, now)
        )

    def _find_conflict(self, proposal: Proposal, rule: Rule, context: DecisionContext) -> BlockReason | None:
        """Returns a block if an action is pending on the same target, or two disruptions would overlap in a group.

        Other nodes' disruptions count too. A rule with ``target_is_down`` waits only for actions on its own target.
        """
        # A target is the one thing that an action changes; a group is the engines that take each other's load.
        disturbs = proposal.disruptive and not rule.target_is_down
        # The turn decides how many engines of a group are healed at once, so only the whole pool's actions count.
        heals_engine = isinstance(proposal.action, RestartUnit) and proposal.action.flush_first
        own_group = proposal.target if heals_engine else proposal.group
        for pending in self.pending.values():
            other = pending.proposal
            until = pending.at_seconds + self._policy.deadline
            if other.target == proposal.target:
                return BlockReason(f"{other.action.text} is not done yet", until)
            if other.disruptive and disturbs and _groups_overlap(other.group, own_group):
                return BlockReason(f"{other.action.text} is not done yet, and both are disruptive", until)
        if disturbs:
            for group in sorted(context.busy_groups):
                if _groups_overlap(group, own_group):
                    return BlockReason(f"another node does something disruptive in {group}")
        return None

    def _why_too_soon(self, proposal: Proposal, rule: Rule, now: float) -> BlockReason | None:
        """Returns the longest remaining cool-down, settling or reversal wait on the proposal's target, or ``None``.

        An urgent proposal waits only for the cool-down, which doubles with each failure or repeated restart.
        """
        policy = self._policy
        failures = self.failures.get((proposal.rule, proposal.target), 0)
        if isinstance(proposal.action, RestartUnit):
            # A restart that has to be repeated did not help; unlike a second holder, it counts as a failure.
            before = [d for d in self.charged if (d.rule, d.target) == (proposal.rule, proposal.target)]
            failures = max(failures, len(before))
        cooldown = policy.cooldown * rule.cooldown_factor * 2 ** min(failures, MAX_DOUBLINGS)
        waits: list[tuple[float, str]] = []
        for done in self.charged:
            if done.target != proposal.target:
                continue
            if done.rule == proposal.rule:
                detail = f" after {failures} that did not help" if failures else ""
                waits.append((done.at_seconds + cooldown, f"cool-down{detail}"))
            if not proposal.urgent:
                waits.append((done.at_seconds + policy.settle, f"{done.rule} acted on it lately"))
                if done.direction and done.direction == opposite_of(proposal.direction):
                    waits.append((done.at_seconds + policy.reversal, f"it would reverse {done.rule}"))
        until, why = max(waits, default=(now, ""))
        return BlockReason(f"{why}: {format_duration(until - now)} more", until, why) if until > now else None

    def why_over_budget(self, proposal: Proposal, now: float) -> BlockReason | None:
        """Returns the hourly budget that the proposal would exceed, and when there is room again; else ``None``.

        The steps that heal one incident count once. Attaching L3 needs room for two actions.
        """
        hour = [d for d in self.charged if now - d.at_seconds < HOUR_SECONDS]
        # L3 comes back only when the budget allows to take it away again.
        spare = 1 if isinstance(proposal.action, AttachL3) else 0
        for setting, charged, what in self._applicable_budgets(proposal, hour):
            budget = getattr(self._policy, setting)
            spent = _once_per_incident(charged)
            if proposal.incident and any(action.incident == proposal.incident for action in spent):
                continue  # the healing has been charged
            allowed = max(0, budget - spare)
            if len(spent) < allowed:
                continue
            why = f"budget: {len(spent)} of {budget} {what} within the hour"
            if not allowed:
                return BlockReason(why, category="budget")
            # There is room again when the oldest of the last ``allowed`` actions is an hour old.
            start_times = sorted(action.at_seconds for action in spent)
            return BlockReason(why, start_times[-allowed] + HOUR_SECONDS, "budget")
        return None

    def _applicable_budgets(
        self, proposal: Proposal, hour: list[ChargedAction]
    ) -> Iterator[tuple[str, list[ChargedAction], str]]:
        """Yields the budgets that apply: the setting, the actions that count, and their name.

        Repairs and other actions do not use up each other's default budgets. One that the operator wrote limits both.
        """
        is_repair = proposal.rule in REPAIR_RULES
        of_same_sort = [action for action in hour if (action.rule in REPAIR_RULES) == is_repair]
        written = self._policy.model_fields_set

        def actions_counted_by(setting: str) -> list[ChargedAction]:
            """Returns all of the hour's actions if the operator wrote the setting, else those of the proposal's sort."""
            return hour if setting in written else of_same_sort

        if is_repair:
            yield "repairs_per_hour", of_same_sort, "repairs"
        if not is_repair or "actions_per_hour" in written:
            yield "actions_per_hour", actions_counted_by("actions_per_hour"), "actions"
        if proposal.disruptive and (not is_repair or "disruptive_per_hour" in written):
            disruptive = [action for action in actions_counted_by("disruptive_per_hour") if action.disruptive]
            yield "disruptive_per_hour", disruptive, "disruptive actions"
        if proposal.target != POOL:
            on_target = [
                a for a in actions_counted_by("engine_actions_per_hour") if a.target == proposal.target
            ]
            yield "engine_actions_per_hour", on_target, f"actions on {proposal.target}"

    # -- persistence

    def dump_state(self) -> dict[str, Any]:
        """Returns the state as JSON values."""
        return {
            "done": [dataclasses.asdict(d) for d in self.charged],
            # "flights" is the stored name of ``pending``. The keys, and the order within each entry, are the
            # stored format.
            "flights": [[f.at_seconds, proposal_to_json(f.proposal)] for f in self.pending.values()],
            "failures": [[*name, n] for name, n in self.failures.items()],
            "advice": [[*name, a.at_seconds, a.over] for name, a in self.advice.items()],
            "next_id": self.next_id,
            "quiet_until_seconds": self.quiet_until_seconds,
        }

    def restore(self, stored: Mapping[str, Any]) -> None:
        """Loads the result of ``dump_state``.

        Raises:
            StateError: ``state.decisions-damaged``.
        """
        try:
            self.charged = [from_stored(ChargedAction, d) for d in stored["done"]]
            pending = [PendingAction(float(at), proposal_from_json(saved)) for at, saved in stored["flights"]]
            self.pending = {action.proposal.id: action for action in pending}
            self.failures = {(rule, target): int(n) for rule, target, n in stored["failures"]}
            self.advice = {
                (rule, key): GivenAdvice(float(at), bool(over)) for rule, key, at, over in stored["advice"]
            }
            self.next_id = int(stored["next_id"])
            self.quiet_until_seconds = float(stored["quiet_until_seconds"])
        except (KeyError, TypeError, ValueError, StateError) as error:
            raise StateError(
                "what was decided before cannot be read",
                why=repr(error),
                hint="nothing to do: kvtierd waits for one cool-down and goes on",
                code="state.decisions-damaged",
            ) from error

    def clamp_times(self, now: float, *, rebooted: bool = False) -> None:
        """Sets future timestamps to ``now``; after a reboot all of them, since the clock has restarted.

        A reboot also ends the suspension of actions that follows a lost state.
        """

        def clamp_time(at: float) -> float:
            return now if rebooted or at > now else at

        if rebooted or self.quiet_until_seconds > now + self._policy.cooldown:
            self.quiet_until_seconds = 0.0
        self.charged = [dataclasses.replace(d, at_seconds=clamp_time(d.at_seconds)) for d in self.charged]
        self.pending = {
            i: dataclasses.replace(f, at_seconds=clamp_time(f.at_seconds)) for i, f in self.pending.items()
        }
        self.advice = {
            n: dataclasses.replace(a, at_seconds=clamp_time(a.at_seconds)) for n, a in self.advice.items()
        }


def _once_per_incident(actions: list[ChargedAction]) -> list[ChargedAction]:
    """Returns the actions without the later steps of each healing."""
    first: dict[object, ChargedAction] = {}
    for number, action in enumerate(actions):
        first.setdefault(action.incident or number, action)
    return list(first.values())


def _groups_overlap(one: str, other: str) -> bool:
    """Returns whether the groups are equal or either is ``EVERYTHING``."""
    return one == other or EVERYTHING in {one, other}
