"""Collects the steps of a trial with their results."""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator
from typing import Any

from kvtierd.errors import KvtierError
from kvtierd.trial.starting import TrialUnitError


@dataclasses.dataclass(slots=True)
class TrialStep:
    """One step. ``detail`` says what a successful one has found or done."""

    name: str
    detail: str = ""
    seconds: float = 0.0
    error: KvtierError | None = None

    def as_dict(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "ok": self.error is None,
            "seconds": round(self.seconds, 2),
            "detail": self.detail,
            "error": None if self.error is None else self.error.as_dict(),
            "output": list(self.error.output) if isinstance(self.error, TrialUnitError) else [],
        }


@dataclasses.dataclass(slots=True)
class TrialReport:
    """The steps so far. The two functions are called when a step begins, and when it has a result."""

    on_begin: Callable[[TrialStep], None]
    on_result: Callable[[TrialStep], None]
    steps: list[TrialStep] = dataclasses.field(default_factory=list)
    untried: list[str] = dataclasses.field(default_factory=list)
    interrupted: bool = False

    @property
    def first_error(self) -> KvtierError | None:
        return next((step.error for step in self.steps if step.error is not None), None)

    @property
    def passed(self) -> bool:
        """Whether no step has failed so far, and no stop signal has come."""
        return self.first_error is None and not self.interrupted

    def add(self, step: TrialStep) -> None:
        """Appends a finished step and calls ``on_result``."""
        self.steps.append(step)
        self.on_result(step)

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[TrialStep]:
        """Records the block as a step. A ``KvtierError`` fails the step and is passed on; a cancelled step has no result."""
        step = TrialStep(name)
        self.on_begin(step)
        started = time.monotonic()
        try:
            yield step
        except KvtierError as error:
            step.error = error
        step.seconds = time.monotonic() - started
        self.add(step)
        if step.error is not None:
            raise step.error
