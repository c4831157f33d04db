"""Reads the reports of the engines' pool guards, and remembers what was counted. See ``EnginePatch.guards_pool``."""

import contextlib
import os
from pathlib import Path
from typing import Final

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from kvtierd.base.openat import strict_opener
from kvtierd.base.sanitize import sanitize
from kvtierd.base.tasks import suppress_and_log
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.record import Record

MAX_REPORT_BYTES: Final = 64 * 1024
MAX_CAUSE_CHARS: Final = 300
_MAX_COUNT: Final = 2**53
_MAX_BLOCK_TOKENS: Final = 2**24


class GuardReport(BaseModel):
    """What a guard has written. It comes from the engine's user, so its text is untrusted."""

    model_config = ConfigDict(frozen=True, strict=True)

    in_effect: bool = False
    failed_loads: int = Field(default=0, ge=0, le=_MAX_COUNT)
    late_saves: int = Field(default=0, ge=0, le=_MAX_COUNT)
    timed_out_saves: int = Field(default=0, ge=0, le=_MAX_COUNT)
    pool_lost: dict[str, str] = Field(default_factory=dict)
    probe_field: str = Field(default="", pattern=r"^\w{0,64}$")
    block_tokens: int = Field(default=0, ge=0, le=_MAX_BLOCK_TOKENS)

    @property
    def cause(self) -> str:
        """The first cause in ``pool_lost``, as one short line; "" if there is none."""
        first = next(filter(None, self.pool_lost.values()), "")
        return sanitize(first[:MAX_CAUSE_CHARS])


class GuardedRun(Record):
    """What is stored of a unit's last run with a guard.

    Attributes:
        report: The report's path below the directory of the engines' work directories.
        late_saves: The report's count that was judged: an incident was opened, or the saves were harmless.
        is_left_over: The report could not be removed, so it is that of an earlier run.
    """

    report: str
    late_saves: int = 0
    is_left_over: bool = False


class GuardReports:
    """The last good report of each guarded engine. It outlasts the engine's run, and its place in the plan.

    Attributes:
        runs: By unit. The healer stores them in one file with its incidents, so that no late save counts as seen while
            its incident is lost.
        lost: Why an engine serves without the pool, by unit and instance id. ``GuardWatch`` sets it.
    """

    def __init__(self, state_dir: Path) -> None:
        self._directory = state_dir / "engines"
        self._reports: dict[str, GuardReport] = {}
        self.runs: dict[str, GuardedRun] = {}
        self.lost: dict[tuple[str, str | None], str] = {}

    def report_of(self, unit_id: str) -> GuardReport:
        """Returns the last good report of the unit's current or last run; an empty one if there is none."""
        return self._reports.get(unit_id) or GuardReport()

    def why_no_pool(self, unit_id: str, instance: str | None) -> str:
        """Returns why the guard keeps this run from the pool, or is missing in it; else ""."""
        return self.lost.get((unit_id, instance), "")

    def path_of(self, unit_id: str) -> Path:
        """Returns the path of a tracked unit's report."""
        return self._directory / self.runs[unit_id].report

    def is_left_over(self, unit_id: str) -> bool:
        """Returns whether the unit's report could not be removed before its last start."""
        return unit_id in self.runs and self.runs[unit_id].is_left_over

    def track(self, spec: UnitSpec) -> None:
        """Follows the report of a unit that times its copies from now on, unless one of the unit is followed already."""
        if spec.id not in self.runs and spec.copy_timer is not None:
            self.runs[spec.id] = GuardedRun(report=f"{spec.name}/{spec.copy_timer.marker_name}")

    def refresh(self) -> None:
        """Reads the reports. One that is missing, torn or no regular file leaves the last good one in place."""
        for unit_id in self.runs:
            if self.is_left_over(unit_id):
                continue
            # Read each time: the file keeps its size, and two writes can get the same time of change.
            with (
                contextlib.suppress(OSError, ValidationError),
                open(self.path_of(unit_id), "rb", opener=strict_opener) as file,
            ):
                self._reports[unit_id] = GuardReport.model_validate_json(file.read(MAX_REPORT_BYTES))

    def has_new_late_saves(self, unit_id: str) -> bool:
        """Returns whether the report of a tracked unit has late saves that were not taken yet."""
        # A lower count is news too: a guard whose file was deleted counts from zero again.
        return self.report_of(unit_id).late_saves not in {0, self.runs[unit_id].late_saves}

    def have_new_saves_timed_out(self, unit_id: str) -> bool:
        """Returns whether all of a tracked unit's new late saves have failed, as after the loss of a provider."""
        report = self.report_of(unit_id)
        return 0 < report.late_saves - self.runs[unit_id].late_saves <= report.timed_out_saves

    def take_late_saves(self, unit_id: str) -> None:
        """Marks a tracked unit's late saves as judged."""
        counted = {"late_saves": self.report_of(unit_id).late_saves}
        self.runs[unit_id] = self.runs[unit_id].model_copy(update=counted)

    def remove(self, unit_id: str) -> None:
        """Removes the report of an ended run and forgets the run, or else marks the report as left over."""
        if unit_id not in self.runs:
            return
        self._reports.pop(unit_id, None)
        path = self.path_of(unit_id)
        with suppress_and_log(f"remove the report of the guard of {unit_id}", OSError):
            path.unlink(missing_ok=True)
        if os.path.lexists(path):
            self.runs[unit_id] = self.runs[unit_id].model_copy(update={"is_left_over": True})
        else:
            del self.runs[unit_id]
