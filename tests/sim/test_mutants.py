"""A rule that can be taken out without the simulation noticing is a rule that nothing tests."""

from __future__ import annotations

import pytest

from tests.sim.mutants import MUTANTS, hunt

# Where to begin, to save time: earlier runs do not catch these. ``python -m tests.sim.mutants --how`` counts them.
FIRST_RUN = {
    "a-release-clears-the-record": 106,
    "the-length-of-lost-promises-is-not-asked": 60,
    "a-renewal-shortens-the-saved-promise": 35,
    "releases-of-any-epoch-count": 14,
    "answers-of-any-request-count": 13,
    "epochs-not-compared": 13,
}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulation_catches(name):
    elections, how = hunt(name, seed=1, first_run=FIRST_RUN.get(name, 0))
    assert how, f"{elections} elections and nothing was noticed"
    assert "stuck" not in how
