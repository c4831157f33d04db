"""Rules that restart an engine which serves nobody: a hung one, or a decode engine to which no handover succeeds.

``engines.hangs.detector`` and ``engines.handovers`` detect them.
"""

from collections.abc import Iterator

from kvtierd.base.wording import unit_name
from kvtierd.observe.snapshot import EngineSnapshot, Snapshot
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.finding import Finding, FindingState
from kvtierd.policy.proposals import HANDOVER_FAILING, Proposal, RestartUnit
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


def evaluate_handover_failing(
    snapshot: Snapshot, _policy: PolicySettings, history: ActionHistory
) -> Iterator[Finding]:
    """Yields a finding for each engine, proposing one restart if all handovers to the engine fail.

    A further restart needs a handover that has succeeded since.
    """
    for engine in snapshot.engines:
        if engine.handovers != "failing":
            yield Finding(
                HANDOVER_FAILING, engine.unit, FindingState.CLEAR, "no handovers to it keep failing"
            )
        else:
            yield _judge_failing_engine(engine, was_restarted=engine.unit in history.restarted_for_handovers)


def _judge_failing_engine(engine: EngineSnapshot, *, was_restarted: bool) -> Finding:
    """Returns a finding that proposes an undrained restart, or that only waits if a restart has not helped."""
    text = f"every handover to {engine.unit} fails"
    if was_restarted:
        waiting = (
            "a restart has not helped, so there is no second one. Mend the prefill engines or the network, then:"
            f" kvtierctl restart {unit_name(engine.unit)}"
        )
        return Finding(HANDOVER_FAILING, engine.unit, FindingState.HOLDS, text, waiting=waiting)
    proposal = Proposal(
        HANDOVER_FAILING,
        engine.unit,
        RestartUnit(engine.unit, drained=False, rolling=True),
        text,
        severity="error",
        group=unit_group(engine),
        urgent=True,
        expected="it registers anew with the prefill engines",
        verified_by="its new run generates a token",
    )
    return Finding.proposing(proposal)
