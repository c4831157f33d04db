"""Checks that kvtierd and its units run."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvtierd.base.wording import join_names, pluralize
from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, ok, unknown, warn, worst
from kvtierd.doctor.own_use import OwnUseUnknownError
from kvtierd.doctor.stored_node import StoredNode
from kvtierd.errors import StateError
from kvtierd.plan.units import META_ID
from kvtierd.rollout.boot_record import BootRecord

GROUP = Group("daemon")


@GROUP.check(
    "units",
    title="Daemon and units",
    why="A unit that does not start serves nothing. Units outlive kvtierd, but only kvtierd starts one that has ended.",
    fix="systemctl status kvtierd says why it has ended; systemctl start kvtierd",
)
def check_units_run(context: CheckContext) -> Outcome:
    """kvtierd answers, and no unit fails to start.

    Without the daemon, fails if a planned unit has no process and no operator has stopped it, and else warns. Does not
    apply before kvtierd's first start since the boot.
    """
    if context.daemon is not None:
        units = context.daemon.status.get("units") or ()
        return worst(
            map(_judge_reported_unit, units), f"kvtierd answers, with {pluralize(len(units), 'unit')}"
        )
    if context.view.root != Path("/") or context.settings_file is None:
        return absent("no kvtierd is set up here")
    node = StoredNode.find(context.settings_file, context.settings)
    try:
        states = node.unit_states()
        has_started = BootRecord(node.directory("runtime")).has_started_since_boot()
    except StateError as error:
        return unknown(error.message_with_reason(), OwnUseUnknownError.FIX)
    if not has_started:
        return absent("kvtierd has not started since the boot")
    is_standalone = context.settings is not None and context.settings.cluster.mode == "standalone"
    if not is_standalone:
        states.pop(META_ID, None)  # it runs only on the master
    if ended := [unit_id for unit_id, state in states.items() if state == "not running"]:
        return fail(f"kvtierd does not answer, so nothing starts what does not run: {join_names(ended)}")
    return warn("kvtierd does not answer; whether its units work is unknown")


def _judge_reported_unit(unit: Mapping[str, Any]) -> Outcome:
    """Fails for a unit of the status that has given up, or whose last start has failed."""
    error = (unit.get("failed_starts") or {}).get("error")
    if unit.get("state") == "failed" or error:
        return fail(f"{unit['id']}: {error or unit.get('reason')}", f"kvtierctl why {unit['id']}")
    return ok("")
