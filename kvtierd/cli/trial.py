"""kvtierctl trial: try the planned pool without a model, and print each step's result."""

import contextlib
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.cli import INTERRUPTED
from kvtierd.cli.common import JsonOption, SettingsOption, load_selected_settings, print_json, print_text
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.cli.progress import ProgressLine

if TYPE_CHECKING:
    from kvtierd.trial.report import TrialStep


def trial(
    settings: SettingsOption = None,
    full: Annotated[
        bool, typer.Option("--full", help="Try the pool's planned size, not a small one.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Try the planned pool without a model and without the daemon. Needs root, except in emulation.

    It starts a private MetaService and small providers with the planned images, users, cards and protocol. A rank on each
    engine's cards writes a block and reads it back, directly and through the endpoint. It then removes all that it made,
    also after Ctrl-C.

    It refuses while a MetaService or provider runs or is due on this host, or a planned card is in use. Its result blocks
    no start. Exit 1 when it refuses or fails.

    JSON: passed, interrupted, full, emulated; error {code, message, why, hint} of the first failed step, or null;
    steps [{name, ok, seconds, detail, error, output (the last lines of a failed unit)}]; untried [text].
    """
    import structlog

    from kvtierd.plugins import load_plugins
    from kvtierd.trial.report import TrialReport
    from kvtierd.trial.run import run_trial

    loaded = load_selected_settings(settings)
    emulated = loaded.node.series == "emulated"
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())  # the backends log for the daemon
    with ProgressLine(quiet=as_json or not sys.stderr.isatty()) as show_progress:
        # A closed pipe or a lost terminal must not keep the trial from its clean-up.
        def show_step_start(step: TrialStep) -> None:
            with contextlib.suppress(OSError):
                show_progress(step.name)

        def show_result(step: TrialStep) -> None:
            with contextlib.suppress(OSError):
                show_progress("")
                if not as_json:
                    print_text(*_format_step(step))

        report = TrialReport(show_step_start, show_result)
        run_trial(loaded, load_plugins(), report, full=full)
    if as_json:
        print_json(
            {
                "passed": report.passed,
                "interrupted": report.interrupted,
                "full": full,
                "emulated": emulated,
                "error": None if report.first_error is None else report.first_error.as_dict(),
                "steps": [step.as_dict() for step in report.steps],
                "untried": report.untried,
            }
        )
    elif report.passed:
        where = " on the EMULATED driver" if emulated else ""
        print_text("", f"The trial passed{where}. Not tried: {'; '.join(report.untried)}.")
    if report.interrupted:
        set_interrupt_notice("the trial has no result")
        raise typer.Exit(INTERRUPTED)
    if not report.passed:
        raise typer.Exit(1)


def _format_step(step: TrialStep) -> list[str]:
    heading = f"{step.name:<24} {step.seconds:5.1f} s"
    if step.error is None:
        return [f"ok    {heading}  {step.detail}"]
    lines = [f"FAIL  {heading}  {step.error.message}"]
    if step.error.why:
        lines.append(f"      why: {step.error.why}")
    if step.error.hint:
        lines.append(f"      do:  {step.error.hint}")
    return lines
