"""A test of CI fails without each step of the daemon's round."""

import functools

import pytest

from tests.round_steps.runs import run_test, verdict
from tests.round_steps.steps import TEST_OF_STEP

pytestmark = [pytest.mark.search, pytest.mark.timeout(900)]

# A failure proves nothing unless the test passes on an unchanged copy.
run_control = functools.cache(run_test)


@pytest.mark.parametrize("step", TEST_OF_STEP)
def test_its_test_notices_a_missing_step(step):
    control = run_control(TEST_OF_STEP[step])
    mutated = run_test(TEST_OF_STEP[step], step)
    unexpected = mutated if control.outcome == "passed" else control
    assert verdict(control, mutated) == "noticed", unexpected.output
