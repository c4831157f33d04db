"""Marks the tests that only some processors can run. A check lists them, where any other skip fails it."""

from pathlib import Path

import pytest

from tests.check.outcomes import PROCESSOR_LACKS


def needs_processor_flag(flag: str, why: str) -> pytest.MarkDecorator:
    """Returns the mark for a test that needs this flag of /proc/cpuinfo."""
    has_flag = flag in Path("/proc/cpuinfo").read_text().split()
    return pytest.mark.skipif(not has_flag, reason=f"{PROCESSOR_LACKS} {flag}: {why}")
