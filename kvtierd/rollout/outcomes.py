"""Ends the restart requests whose unit has come back, failed or gone. Pure."""

from typing import NamedTuple

from kvtierd.base.wording import state_sentence
from kvtierd.node.restart_queue import DISCONNECTED, RESTART_SECONDS, Restart, RestartTarget, WaitReason
from kvtierd.plan.model import PROXY_KINDS
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView


class UnitProgress(NamedTuple):
    """A unit as it is now.

    Attributes:
        is_connected: It is known to be registered with the MetaService.
        is_joining: A gateway is still expected to begin routing to it.
        awaits_clients: Its clients have yet to show whether its change is good.
        runs_old_revision: Its last start has left a change out.
        runs_other_spec: Its process differs from the plan in force.
    """

    view: UnitView
    is_connected: bool = False
    is_joining: bool = False
    runs_old_revision: bool = False
    runs_other_spec: bool = False
    awaits_clients: bool = False


def update_request(restart: Restart, progress: UnitProgress | None, now_seconds: float) -> None:
    """Ends a pending request if it is over, or makes it wait again if the new run lacks its change.

    Without ``progress`` the unit is gone, and the request is dropped.
    """
    before = restart.before
    if progress is None or before is None:
        restart.mark_ended("dropped", "there is no such unit")
        return
    unit = progress.view
    state_changed = unit.since_unix_seconds != before.since_unix_seconds
    has_failed_since = unit.state is UnitState.FAILED and state_changed
    is_new_run = restart.is_fulfilled_by(unit)
    is_overdue = _is_overdue(restart, unit, now_seconds)
    if unit.state is UnitState.STOPPED and (state_changed or restart.requester != "operator"):
        restart.mark_ended("dropped", "it is stopped")
    elif is_new_run and _lacks_change(restart, progress):
        restart.before = unit
        restart.urgent &= restart.ignores_halt  # the unit has been restarted at once; its change must wait
        restart.mark_waiting(WaitReason.TURN, "it was started without its change")
    elif restart.state == "waiting":
        if is_new_run:
            restart.mark_ended("done", "it was restarted meanwhile")
        elif restart.cause == DISCONNECTED and progress.is_connected:
            restart.mark_ended("dropped", "it has reconnected")
        elif has_failed_since and restart.requester == "settings":
            restart.mark_ended("failed", state_sentence("it", unit.state, unit.reason))
    elif is_new_run and unit.kind in PROXY_KINDS and unit.state is UnitState.DEGRADED:
        restart.mark_ended("failed", unit.reason)  # a restart in place: the old server still runs
    elif is_new_run and unit.serving:
        if not progress.is_joining and (is_overdue or not progress.awaits_clients):
            restart.mark_ended("done", f"ready again after {now_seconds - restart.began_seconds:.0f} s")
    elif unit.state is UnitState.STARTING:
        restart.starting_seconds = now_seconds  # the life cycle ends a start that makes no progress
    elif has_failed_since or is_overdue:
        restart.mark_ended("failed", state_sentence("it", unit.state, unit.reason))


def _is_overdue(restart: Restart, unit: UnitView, now_seconds: float) -> bool:
    """Returns whether a restart has used up its time. A long drain does not count, nor a start unless it failed."""
    since_seconds = max(restart.began_seconds, restart.drained_seconds)
    if unit.state is not UnitState.BACKOFF:
        since_seconds = max(since_seconds, restart.starting_seconds)
    return now_seconds - since_seconds >= RESTART_SECONDS


def _lacks_change(restart: Restart, progress: UnitProgress) -> bool:
    """Returns whether the request asked for the planned revision, and the new run started without it."""
    if restart.is_automatic or restart.target is RestartTarget.RUNNING:
        return False
    # A start that was under way at the time of an apply has the settings from before it.
    had_no_process = restart.before is not None and restart.before.pid is None
    started_too_early = restart.requester == "settings" and had_no_process and progress.runs_other_spec
    return progress.runs_old_revision or started_too_early


def is_unproven(restart: Restart, progress: UnitProgress | None) -> bool:
    """Returns whether a restart that has begun has yet to help: no new run serves with the cause gone.

    False if the unit is stopped or gone, or if the request waits again or is ``flushed``.
    """
    if progress is None or progress.view.state is UnitState.STOPPED:
        return False
    if restart.state == "waiting" or restart.flushed:
        return False
    is_mended = restart.cause != DISCONNECTED or progress.is_connected
    return not (is_mended and progress.view.serving and not restart.is_for(progress.view))
