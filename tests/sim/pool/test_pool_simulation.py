"""The decider in the loop with a modelled pool: it converges, does not flap, and beats doing nothing."""

import pytest

from tests.sim.pool.gains import CLAIMS, measure
from tests.sim.pool.mutants import MUTANTS, run_mutant
from tests.sim.pool.run import play
from tests.sim.pool.scenarios import SCENARIOS
from tests.sim.pool.world import World


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: s.name)
def test_what_is_promised_holds(scenario):
    result = play(scenario, seed=1)
    assert result.problems == [], result.log


@pytest.mark.search
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: s.name)
def test_what_is_promised_holds_on_a_fresh_seed(scenario, fresh_seed):
    result = play(scenario, fresh_seed)
    assert result.problems == [], result.log


@pytest.mark.search
@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulation_catches(name):
    assert run_mutant(name), "nothing was noticed"


@pytest.mark.parametrize("claim", CLAIMS, ids=lambda c: f"{c.rule}, {c.scenario}")
def test_every_rule_gains(claim):
    without, with_ = measure(claim, seeds=[1])
    assert claim.holds(without, with_), (without, with_)


def test_the_same_seed_plays_the_same_run():
    scenario = next(s for s in SCENARIOS if s.name == "memory gets short")
    first, second = (World(scenario, 5).run() for _ in range(2))
    assert first.pool.counts == second.pool.counts
    assert [a.proposal for a in first.acts] == [a.proposal for a in second.acts]


def test_traffic_is_the_same_with_and_without_actions():
    scenario = next(s for s in SCENARIOS if s.name == "too small")
    runs = [World(scenario, 3, decider=d).run() for d in (True, False)]
    assert runs[0].pool.counts["queries"] == runs[1].pool.counts["queries"]
    assert runs[0].rng.random() == runs[1].rng.random()
