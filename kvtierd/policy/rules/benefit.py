"""Warns of a pool that makes an engine slower. It only advises: TTFT is not all that an operator may care for."""

from __future__ import annotations

from collections.abc import Iterator

from kvtierd.engines.benefit.report import advise, summarize
from kvtierd.observe.snapshot import Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.proposals import Advise, Proposal
from kvtierd.policy.rules.readings import unit_group
from kvtierd.settings.policy import PolicySettings


def evaluate_pool_harms(
    snapshot: Snapshot, _policy: PolicySettings, _history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each engine, with advice if its first token comes later with the pool than without."""
    rule = "pool-harms"
    for engine in snapshot.engines:
        benefit = engine.benefit
        if benefit is None or not engine.has_l3:
            yield Finding(rule, engine.unit, FindingState.CLEAR, "no requests use L3 now")
            continue
        text = summarize(benefit)
        if benefit.verdict != "harms":
            state = FindingState.UNKNOWN if benefit.verdict == "unknown" else FindingState.CLEAR
            yield Finding(rule, engine.unit, state, text)
            continue
        advice = Advise(f"the pool slows {engine.unit} down; {advise(engine, benefit, {})}")
        proposal = Proposal(rule, engine.unit, advice, text, group=unit_group(engine))
        yield Finding.proposing(proposal)
