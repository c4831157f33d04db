"""Evaluates the rules on each snapshot and returns the proposals that may be executed.

Time comes from the snapshot. A finding fires when its condition has lasted for the rule's hold time and the limits
allow it. A proposal is pending until ``record_outcome`` is called or its deadline passes. ``explain`` gives the reason
for every finding that did not fire.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

from kvtierd.base.held_since import HeldSince
from kvtierd.base.problems import Problem
from kvtierd.errors import StateError
from kvtierd.observe.snapshot import Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState, Rule
from kvtierd.policy.limits import ActionLimits, DecisionContext, GivenAdvice
from kvtierd.policy.proposals import (
    ActionState,
    Proposal,
    proposal_from_json,
    proposal_to_json,
)
from kvtierd.policy.rules.readings import hit_rate, pool_or_reason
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
        state: The state of the rule's condition; "off" if the settings switch the rule off.
        text: What the rule observes.
        verdict: "fires", or why the rule does not.
        next_seconds: The earliest that it could fire if all stays as it is; ``None`` if unknown.
        proposal: What the rule would do.
        category: The verdict without its changing figures; "" if it has none.
        causing_unit, advice: Those of the finding.
    """

    rule: str
    key: str
    state: FindingState
    text: str
    verdict: str
    next_seconds: float | None = None
    proposal: Proposal | None = None
    category: str = ""
    causing_unit: str = ""
    advice: str = ""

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
    """Decides which of the rules' proposals fire.

    Call ``step`` with each snapshot, execute the proposals, and report their results to ``record_outcome``.
    """

    def __init__(self, policy: PolicySettings) -> None:
        self.policy = policy
        self.limits = ActionLimits(policy)
        self.last: Decision | None = None
        self._now = -math.inf
        self._holding_since: HeldSince[tuple[str, str]] = HeldSince()  # by a finding's name
        # Likewise, for the problems. Unlike the hold times, these do not start again when a rule fires.
        self._problem_since: HeldSince[tuple[str, str]] = HeldSince()
        self._history = ActionHistory()
        self._problems: list[Problem] = []
        self._explanations: tuple[Explanation, ...] = ()

    def step(self, snapshot: Snapshot, context: DecisionContext | None = None) -> tuple[Proposal, ...]:
        """Evaluates every rule, and returns the proposals that fire now, advice included, the most urgent first.

        Charges the fired actions to the limits, fails overdue actions, and updates the action history.
        """
        context = context or DecisionContext()
        now = snapshot.now_seconds
        if not math.isfinite(now):
            self._holding_since.clear()
            return ()
        self._advance_time(now)
        for late in self.limits.overdue_proposals(now):
            if late.id in context.under_way:
                continue  # still running: waiting is safer than starting a second action
            waited = format_duration(self.policy.deadline)
            self.record_outcome(late.id, ok=False, text=f"no result within {waited}", now_seconds=now)
        pool = pool_or_reason(snapshot, self.policy)
        # A string is the reason why the pool is not known.
        rate = None if isinstance(pool, str) else hit_rate(pool.windows.get(self.policy.window_seconds))
        self._history.evaluate_trial(rate, self.policy, now)
        self._history.record_handovers(snapshot.engines)
        self._history.prune(self.policy, now)
        self.limits.prune(now)
        fired: list[Proposal] = []
        explanations: list[Explanation] = []
        findings: list[tuple[Finding, float]] = []  # each with its rule's hold time
        for name, rule in RULES.items():
            if name in self.policy.off:
                explanations.append(
                    Explanation(name, "", FindingState.OFF, "switched off by [policy] off", "off")
                )
                continue
            for finding in rule.evaluate(snapshot, self.policy, self._history):
                findings.append((finding, rule.hold_seconds(self.policy)))
                explanation = self._judge_finding(rule, finding, snapshot, context)
                explanations.append(explanation)
                if explanation.fires and explanation.proposal is not None:
                    # At once, so that the limits count this action when they judge the less urgent findings.
                    fired.append(self._fire(finding, explanation.proposal, now))
        self._update_problems(findings, now)
        still_found = [finding.name for finding, _ in findings if finding.name in self._holding_since]
        self._holding_since.observe(still_found, now)
        self._explanations = tuple(explanations)
        return tuple(fired)

    def record_outcome(self, proposal_id: int, *, ok: bool, text: str, now_seconds: float) -> None:
        """Records the end of an action in the limits, and a success in the action history too.

        ``ok`` means verified. An unknown id is ignored.
        """
        proposal = self.limits.record_end(proposal_id, ok=ok)
        if proposal is None:
            return
        if self.last is not None and self.last.proposal.id == proposal_id:
            self.last = dataclasses.replace(
                self.last, outcome=ActionState.DONE if ok else ActionState.FAILED, text=text
            )
        if ok:
            self._history.record_success(proposal, self.policy, now_seconds)

    def explain(self) -> tuple[Explanation, ...]:
        """Returns the verdicts of the last step, the most urgent rule first."""
        return self._explanations

    def problems(self) -> list[Problem]:
        """Returns the problems of the last step's lasting findings, the most urgent rule first."""
        return self._problems

    def _update_problems(self, findings: Sequence[tuple[Finding, float]], now: float) -> None:
        """Renews the problems from all findings of one step, each with its rule's hold time in seconds."""
        holding = [finding.name for finding, _ in findings if finding.problem_kind is not None]
        between = [finding.name for finding, _ in findings if finding.state == FindingState.BETWEEN]
        not_cleared = [name for name in between if name in self._problem_since]
        self._problem_since.observe([*holding, *not_cleared], now)
        self._problems = []
        for finding, hold_seconds in findings:
            kind = finding.problem_kind
            proposal = finding.proposal
            if kind and proposal and now - self._problem_since[finding.name] >= hold_seconds:
                hint = "; ".join(filter(None, (finding.advice, _describe_remedy(proposal))))
                self._problems.append(
                    kind(proposal.reason, hint=hint, unit=finding.causing_unit, subject=finding.key)
                )

    def why_rule_waits(self, rule: str) -> str:
        """Returns the first verdict that keeps a proposal of this rule from firing.

        Returns "" if the rule has no proposal, if any of its proposals fires, or while the rule acts.
        """
        if any(pending.proposal.rule == rule for pending in self.limits.pending.values()):
            return ""
        due = [e for e in self._explanations if e.rule == rule and e.proposal is not None]
        return "" if not due or any(e.fires for e in due) else due[0].verdict

    def next_to_fire(self) -> Explanation | None:
        """Returns the explanation of the waiting action that would fire first if nothing changed, or ``None``."""
        actions = [e for e in self._explanations if e.proposal is not None and not e.proposal.is_advice]
        waiting = [
            e for e in actions if e.next_seconds is not None and e.state == FindingState.HOLDS and not e.fires
        ]
        return min(waiting, key=lambda e: e.next_seconds or 0.0, default=None)

    def _advance_time(self, now: float) -> None:
        """Sets the current time, and resets the hold times after a long gap or if the clock went backwards.

        In the latter case, recorded times that now lie in the future are clamped too.
        """
        if now < self._now:
            # The clock went backwards, so the hold times are invalid.
            self._holding_since.clear()
            self._problem_since.clear()
            self.limits.clamp_times(now)
            self._history.clamp_times(self.policy, now)
        elif now - self._now > self.policy.stale:
            self._holding_since.clear()  # a condition may have cleared during the gap between snapshots
            self._problem_since.clear()
        self._now = now

    def _judge_finding(
        self, rule: Rule, finding: Finding, snapshot: Snapshot, context: DecisionContext
    ) -> Explanation:
        """Starts or resets the finding's hold time, and returns the verdict: it fires, or why it does not.

        A clear finding also marks its earlier advice as over.
        """
        now = snapshot.now_seconds
        name = finding.name
        if finding.state in {FindingState.UNKNOWN, FindingState.CLEAR}:
            self._holding_since.pop(name, None)
            if finding.state == FindingState.CLEAR:
                self.limits.end_advice(name)
            verdict = "not known" if finding.state == FindingState.UNKNOWN else "no reason to act"
            return self._build_explanation(finding, verdict)
        if finding.state == FindingState.BETWEEN:
            since = self._holding_since.get(name)
            verdict = "below the firing level"
            if since is not None:
                verdict += f"; its hold time keeps running ({format_duration(now - since)})"
            return self._build_explanation(finding, verdict)
        # The hold time starts at the first snapshot in which the condition holds, even if nothing can be done yet.
        since = self._holding_since.setdefault(name, now)
        if finding.proposal is None:
            return self._build_explanation(
                finding, finding.waiting or "nothing can be done", finding.until_seconds
            )
        hold = rule.hold_seconds(self.policy)
        if finding.proposal.is_advice:
            blocked = self.limits.why_no_advice(finding.advice_name, now)
        else:
            blocked = self.limits.why_not_act(finding.proposal, rule, now, context, snapshot.master)
        due = since + hold
        if now < due:
            verdict = f"holds for {format_duration(now - since)} of {format_duration(hold)}"
            later = due if blocked is None else _earliest_firing_time(due, blocked.until_seconds)
            return self._build_explanation(finding, verdict, later, "holds")
        if blocked is not None:
            return self._build_explanation(finding, blocked.why, blocked.until_seconds, blocked.category)
        return self._build_explanation(finding, _FIRES, now)

    @staticmethod
    def _build_explanation(
        finding: Finding, verdict: str, next_seconds: float | None = None, category: str = ""
    ) -> Explanation:
        return Explanation(
            finding.rule,
            finding.key or finding.target,
            finding.state,
            finding.text,
            verdict,
            next_seconds,
            finding.proposal,
            category,
            finding.causing_unit,
            finding.advice,
        )

    def _fire(self, finding: Finding, proposal: Proposal, now: float) -> Proposal:
        """Returns the proposal with an id and its dry-run flag, and records it in the limits and in ``last``.

        The finding's hold time starts again.
        """
        dry = self.policy.dry_run and not proposal.is_advice
        proposal = dataclasses.replace(proposal, id=self.limits.next_id, dry_run=dry)
        self.limits.next_id += 1
        self._holding_since.pop(finding.name, None)
        if proposal.is_advice:
            self.limits.advice[finding.advice_name] = GivenAdvice(now)
            self.last = Decision(now, proposal, ActionState.SAID)
        else:
            self.limits.record_start(proposal, now)
            self.last = Decision(now, proposal, ActionState.DRY_RUN if dry else ActionState.UNDER_WAY)
        return proposal

    def dump_state(self, boot: str) -> dict[str, Any]:
        """Returns the state as JSON values. ``boot`` is the boot id that the timestamps belong to."""
        last = self.last
        return {
            "boot": boot,
            "limits": self.limits.dump_state(),
            **self._history.dump_state(),
            "last": None
            if last is None
            else [last.at_seconds, proposal_to_json(last.proposal), last.outcome, last.text],
        }

    def restore(self, stored: Mapping[str, Any], boot: str, now_seconds: float) -> str:
        """Loads the result of ``dump_state``, completely or not at all. Hold times are not saved.

        Returns "" or why the state is unreadable; actions are then suspended for one cool-down.
        """
        # Loaded into new objects, so that an error halfway leaves the current ones as they are.
        limits = ActionLimits(self.policy)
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


def _describe_remedy(proposal: Proposal) -> str:
    """Returns what the rule does about a problem; "" if it only advises."""
    if proposal.is_advice:
        return ""
    return (
        f"the remedy of the rule {proposal.rule} is to {proposal.action.text};"
        " kvtierctl why says whether it is under way"
    )


def _earliest_firing_time(due: float, until: float | None) -> float | None:
    """Returns the later of the two times; ``None`` if the end of the block, ``until``, is unknown."""
    return None if until is None else max(due, until)
