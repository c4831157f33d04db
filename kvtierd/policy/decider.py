"""Evaluates the rules on each snapshot and returns the proposals that may be executed.

Time comes from the snapshot. A finding fires when its condition has lasted for the rule's hold time and the limits
allow it. A proposal is pending until ``outcome`` reports its end or its deadline passes. ``explain`` gives the reason
for every finding that did not fire.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from kvtierd.errors import StateError
from kvtierd.observe.snapshot import Snapshot
from kvtierd.policy.finding import Finding, FindingState, Rule
from kvtierd.policy.history import ActionHistory
from kvtierd.policy.limits import Advised, DecisionContext, Limits
from kvtierd.policy.proposals import (
    ActionState,
    Proposal,
    proposal_from_json,
    proposal_to_json,
)
from kvtierd.policy.rules.readings import hit_rate, pool_of
from kvtierd.policy.rules.registry import RULES
from kvtierd.quantities import format_duration
from kvtierd.settings.policy import PolicySettings

_FIRES = "fires"  # every other verdict is free text that says why not


@dataclasses.dataclass(frozen=True, slots=True)
class Explanation:
    """Why a rule acts or does not, now.

    Attributes:
        rule: The rule's name.
        key: The target or host that the finding is about.
        state: Of its condition; "off" when the policy says so.
        text: What it sees.
        verdict: What follows from it: "fires", or why not.
        next_seconds: The earliest that it could fire if all stays as it is; ``None`` if unknown.
        proposal: What it would do.
    """

    rule: str
    key: str
    state: FindingState
    text: str
    verdict: str
    next_seconds: float | None = None
    proposal: Proposal | None = None

    @property
    def fires(self) -> bool:
        return self.verdict == _FIRES


@dataclasses.dataclass(frozen=True, slots=True)
class Decision:
    """A fired proposal and its outcome, which is an ``ActionState`` or its stored value."""

    at_seconds: float
    proposal: Proposal
    outcome: str
    text: str = ""


class Decider:
    """Call ``step`` with each snapshot, execute the proposals, and report their results to ``outcome``."""

    def __init__(self, policy: PolicySettings) -> None:
        self.policy = policy
        self.limits = Limits(policy)
        self.last: Decision | None = None
        self._now = -math.inf
        self._since: dict[tuple[str, str], float] = {}  # a finding's name -> since when it has held
        self._history = ActionHistory()
        self._explained: tuple[Explanation, ...] = ()

    def step(self, snapshot: Snapshot, context: DecisionContext | None = None) -> tuple[Proposal, ...]:
        """The proposals that fire now, advice included, the most urgent first."""
        context = context or DecisionContext()
        now = snapshot.now_seconds
        if not math.isfinite(now):
            self._since.clear()
            return ()
        self._advance_time(now)
        for late in self.limits.overdue(now):
            if late.id in context.under_way:
                continue  # still running: waiting is safer than starting a second action
            waited = format_duration(self.policy.deadline)
            self.outcome(late.id, ok=False, text=f"no result within {waited}", now_seconds=now)
        pool = pool_of(snapshot, self.policy)
        # A string is the reason why the pool is not known.
        rate = None if isinstance(pool, str) else hit_rate(pool.windows.get(self.policy.window_seconds))
        self._history.evaluate_trial(rate, self.policy, now)
        self._history.record_handovers(snapshot.engines)
        self._history.prune(self.policy, now)
        self.limits.prune(now)
        fired: list[Proposal] = []
        explanations: list[Explanation] = []
        finding_names: set[tuple[str, str]] = set()
        for name, rule in RULES.items():
            if name in self.policy.off:
                explanations.append(
                    Explanation(name, "", FindingState.OFF, "switched off by [policy] off", "off")
                )
                continue
            for finding in rule.evaluate(snapshot, self.policy, self._history):
                finding_names.add(finding.name)
                explanation = self._evaluate(rule, finding, snapshot, context)
                explanations.append(explanation)
                if explanation.fires and explanation.proposal is not None:
                    # At once, so that the limits count this action when they judge the less urgent findings.
                    fired.append(self._fire(finding, explanation.proposal, now))
        self._since = {name: at for name, at in self._since.items() if name in finding_names}
        self._explained = tuple(explanations)
        return tuple(fired)

    def outcome(self, proposal_id: int, *, ok: bool, text: str, now_seconds: float) -> None:
        """Records the end of an action; ``ok`` means verified. An unknown id is ignored."""
        proposal = self.limits.ended(proposal_id, ok=ok)
        if proposal is None:
            return
        if self.last is not None and self.last.proposal.id == proposal_id:
            self.last = dataclasses.replace(
                self.last, outcome=ActionState.DONE if ok else ActionState.FAILED, text=text
            )
        if ok:
            self._history.record_success(proposal, self.policy, now_seconds)

    def explain(self) -> tuple[Explanation, ...]:
        """The verdicts of the last step, the most urgent rule first."""
        return self._explained

    def why_held_back(self, rule: str) -> str:
        """The limit that keeps a rule from acting; "" if there is none, or while the rule acts."""
        if any(pending.proposal.rule == rule for pending in self.limits.pending.values()):
            return ""
        due = [e for e in self._explained if e.rule == rule and e.proposal is not None]
        return "" if not due or any(e.fires for e in due) else due[0].verdict

    def next_possible(self) -> Explanation | None:
        """The waiting finding that would fire first if nothing changed."""
        waiting = [
            e
            for e in self._explained
            if e.next_seconds is not None and e.state == FindingState.HOLDS and not e.fires
        ]
        return min(waiting, key=lambda e: e.next_seconds or 0.0, default=None)

    def _advance_time(self, now: float) -> None:
        if now < self._now:
            # The clock went backwards, so the hold times are invalid.
            self._since.clear()
            self.limits.clamp_times(now)
            self._history.clamp_times(self.policy, now)
        elif now - self._now > self.policy.stale:
            self._since.clear()  # a condition may have cleared during the gap between snapshots
        self._now = now

    def _evaluate(
        self, rule: Rule, finding: Finding, snapshot: Snapshot, context: DecisionContext
    ) -> Explanation:
        now = snapshot.now_seconds
        name = finding.name
        if finding.state in {FindingState.UNKNOWN, FindingState.CLEAR}:
            self._since.pop(name, None)
            if finding.state == FindingState.CLEAR and name in self.limits.advice:
                given = self.limits.advice[name]
                self.limits.advice[name] = Advised(given.at_seconds, over=True)
            verdict = "not known" if finding.state == FindingState.UNKNOWN else "no reason to act"
            return self._explanation(finding, verdict)
        if finding.state == FindingState.BETWEEN:
            since = self._since.get(name)
            verdict = "below the firing level"
            if since is not None:
                verdict += f"; its hold time keeps running ({format_duration(now - since)})"
            return self._explanation(finding, verdict)
        # The hold time starts at the first snapshot in which the condition holds, even if nothing can be done yet.
        since = self._since.setdefault(name, now)
        if finding.proposal is None:
            return self._explanation(finding, finding.waiting or "nothing can be done", finding.until_seconds)
        hold = rule.hold_seconds(self.policy)
        if finding.proposal.is_advice:
            blocked = self.limits.why_no_advice(name, now)
        else:
            blocked = self.limits.why_not(finding.proposal, rule, now, context, snapshot.master)
        due = since + hold
        if now < due:
            # ``simulate.replay`` groups verdicts by their text before ":" or " for ", so changing figures go after these.
            verdict = f"holds for {format_duration(now - since)} of {format_duration(hold)}"
            later = due if blocked is None else _later(due, blocked.until_seconds)
            return self._explanation(finding, verdict, later)
        if blocked is not None:
            return self._explanation(finding, blocked.why, blocked.until_seconds)
        return self._explanation(finding, _FIRES, now)

    @staticmethod
    def _explanation(finding: Finding, verdict: str, next_seconds: float | None = None) -> Explanation:
        return Explanation(
            finding.rule,
            finding.key or finding.target,
            finding.state,
            finding.text,
            verdict,
            next_seconds,
            finding.proposal,
        )

    def _fire(self, finding: Finding, proposal: Proposal, now: float) -> Proposal:
        dry = self.policy.dry_run and not proposal.is_advice
        proposal = dataclasses.replace(proposal, id=self.limits.next_id, dry_run=dry)
        self.limits.next_id += 1
        self._since.pop(finding.name, None)
        if proposal.is_advice:
            self.limits.advice[finding.name] = Advised(now)
            self.last = Decision(now, proposal, ActionState.SAID)
        else:
            self.limits.begun(proposal, now)
            self.last = Decision(now, proposal, ActionState.DRY_RUN if dry else ActionState.UNDER_WAY)
        return proposal

    def save(self, boot: str) -> dict[str, Any]:
        """The state as JSON values. ``boot`` is the boot id that its timestamps belong to."""
        last = self.last
        return {
            "boot": boot,
            "limits": self.limits.save(),
            **self._history.save(),
            "last": None
            if last is None
            else [last.at_seconds, proposal_to_json(last.proposal), last.outcome, last.text],
        }

    def restore(self, stored: Mapping[str, Any], boot: str, now_seconds: float) -> str:
        """Loads the result of ``save``, completely or not at all. Hold times are not saved.

        Returns "" or why the state is unreadable; actions are then suspended for one cool-down.
        """
        # Loaded into new objects, so that an error halfway leaves the current ones as they are.
        limits = Limits(self.policy)
        last = None
        try:
            limits.restore(stored["limits"])
            history = ActionHistory.restore(stored)
            if stored["last"] is not None:
                at, proposal, outcome, text = stored["last"]
                last = Decision(float(at), proposal_from_json(proposal), outcome, text)
            rebooted = stored["boot"] != boot
            limits.clamp_times(now_seconds, rebooted=rebooted)
            history.clamp_times(self.policy, now_seconds, rebooted=rebooted)
        except (KeyError, TypeError, ValueError, AttributeError, StateError) as error:
            self.limits.quiet_until_seconds = now_seconds + self.policy.cooldown
            return f"what was decided before cannot be read, so nothing is done for a while: {error}"
        self.limits = limits
        self._history = history
        self.last = last
        return ""


def _later(due: float, until: float | None) -> float | None:
    """The later of the two times; ``None`` if the end of the block, ``until``, is unknown."""
    return None if until is None else max(due, until)
