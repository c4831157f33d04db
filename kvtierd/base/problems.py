"""The record in which every component reports what is wrong. Pure.

A component declares its kinds at the top of its module. ``docs/problems.md`` is generated from them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable


@dataclasses.dataclass(frozen=True, slots=True)
class Problem:
    """One thing that is wrong now. Programs go by ``code``, ``unit`` and ``subject``; the rest is for people.

    Attributes:
        code: That of its kind.
        message: What is wrong.
        cause: Why, if that is known.
        hint: What to do.
        unit: The id of the unit that it concerns, if any.
        subject: What else it concerns, such as a model, a peer, a disk or a file.
        is_cluster_wide: That of its kind.
    """

    code: str
    message: str
    cause: str = ""
    hint: str = ""
    unit: str = ""
    subject: str = ""
    is_cluster_wide: bool = False

    @property
    def text(self) -> str:
        """The line of ``kvtierctl status``: "message: cause; hint"."""
        finding = ": ".join(filter(None, (self.message, self.cause)))
        return "; ".join(filter(None, (finding, self.hint)))


@dataclasses.dataclass(frozen=True, slots=True)
class ProblemKind:
    """A kind of problem. Calling it makes a record.

    Attributes:
        code: Stable, since scripts and alerts use it: "area.what-is-wrong".
        meaning: One short sentence for the manual.
        is_cluster_wide: Several nodes see the same fault, so the cluster's status shows it once for each subject.
    """

    code: str
    meaning: str
    is_cluster_wide: bool = False

    def __call__(
        self, message: str, *, cause: str = "", hint: str = "", unit: str = "", subject: str = ""
    ) -> Problem:
        return Problem(self.code, message, cause, hint, unit, subject, self.is_cluster_wide)


def distinct_lines(problems: Iterable[Problem]) -> list[str]:
    """Returns the lines of ``kvtierctl status``. Units that fail alike have a record each, but share their line."""
    return list(dict.fromkeys(problem.text for problem in problems))
