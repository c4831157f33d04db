"""Judges a stage's run, and renders the table that ends a check."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.check.outcomes import Outcome
from tests.check.stages import Stage

MAX_LISTED = 15  # reasons for one stage


@dataclass(frozen=True)
class StageResult:
    """``errors`` are what went wrong apart from single tests: a missing tool, an exit code, the deadline."""

    stage: Stage
    started_at: float = 0.0
    ended_at: float = 0.0
    outcomes: Sequence[Outcome] = ()
    errors: Sequence[str] = ()
    log: Path | None = None

    def count(self, result: str) -> int:
        return sum(outcome.result == result for outcome in self.outcomes)

    def list_failures(self) -> list[str]:
        """Returns why the stage has failed; nothing if it has passed."""
        failures = [*self.errors]
        failures += [f"failed: {each.test}" for each in self.outcomes if each.result == "failed"]
        if not self.stage.allows_skips:
            skipped = [each for each in self.outcomes if each.result == "skipped"]
            reasons = {each.skip_reason for each in skipped if not each.needs_other_processor}
            failures += [f"skipped: {reason}" for reason in sorted(reasons)]
        if self.stage.suites and not self.count("passed") and not failures:
            failures.append("no test passed")
        return failures


def render_report(results: Sequence[StageResult], again: str | None = "make check STAGES=") -> str:
    """Returns the reasons of the failed stages, the table, and the tests that need another processor.

    ``again`` is the command that runs stages again, up to their names; ``None`` if there is none.
    """
    failed = [result for result in results if result.list_failures()]
    lines = [line for result in failed for line in _explain_failure(result)]
    lines.append(_render_row("STAGE", "RESULT", "PASSED", "FAILED", "SKIPPED", "TIME"))
    lines += [_render_results(result.stage.name, [result]) for result in results]
    lines.append(_render_results("all", results))
    left_out = [each for result in results for each in result.outcomes if each.needs_other_processor]
    if left_out:
        lines += ["", "Not run:", *(f"  {each.test}: {each.skip_reason}" for each in left_out)]
    if failed and again:
        names = " ".join(result.stage.name for result in failed)
        lines += ["", f'To run these stages again: {again}"{names}"']
    return "\n".join(lines)


def _explain_failure(result: StageResult) -> list[str]:
    failures = result.list_failures()
    lines = [f"{result.stage.name}:", *(f"  {failure}" for failure in failures[:MAX_LISTED])]
    if len(failures) > MAX_LISTED:
        lines.append(f"  and {len(failures) - MAX_LISTED} more")
    if result.log is not None:
        lines.append(f"  its output is in {result.log}")
    return [*lines, ""]


def _render_results(name: str, results: Sequence[StageResult]) -> str:
    verdict = "FAILED" if any(result.list_failures() for result in results) else "ok"
    counts = [sum(result.count(kind) for result in results) for kind in ("passed", "failed", "skipped")]
    cells = [str(count) if any(counts) else "-" for count in counts]
    minutes, seconds = divmod(round(_measure_seconds(results)), 60)
    return _render_row(name, verdict, *cells, f"{minutes}:{seconds:02}")


def _measure_seconds(results: Sequence[StageResult]) -> float:
    """Returns the time from the first start to the last end, since stages run side by side."""
    started = [result for result in results if result.log is not None]
    if not started:
        return 0.0
    return max(result.ended_at for result in started) - min(result.started_at for result in started)


def _render_row(name: str, verdict: str, *figures: str) -> str:
    return f"{name:<19}{verdict:<6}" + "".join(f"{figure:>9}" for figure in figures)
