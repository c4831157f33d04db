"""How many engines a healing or a change of several models takes out at once."""

import pytest

from kvtierd.cluster.peers.facts import Attempt
from kvtierd.rollout.turn import ReplicaCount, Stage, healing_places, may_ask, may_restart_beside, may_take


def waves_of_healing(engines):
    """Returns how many engines restart together, each time that the earlier ones serve again."""
    waves = []
    while sum(waves) < engines:
        holders = []
        suspects = engines - sum(waves)
        while suspects:
            others = ReplicaCount(clean=sum(waves), suspect=suspects - 1)
            if not may_take(holders, healing_places(holders, others)):
                break
            holders.append(Attempt("id", "a", f"engine-{suspects}", Stage.HEALING))
            suspects -= 1
        assert holders
        waves.append(len(holders))
    return waves


@pytest.mark.parametrize(
    ("engines", "waves"), [(1, [1]), (2, [1, 1]), (3, [1, 2]), (4, [2, 2]), (5, [2, 3]), (48, [24, 24])]
)
def test_a_healing_takes_two_starts(engines, waves):
    assert waves_of_healing(engines) == waves


def test_an_engine_that_loads_counts_as_down():
    assert healing_places([], ReplicaCount(suspect=2, loading=1)) == 1
    assert healing_places([], ReplicaCount(loading=1)) == 0


def test_the_first_asker_goes_on_asking_but_takes_the_turn_only_when_the_others_have_given_way():
    later = [Attempt("id", "b", "engine-e", Stage.ASKS)]
    assert (may_ask("a", "engine-e", later, 1), may_ask("c", "engine-e", later, 1)) == (True, False)
    assert (may_take(later, 1), may_take([], 1)) == (False, True)


@pytest.mark.parametrize(
    ("stages", "has_passed", "may_restart"),
    [
        ([Stage.TRYING], False, False),
        ([Stage.TRYING], True, True),
        ([Stage.TRYING, Stage.ASKS], True, False),
        ([Stage.FAILED], True, False),
    ],
)
def test_other_models_need_a_passed_change_room_and_no_failure(stages, has_passed, may_restart):
    attempts = [Attempt("id", "a", f"engine-{stage}", stage) for stage in stages]
    assert may_restart_beside(attempts, 2, has_passed=has_passed) == may_restart
