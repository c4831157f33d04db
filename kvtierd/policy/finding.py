"""What a rule is, and the findings that it reports for a snapshot."""

import dataclasses
import enum
from collections.abc import Callable, Iterator

from kvtierd.base.problems import ProblemKind
from kvtierd.observe.snapshot import (
    Snapshot,
)
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.proposals import Proposal
from kvtierd.settings.policy import PolicySettings


class FindingState(enum.StrEnum):
    """The state of a rule's condition, which has hysteresis."""

    HOLDS = "holds"  # past the firing threshold
    BETWEEN = "between"  # between the two thresholds
    CLEAR = "clear"  # past the clearing threshold
    UNKNOWN = "unknown"  # there is no data
    OFF = "off"  # the settings switch the rule off, so it is not evaluated


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """The result of one rule for one target.

    Attributes:
        rule: The rule's name.
        target: What the rule would change.
        state: Whether the rule's condition holds.
        text: Why, with the numbers.
        proposal: What should be done, when it holds; ``None`` when there is nothing to do.
        key: Separates the hold times of findings with the same target (a host, a direction).
        waiting: Why there is nothing to do yet.
        until_seconds: Until when, where that is known.
        problem_kind: What the status reports once it has held for the rule's hold time, whether or not the rule may act.
            ``None`` for a lesser finding, and where the unit's or the pool's state names the cause.
        causing_unit: The unit of this node that has brought the condition about, if that is not the target.
        further_advice: What the operator should do although the rule acts.
        advice_topic: Sets advice apart that must not wait because other advice was given for this finding.
    """

    rule: str
    target: str
    state: FindingState
    text: str
    proposal: Proposal | None = None
    key: str = ""
    waiting: str = ""
    until_seconds: float | None = None
    problem_kind: ProblemKind | None = None
    causing_unit: str = ""
    further_advice: str = ""
    advice_topic: str = ""

    @classmethod
    def proposing(cls, proposal: Proposal, *, text: str = "", key: str = "") -> Finding:
        """Returns a finding that holds for the proposal's rule and target. ``text`` is by default its reason."""
        return cls(proposal.rule, proposal.target, FindingState.HOLDS, text or proposal.reason, proposal, key)

    @property
    def advice(self) -> str:
        """What the operator can do, or ""."""
        if self.proposal is not None and self.proposal.is_advice:
            return self.proposal.action.text
        return self.further_advice

    @property
    def advice_name(self) -> tuple[str, str]:
        """The ``name``, with the topic after a slash if there is one. Advice of one name is not repeated soon."""
        rule, key = self.name
        return (rule, f"{key}/{self.advice_topic}" if self.advice_topic else key)

    @property
    def name(self) -> tuple[str, str]:
        """The rule's name and the ``key``, or else the target. The pair identifies the finding across steps."""
        return (self.rule, self.key or self.target)


@dataclasses.dataclass(frozen=True, slots=True)
class Rule:
    """A rule, and how the decider and the limits treat it.

    Attributes:
        evaluate: Yields one finding for each thing that the rule watches.
        hold_seconds: How long the condition must hold before the rule fires.
        cooldown_factor: Scales ``[policy] cooldown`` for this rule.
        needs_master: Its actions wait while the cluster has no master.
        target_is_down: The target serves nobody anyway, so the action need not wait for other disruptive ones.
    """

    evaluate: Callable[[Snapshot, PolicySettings, ActionHistory], Iterator[Finding]]
    hold_seconds: Callable[[PolicySettings], float] = lambda _: 0.0
    cooldown_factor: float = 1.0
    needs_master: bool = True
    target_is_down: bool = False
