"""The rule that removes wrong blocks. ``policy.healing.incidents`` explains its order."""

from collections.abc import Iterator

from kvtierd.observe.snapshot import Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.proposals import POOL, WRONG_BLOCKS, Proposal, Purge, RestartUnit
from kvtierd.policy.rules.readings import unit_group
from kvtierd.settings.policy import PolicySettings


def why_not_heal(policy: PolicySettings) -> str | None:
    """Returns which setting leaves the healing to an operator; ``None`` if the policy may heal."""
    if WRONG_BLOCKS in policy.off:
        return f"[policy] off has {WRONG_BLOCKS}"
    if policy.failed_loads == "advise":
        return '[policy] failed_loads is "advise"'
    if policy.dry_run:
        return "[policy] dry_run is on"
    return None


def evaluate_wrong_blocks(
    snapshot: Snapshot, policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields findings that propose to empty each suspect engine and then to purge the pool.

    A finding has no proposal while its step must wait or the settings leave the healing to an operator. Yields one
    clear finding if no incident is open.
    """
    healing = snapshot.healing
    if healing is None:
        yield Finding(WRONG_BLOCKS, POOL, FindingState.CLEAR, "no ignored failed load has left wrong blocks")
        return
    text = healing.cause
    forbidden = why_not_heal(policy)
    for engine in snapshot.engines:
        if engine.unit in healing.suspects:
            emptying = Proposal(
                WRONG_BLOCKS,
                engine.unit,
                RestartUnit(engine.unit, drained=True, rolling=True, flush_first=True),
                text,
                severity="error",
                group=unit_group(engine),
                urgent=True,
                incident=healing.incident,
                expected="it holds no wrong blocks",
                verified_by="a flush while it is idle, or its new run",
            )
            yield _propose_unless_waiting(emptying, forbidden or healing.suspects[engine.unit])
    purge = Proposal(
        WRONG_BLOCKS,
        POOL,
        Purge(),
        text,
        severity="error",
        urgent=True,
        incident=healing.incident,
        expected="no wrong block is left, and the pool gives hits again",
        verified_by="the event tier.healed",
    )
    yield _propose_unless_waiting(purge, forbidden or healing.purge_waits)


def _propose_unless_waiting(proposal: Proposal, waiting: str) -> Finding:
    """Returns a finding in the state ``HOLDS``, without the proposal if there is a reason to wait."""
    due = None if waiting else proposal
    return Finding(
        WRONG_BLOCKS,
        proposal.target,
        FindingState.HOLDS,
        proposal.reason,
        due,
        waiting=waiting,
    )
