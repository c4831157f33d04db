"""A rule that can be taken out without the simulation noticing is a rule that nothing tests."""

import pytest

from tests.sim.mutants import MUTANTS, hunt

# Where to begin, to save time: earlier runs do not catch these. ``python -m tests.sim.mutants --how`` counts them.
FIRST_RUN = {
    "a-release-clears-the-record": 73,
    "a-new-voter-waits-from-its-own-start": 19,
    "releases-of-any-epoch-count": 14,
    "answers-of-any-request-count": 14,
    "epochs-not-compared": 14,
    "a-former-voter-keeps-its-votes": 14,
    "accepting-forgets-the-long-promise": 11,
    "five-voters-become-three": 8,
    "a-file-of-other-voters-is-used": 8,
    "digest-not-checked": 8,
    "the-operator-brings-back-an-old-file": 2,
    "the-operator-adds-nothing-to-the-epoch": 1,
    "recovering-waits-for-one-usual-promise": 1,
}


@pytest.mark.search
@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulation_catches(name):
    elections, how = hunt(name, seed=1, first_run=FIRST_RUN.get(name, 0))
    assert how, f"{elections} elections and nothing was noticed"
    assert "no master after" not in how
