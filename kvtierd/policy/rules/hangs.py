"""The rule that restarts hung engines. ``engines.hangs.detector`` detects them."""

from __future__ import annotations

from collections.abc import Iterator

from kvtierd.observe.snapshot import Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.proposals import Proposal, RestartUnit
from kvtierd.policy.rules.readings import unit_group
from kvtierd.settings.policy import PolicySettings


def evaluate_engine_hung(
    snapshot: Snapshot, _policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each engine, proposing a restart if the engine is hung.

    The restart is not drained, since the engine's requests would never finish.
    """
    rule = "engine-hung"
    for engine in snapshot.engines:
        if engine.instance is None:
            yield Finding(rule, engine.unit, FindingState.UNKNOWN, "it does not run")
        elif not engine.hung:
            yield Finding(rule, engine.unit, FindingState.CLEAR, "it shows no sign of a hang")
        else:
            text = f"{engine.unit} is hung: {engine.hung}"
            proposal = Proposal(
                rule,
                engine.unit,
                RestartUnit(engine.unit, drained=False, rolling=True),
                f"{engine.unit} is hung",
                severity="error",
                group=unit_group(engine),
                urgent=True,
                expected="it serves requests again",
                verified_by="its new run generates a token",
            )
            yield Finding.proposing(proposal, text=text)
