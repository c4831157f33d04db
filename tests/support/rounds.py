"""A check tries a fault once, and ``make search`` repeats it."""

import os

import pytest


def read_rounds(default):
    """Returns how often a search repeats a fault: ``ROUNDS`` of the environment, or the default."""
    return int(os.environ.get("ROUNDS") or default)


def once_and_repeated(default_rounds):
    """Returns the mark that runs a test with ``rounds`` of 1, and as a search with more."""
    repeated = pytest.param(read_rounds(default_rounds), marks=pytest.mark.search, id="repeated")
    return pytest.mark.parametrize("rounds", [pytest.param(1, id="once"), repeated])
