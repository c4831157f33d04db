"""Checks that the settings are valid and can be planned on this host."""

from __future__ import annotations

from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, ok

GROUP = Group("settings")


@GROUP.check(
    "valid",
    title="The settings can be read",
    why="kvtierd does not start with settings it does not understand; a running one keeps the old ones.",
    fix="kvtierctl conf check FILE names each line, key and what would be right",
)
def valid(context: CheckContext) -> Outcome:
    """Problems are those of ``kvtierctl conf check``."""
    if context.settings_file is None:
        return note(
            "there is no settings file: only what needs none was checked",
            "cp /usr/share/doc/kvtierd/examples/single-host-a2.toml /etc/kvtierd/kvtierd.toml, then edit it",
        )
    if context.settings_problems:
        return fail("; ".join(context.settings_problems))
    return ok(str(context.settings_file))


@GROUP.check(
    "plan",
    title="The host can carry what the settings ask for",
    why="A plan that is refused is not applied: nothing starts, or what runs stays as it was.",
    fix="kvtierctl plan shows the whole plan; change the settings as each refusal says",
)
async def plan(context: CheckContext) -> Outcome:
    """What ``kvtierctl plan`` would refuse."""
    made = await context.plan()
    if made is None:
        return absent("no valid settings")
    if made.refusals:
        return fail(
            "; ".join(f"{r.message}" for r in made.refusals),
            "; ".join(dict.fromkeys(r.hint for r in made.refusals if r.hint)),
        )
    if made.notes:
        return note("; ".join(n.message for n in made.notes))
    return ok(f"{len(made.units)} units, {made.hugepages.pages} hugepages")
