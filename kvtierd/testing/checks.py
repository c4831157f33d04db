"""Runs the conformance suite on a driver without pytest."""

from typing import NamedTuple

from kvtierd.testing import launch_checks, reading_checks
from kvtierd.testing.subject import ConformanceRule, NonconformityError, Subject

__all__ = [
    "CHECKS",
    "ConformanceRule",
    "NonconformityError",
    "Problem",
    "Subject",
    "conformance_problems",
    "shape_problems",
]

CHECKS: tuple[ConformanceRule, ...] = (*launch_checks.CHECKS, *reading_checks.CHECKS)
_SHAPE_CHECK_NAMES = ("members", "api-version", "name", "default-port", "versions")


class Problem(NamedTuple):
    """A check that failed, and what it says."""

    check: str
    message: str


def conformance_problems(subject: Subject) -> list[Problem]:
    """Runs every check, which takes some seconds, and returns the failures; empty if the driver conforms."""
    return _run_checks(subject, CHECKS)


def shape_problems(subject: Subject) -> list[Problem]:
    """Runs only the checks that call no method of the driver, and returns the failures."""
    return _run_checks(subject, tuple(check for check in CHECKS if check.name in _SHAPE_CHECK_NAMES))


def _run_checks(subject: Subject, checks: tuple[ConformanceRule, ...]) -> list[Problem]:
    """Runs the checks, and returns a problem for each that raises any exception."""
    problems = []
    for check in checks:
        try:
            check.run(subject)
        except NonconformityError as error:
            problems.append(Problem(check.name, str(error)))
        except Exception as error:  # noqa: BLE001 - a driver without its members can break any check
            problems.append(Problem(check.name, f"{type(error).__name__}: {error}"))
    return problems
