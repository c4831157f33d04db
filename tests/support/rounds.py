"""A check tries a fault once, and ``make search`` repeats it."""

import os

import pytest


def once_and_repeated(rounds):
    """Returns the mark that runs a test with ``rounds`` of 1, and as a search with this many, or with ``ROUNDS``."""
    repeated = pytest.param(int(os.environ.get("ROUNDS") or rounds), marks=pytest.mark.search, id="repeated")
    return pytest.mark.parametrize("rounds", [pytest.param(1, id="once"), repeated])
