"""Checks that the settings are valid and can be planned on this host."""

import os
from pathlib import Path

from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, ok, unknown, warn
from kvtierd.plan.validation import known_failures
from kvtierd.settings import check_settings
from kvtierd.settings.load import summarize_problems
from kvtierd.settings.sources import unreadable_drop_ins

GROUP = Group("settings")


@GROUP.check(
    "valid",
    title="Settings file",
    why="kvtierd does not start with invalid settings, and a running daemon keeps its previous ones.",
    fix="kvtierctl conf check FILE lists each problem with its line and a correction",
)
def check_settings_valid(context: CheckContext) -> Outcome:
    """The settings pass ``kvtierctl conf check``.

    Fails otherwise. Gives a note if there is no settings file. Unknown if this user may not read one of them.
    """
    if context.settings_file is None:
        return note(
            "there is no settings file: checks that need one were skipped",
            "install -m 0640 -g kvtierd /usr/share/doc/kvtierd/examples/single-host-a2.toml /etc/kvtierd/kvtierd.toml,"
            " then edit it",
        )
    main_file = context.settings_file.absolute()
    is_main_private = os.access(main_file, os.F_OK) and not os.access(main_file, os.R_OK, effective_ids=True)
    private = [main_file] if is_main_private else unreadable_drop_ins(main_file)
    problems = check_settings(main_file)[1] if context.settings_problems else ()
    if mistakes := [
        summarize_problems([problem]) for problem in problems if Path(problem.file) not in private
    ]:
        return fail("\n".join(mistakes))
    if context.settings_problems:
        return unknown(
            f"this user may not read {', '.join(map(str, private))}", "run kvtierctl doctor as root"
        )
    return ok(str(context.settings_file))


@GROUP.check(
    "plan",
    title="Plan for this host",
    why="A refused plan is not applied: nothing new starts, and running units stay unchanged.",
    fix="kvtierctl plan shows the whole plan; change the settings as each refusal says",
)
async def check_plan(context: CheckContext) -> Outcome:
    """``kvtierctl plan`` refuses nothing.

    Fails otherwise. A known failure among the plan's notes gives a warning, and any other note a note. Does not apply
    without valid settings.
    """
    node_plan = await context.plan()
    if node_plan is None:
        return absent("no valid settings")
    if node_plan.refusals:
        return fail(
            "; ".join(f"{r.message}" for r in node_plan.refusals),
            "; ".join(dict.fromkeys(r.hint for r in node_plan.refusals if r.hint)),
        )
    if failures := [n.message for n in node_plan.notes if n.code in known_failures.CODES]:
        return warn("; ".join(failures), "kvtierctl trial shows whether the pool works here")
    if node_plan.notes:
        return note("; ".join(n.message for n in node_plan.notes))
    return ok(f"{len(node_plan.units)} units, {node_plan.hugepages.pages} hugepages")
