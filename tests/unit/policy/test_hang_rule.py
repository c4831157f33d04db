from kvtierd.policy.decider import Decider
from kvtierd.policy.proposals import RestartUnit
from tests.support.scenes import engine, policy, snapshot

HUNG = snapshot(engines=(engine("one", ready=False, hung="nothing moves"), engine("two", ready=False)))


def test_a_hung_engine_is_restarted_at_once_even_when_no_other_is_ready():
    (proposal,) = Decider(policy()).step(HUNG)
    assert proposal.action == RestartUnit("kvtier-engine-one", drained=False, rolling=True)
    assert (proposal.rule, proposal.group, proposal.urgent) == ("engine-hung", "chat", True)


def test_within_the_budget():
    assert Decider(policy(engine_actions_per_hour=0)).step(HUNG) == ()
