import dataclasses

from kvtierd.policy.decider import Decider
from kvtierd.policy.proposals import RestartUnit
from tests.support.scenes import engine, policy, snapshot


def test_a_second_restart_needs_a_success_in_between_also_under_a_new_daemon():
    saved = None
    actions = []
    for day, state in enumerate(["unknown", "failing", "unknown", "failing", "working", "failing"], start=1):
        now = day * 86400.0  # beyond every budget and cool-down
        decider = Decider(policy())
        if saved:
            assert not decider.restore(saved, "boot", now)
        scene = snapshot(engines=(engine("decode", ready=False, handovers=state),))
        for proposal in decider.step(dataclasses.replace(scene, now_seconds=now)):
            decider.record_outcome(proposal.id, ok=True, text="", now_seconds=now)
            actions.append((day, proposal.action))
        saved = decider.dump_state("boot")

    restart = RestartUnit("kvtier-engine-decode", drained=False, rolling=True)
    assert actions == [(2, restart), (6, restart)]
