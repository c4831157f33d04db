"""Replays recorded snapshots to show what a policy would have decided.

The recording does not react to actions. A replay shows when and how often the policy would have acted, not the
effect.
"""

import dataclasses
from collections.abc import Iterable, Iterator
from typing import Any

from kvtierd.observe.snapshot import Snapshot
from kvtierd.policy.decider import Decider
from kvtierd.policy.finding import FindingState
from kvtierd.policy.proposals import Proposal, action_to_json
from kvtierd.policy.recording import parse_snapshot_line
from kvtierd.settings.policy import PolicySettings


@dataclasses.dataclass(frozen=True, slots=True)
class SimulatedDecision:
    """A proposal that would have fired, at a time of the recording's clock."""

    at_seconds: float
    proposal: Proposal

    def as_dict(self) -> dict[str, Any]:
        """Returns the time and the proposal's main fields as JSON values, for a report; they cannot be read back."""
        proposal = self.proposal
        return {
            "at_seconds": self.at_seconds,
            "rule": proposal.rule,
            "target": proposal.target,
            "severity": proposal.severity,
            "disruptive": proposal.disruptive,
            "action": action_to_json(proposal.action),
            "text": proposal.action.text,
            "reason": proposal.reason,
            "numbers": dict(proposal.numbers),
        }


@dataclasses.dataclass(frozen=True, slots=True)
class SimulationResult:
    """The result of replaying a recording.

    Attributes:
        snapshots: How many were read.
        first_seconds: The first one's time; ``None`` without any.
        last_seconds: The last one's.
        decided: The actions and the advice, in order.
        kept_back: Rule -> why it did not act though its condition held, -> in how many snapshots.
    """

    snapshots: int
    first_seconds: float | None
    last_seconds: float | None
    decided: tuple[SimulatedDecision, ...]
    kept_back: dict[str, dict[str, int]]


def simulate_policy(snapshots: Iterable[Snapshot], policy: PolicySettings) -> SimulationResult:
    """Returns what a new decider would decide on the snapshots, assuming that every action succeeds at once."""
    decider = Decider(policy)
    decided: list[SimulatedDecision] = []
    kept_back: dict[str, dict[str, int]] = {}
    count = 0
    first = None
    last = None
    for snapshot in snapshots:
        count += 1
        first = snapshot.now_seconds if first is None else first
        last = snapshot.now_seconds
        for proposal in decider.step(snapshot):
            decided.append(SimulatedDecision(snapshot.now_seconds, proposal))
            decider.record_outcome(
                proposal.id, ok=True, text="taken to succeed", now_seconds=snapshot.now_seconds
            )
        for explanation in decider.explain():
            if explanation.state == FindingState.HOLDS and not explanation.fires:
                why = explanation.category or explanation.verdict
                counts = kept_back.setdefault(explanation.rule, {})
                counts[why] = counts.get(why, 0) + 1
    return SimulationResult(count, first, last, tuple(decided), kept_back)


def parse_recording(lines: Iterable[str]) -> Iterator[Snapshot]:
    """Yields the snapshots of a recording; empty lines are skipped.

    Raises:
        StateError: ``state.picture-unreadable``, with the line's number.
    """
    for number, line in enumerate(lines, 1):
        if line.strip():
            yield parse_snapshot_line(line, number)
