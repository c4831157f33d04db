"""PURE: the decider: snapshots in, proposals out. No I/O, no clock: the snapshot's time is the time.

In every step each rule says what it finds. A finding leads to its proposal when it has held long enough (it ends at
another level than it began at), and when the limits allow it: cool-downs, budgets, one thing at a time on a target, one
disturbance at a time in a group. What was proposed counts as under way until ``outcome`` tells how it ended or the
deadline has passed. For everything that does not fire there is a sentence that says why: ``explain``.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from kvtierd.decide.finding import Finding, Rule, State
from kvtierd.decide.history import History
from kvtierd.decide.limits import Advised, Circumstances, Limits
from kvtierd.decide.proposals import (
    Proposal,
    proposal_from_json,
    proposal_to_json,
)
from kvtierd.decide.rules.readings import hit_rate, pool_of
from kvtierd.decide.rules.registry import RULES
from kvtierd.errors import StateError
from kvtierd.observe.snapshot import Snapshot
from kvtierd.quantities import format_duration
from kvtierd.settings.policy import PolicySettings


@dataclasses.dataclass(frozen=True, slots=True)
class Explanation:
    """Why a rule acts or does not, now.

    Attributes:
        rule: Which.
        key: About what.
        state: Of its condition; "off" when the policy says so.
        text: What it sees.
        verdict: What follows from it: "fires", or why not.
        next_seconds: The earliest that it could fire if all stays as it is; ``None``: no clock says.
        proposal: What it would do.
    """

    rule: str
    key: str
    state: State | str
    text: str
    verdict: str
    next_seconds: float | None = None
    proposal: Proposal | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Decision:
    """A decision and what came of it: ``under way``, ``done``, ``failed``, ``said``, ``dry run``."""

    at_seconds: float
    proposal: Proposal
    outcome: str
    text: str = ""


class Decider:
    """Feed it with ``step``; carry out what it returns; tell it with ``outcome`` how that ended."""

    def __init__(self, policy: PolicySettings) -> None:
        self.policy = policy
        self.limits = Limits(policy)
        self.last: Decision | None = None
        self._now = -math.inf
        self._since: dict[tuple[str, str], float] = {}  # a finding's name -> since when it has held
        self._history = History()
        self._explained: tuple[Explanation, ...] = ()

    # -- in

    def step(self, snapshot: Snapshot, around: Circumstances | None = None) -> tuple[Proposal, ...]:
        """What is to be done now, advice included; the most urgent first."""
        around = around or Circumstances()
        now = snapshot.now_seconds
        if not math.isfinite(now):
            self._since.clear()
            return ()
        self._take_time(now)
        for late in self.limits.overdue(now):
            if late.id in around.under_way:
                continue  # to begin something else beside it would be worse than to wait
            waited = format_duration(self.policy.deadline)
            self.outcome(late.id, ok=False, text=f"no word of it within {waited}", now_seconds=now)
        pool = pool_of(snapshot, self.policy)
        rate = None if isinstance(pool, str) else hit_rate(pool.windows.get(self.policy.window_seconds))
        self._history.evaluate_trial(rate, self.policy, now)
        self._history.prune(self.policy, now)
        self.limits.prune(now)
        fired: list[Proposal] = []
        told: list[Explanation] = []
        seen: set[tuple[str, str]] = set()
        for name, rule in RULES.items():
            if name in self.policy.off:
                told.append(Explanation(name, "", "off", "switched off by [policy] off", "off"))
                continue
            for finding in rule.evaluate(snapshot, self.policy, self._history):
                seen.add(finding.name)
                explanation = self._weigh(rule, finding, snapshot, around)
                told.append(explanation)
                if explanation.verdict == "fires" and explanation.proposal is not None:
                    fired.append(self._fire(finding, explanation.proposal, now))
        self._since = {name: at for name, at in self._since.items() if name in seen}
        self._explained = tuple(told)
        return tuple(fired)

    def outcome(self, proposal_id: int, *, ok: bool, text: str, now_seconds: float) -> None:
        """How an action ended, ``ok`` meaning: done and verified. One that is not known any more changes nothing."""
        proposal = self.limits.ended(proposal_id, ok=ok)
        if proposal is None:
            return
        if self.last is not None and self.last.proposal.id == proposal_id:
            self.last = dataclasses.replace(self.last, outcome="done" if ok else "failed", text=text)
        if ok:
            self._history.record_success(proposal, self.policy, now_seconds)

    # -- out

    def explain(self) -> tuple[Explanation, ...]:
        """As of the last step, the most urgent rule first."""
        return self._explained

    def next_possible(self) -> Explanation | None:
        """What could be done next, and when, if all stays as it is; what has just been decided is the last, not the next."""
        waiting = [
            e
            for e in self._explained
            if e.next_seconds is not None and e.state == "holds" and e.verdict != "fires"
        ]
        return min(waiting, key=lambda e: e.next_seconds or 0.0, default=None)

    # -- inside

    def _take_time(self, now: float) -> None:
        if now < self._now:
            # Another clock: nothing that was counted by the old one counts.
            self._since.clear()
            self.limits.clamp_times(now)
            self._history.clamp_times(self.policy, now)
        elif now - self._now > self.policy.stale:
            self._since.clear()  # nobody looked: what held before may have been over in between
        self._now = now

    def _weigh(self, rule: Rule, finding: Finding, snapshot: Snapshot, around: Circumstances) -> Explanation:
        now, name = snapshot.now_seconds, finding.name
        if finding.state in {"unknown", "clear"}:
            self._since.pop(name, None)
            if finding.state == "clear" and name in self.limits.advice:
                given = self.limits.advice[name]
                self.limits.advice[name] = Advised(given.at_seconds, over=True)
            verdict = "not known" if finding.state == "unknown" else "no reason to act"
            return self._told(finding, verdict)
        if finding.state == "between":
            since = self._since.get(name)
            told = f"was so for {format_duration(now - since)} and may come back" if since is not None else ""
            return self._told(finding, told or "not bad enough to act")
        since = self._since.setdefault(name, now)
        if finding.proposal is None:
            return self._told(finding, finding.waiting or "nothing can be done", finding.until_seconds)
        hold = rule.hold_seconds(self.policy)
        if finding.proposal.is_advice:
            blocked = self.limits.why_no_advice(name, now)
        else:
            blocked = self.limits.why_not(finding.proposal, rule, now, around, snapshot.master)
        due = since + hold
        if now < due:
            told = f"holds for {format_duration(now - since)} of {format_duration(hold)}"
            later = due if blocked is None else _later(due, blocked.until_seconds)
            return self._told(finding, told, later)
        if blocked is not None:
            return self._told(finding, blocked.why, blocked.until_seconds)
        return self._told(finding, "fires", now)

    @staticmethod
    def _told(finding: Finding, verdict: str, next_seconds: float | None = None) -> Explanation:
        return Explanation(
            finding.rule, finding.key or finding.target, finding.state, finding.text, verdict, next_seconds,
            finding.proposal,
        )  # fmt: skip

    def _fire(self, finding: Finding, proposal: Proposal, now: float) -> Proposal:
        dry = self.policy.dry_run and not proposal.is_advice
        proposal = dataclasses.replace(proposal, id=self.limits.next_id, dry_run=dry)
        self.limits.next_id += 1
        self._since.pop(finding.name, None)
        if proposal.is_advice:
            self.limits.advice[finding.name] = Advised(now)
            self.last = Decision(now, proposal, "said")
        else:
            self.limits.begun(proposal, now)
            self.last = Decision(now, proposal, "dry run" if dry else "under way")
        return proposal

    # -- over a restart of the daemon

    def save(self, boot: str) -> dict[str, Any]:
        """The state as JSON values. ``boot``: which boot of the host its times are of."""
        last = self.last
        return {
            "boot": boot,
            "limits": self.limits.save(),
            **self._history.save(),
            "last": None
            if last is None
            else [last.at_seconds, proposal_to_json(last.proposal), last.outcome, last.text],
        }

    def restore(self, kept: Mapping[str, Any], boot: str, now_seconds: float) -> str:
        """Takes up what ``save`` gave; how long conditions have held is counted anew.

        Returns:
            "" or why it cannot be read; then nothing is done for the length of a cool-down.
        """
        limits, last = Limits(self.policy), None
        try:
            limits.restore(kept["limits"])
            history = History.restore(kept)
            if kept["last"] is not None:
                at, proposal, outcome, text = kept["last"]
                last = Decision(float(at), proposal_from_json(proposal), outcome, text)
            rebooted = kept["boot"] != boot
            limits.clamp_times(now_seconds, rebooted=rebooted)
            history.clamp_times(self.policy, now_seconds, rebooted=rebooted)
        except (KeyError, TypeError, ValueError, AttributeError, StateError) as error:
            self.limits.quiet_until_seconds = now_seconds + self.policy.cooldown
            return f"what was decided before cannot be read, so nothing is done for a while: {error}"
        self.limits, self._history, self.last = limits, history, last
        return ""


def _later(due: float, until: float | None) -> float | None:
    return None if until is None else max(due, until)
