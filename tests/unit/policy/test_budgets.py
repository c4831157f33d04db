"""How healings and repairs are charged."""

import pytest

from kvtierd.policy.limits import ActionLimits
from kvtierd.policy.proposals import POOL, WRONG_BLOCKS, Proposal, Purge, RestartUnit
from kvtierd.settings.policy import PolicySettings


def restart(rule, number, incident=""):
    unit = f"engine-{number}"
    return Proposal(rule, unit, RestartUnit(unit), "", incident=incident)


def healing(incident):
    engines = [restart(WRONG_BLOCKS, f"{incident}-{number}", incident) for number in range(16)]
    return [*engines, Proposal(WRONG_BLOCKS, POOL, Purge(), "", incident=incident)]


def count_allowed(limits, proposals):
    allowed = 0
    for proposal in proposals:
        if limits.why_over_budget(proposal, 0.0) is None:
            limits.charge(proposal, 0.0)
            allowed += 1
    return allowed


@pytest.mark.parametrize(
    ("written", "healings"), [({}, 4), ({"disruptive_per_hour": 1}, 1), ({"actions_per_hour": 0}, 0)]
)
def test_a_healing_is_one_action(written, healings):
    limits = ActionLimits(PolicySettings(**written))
    steps = [count_allowed(limits, healing(str(number))) for number in range(5)]
    assert steps == [17] * healings + [0] * (5 - healings)


def test_repairs_have_a_bounded_budget_of_their_own():
    limits = ActionLimits(PolicySettings())
    assert count_allowed(limits, [restart("engine-hung", number) for number in range(40)]) == 32
    assert count_allowed(limits, [restart("failed-loads", number) for number in range(40)]) == 4


def test_one_engine_is_not_repaired_for_ever():
    assert count_allowed(ActionLimits(PolicySettings()), [restart("engine-hung", 0)] * 9) == 3


@pytest.mark.parametrize("setting", ["actions_per_hour", "disruptive_per_hour"])
def test_a_budget_that_the_operator_wrote_also_limits_repairs(setting):
    limits = ActionLimits(PolicySettings(**{setting: 4}))
    assert count_allowed(limits, [restart("failed-loads", 0)]) == 1
    assert count_allowed(limits, [restart("engine-hung", number) for number in range(1, 9)]) == 3
