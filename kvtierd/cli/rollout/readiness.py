"""PURE: decides from a node's status whether a change has taken effect. "unknown" means: not yet."""

from __future__ import annotations

import shlex
from collections.abc import Collection

from kvtierd.base.wording import join_names, state_sentence
from kvtierd.cli.rollout.verdict import CLIENTS_CHECK, RolloutCheck, RolloutResult
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.settings.difference import could_restore_api_key


def changed_units(change: pb.ReloadReply) -> set[str]:
    """Returns the ids of the units that the change adds or alters; not of the units that the change removes."""
    return {*change.new_units, *change.stale_units, *change.changed_down_units}


def watched_units(before: pb.StatusReply, change: pb.ReloadReply, now: pb.StatusReply) -> list[pb.Unit]:
    """Returns the units that must become ready.

    Leaves out stopped units, and units that were already unhealthy before a change of other units.
    """
    changed = changed_units(change)
    is_about_others = bool(changed or change.removed_units)
    unhealthy = {u.id for u in before.units if u.state != "ready"} - changed if is_about_others else set()
    return [u for u in now.units if u.state != "stopped" and u.id not in unhealthy]


def check_units(
    before: pb.StatusReply, change: pb.ReloadReply, now: pb.StatusReply, planned: Collection[str] = ()
) -> RolloutCheck:
    """Returns a check that passes once the watched units are ready with the new settings.

    The check fails at a unit's first failed start, if a unit keeps the old settings, or if its hits are wrong. Until
    then it is unknown.

    ``now`` may still show the old plan, or none. ``planned`` are the new plan's unit ids: ``change`` does not name units
    that the daemon's own first plan, or another reload, added just before.
    """
    changed = changed_units(change)
    earlier = {u.id: u for u in before.units}
    waiting = [f"{name} has not started" for name in sorted({*changed, *planned} - {u.id for u in now.units})]
    units = watched_units(before, change, now)
    for unit in units:
        old = earlier.get(unit.id, pb.Unit())
        gets_new_try = unit.id in changed or unit.id in now.pending_restarts
        has_given_up = unit.state == "failed" and (not gets_new_try or unit.since != old.since)
        if has_given_up or _has_new_failed_start(old, unit):
            error = unit.reason if has_given_up else unit.failed_starts.error or unit.reason
            return RolloutCheck("units", RolloutResult.FAIL, f"{unit.id} does not start: {error}")
        if _has_failed_in_place(unit, now):
            return RolloutCheck(
                "units", RolloutResult.FAIL, f"{unit.id} keeps its old settings: {unit.reason}"
            )
        is_restart_pending = unit.id in now.pending_restarts
        if unit.hit_proof.verdict == "wrong" and unit.hit_proof.at != old.hit_proof.at:
            return RolloutCheck("hits", RolloutResult.FAIL, f"{unit.id}: {unit.hit_proof.detail}")
        if unit.state == "ready" and unit.id in change.removed_units and not is_restart_pending:
            waiting.append(f"{unit.id} has not stopped")
        elif unit.state != "ready" or is_restart_pending or _needs_restart(unit, old, change):
            waiting.append(describe_wait(now, unit))
        elif unit.hit_proof.verdict == "running":
            waiting.append(f"the hits of {unit.id} are being proved")
    if waiting:
        return RolloutCheck("units", RolloutResult.UNKNOWN, "; ".join(waiting))
    return RolloutCheck("units", RolloutResult.PASS, f"{len(units)} ready")


def describe_wait(status: pb.StatusReply, unit: pb.Unit) -> str:
    """Returns what the unit's restart waits for at this moment."""
    reasons = {restart.unit: restart.why for restart in status.waiting_restarts}
    # A unit without a process says itself what its start waits for.
    if unit.id in reasons and unit.pid:
        return f"the restart of {unit.id} waits: {reasons[unit.id]}"
    if unit.state == "ready":
        return f"{unit.id} has a restart pending"
    return state_sentence(unit.id, unit.state, unit.reason)


def _has_new_failed_start(old: pb.Unit, unit: pb.Unit) -> bool:
    """Returns whether a start with the planned settings has failed since ``old``, even if the next one is under way."""
    return bool(unit.failed_starts.error) and unit.failed_starts.count != old.failed_starts.count


def is_change_untried(before: pb.StatusReply, change: pb.ReloadReply, now: pb.StatusReply) -> bool:
    """Returns whether each unit that is still awaited is as it was before, so that nothing speaks against the change.

    Such a unit runs its old process or settings, or was down before and has not been started.
    """
    earlier = {u.id: u for u in before.units}
    for unit in watched_units(before, change, now):
        old = earlier.get(unit.id, pb.Unit())
        is_old = bool(unit.pid) and (_needs_restart(unit, old, change) or unit.id in change.removed_units)
        # A blocked start has met its error, such as a taken port.
        has_not_begun = not old.pid and unit.state in {"planned", "backoff", "failed"} and not unit.blocked
        is_done = unit.state == "ready" and unit.id not in now.pending_restarts
        if not (is_done or is_old or has_not_begun):
            return False
    return True


def _needs_restart(unit: pb.Unit, old: pb.Unit, change: pb.ReloadReply) -> bool:
    """Returns whether the unit is stale or, unless a gateway, still has the process that the change replaces."""
    # A gateway is replaced in place and keeps its pid.
    is_old_process = unit.id in change.stale_units and unit.pid == old.pid and unit.kind != "gateway"
    return unit.stale or is_old_process


def _has_failed_in_place(unit: pb.Unit, now: pb.StatusReply) -> bool:
    """Returns whether a gateway's restart has ended while the old server goes on. Nothing retries that restart."""
    is_outdated = unit.stale or unit.old_process_serves  # a replaced key does not make it stale
    is_old_server = unit.kind == "gateway" and unit.state == "degraded" and is_outdated
    return is_old_server and unit.id not in now.pending_restarts


def check_halted_restarts(
    before: pb.StatusReply, change: pb.ReloadReply, now: pb.StatusReply
) -> RolloutCheck | None:
    """Returns an unknown check if another engine's failed change halts a restart, so that waiting would not help.

    Returns ``None`` otherwise, and while another unit has a try under way or ahead: if that serves, the halt ends, and
    if it fails, the verdict is "bad". A halt is lifted a moment after the try, so see that this result lasts.
    """
    reasons = {restart.unit: restart.why for restart in now.halted_restarts}
    watched = watched_units(before, change, now)
    watched_ids = {unit.id for unit in watched}
    for unit in now.units:
        is_awaited = unit.id in watched_ids
        # The restart of a unit that was failing before stays pending between its starts.
        has_try_ahead = unit.id in now.pending_restarts and (is_awaited or unit.state != "backoff")
        is_under_way = unit.state in {"starting", "stopping"} or (is_awaited and unit.state == "backoff")
        if unit.id not in reasons and (has_try_ahead or is_under_way):
            return None
    details = [f"{unit.id} was not restarted: {reasons[unit.id]}" for unit in watched if unit.id in reasons]
    return RolloutCheck("units", RolloutResult.UNKNOWN, "; ".join(details)) if details else None


def is_start_pending(now: pb.StatusReply) -> bool:
    """Returns whether a unit is starting or being proved, or a restart waits for its turn."""
    is_starting = any(unit.state == "starting" or unit.hit_proof.verdict == "running" for unit in now.units)
    return now.awaits_turn or is_starting


def check_routing(engines: set[str], now: pb.StatusReply) -> RolloutCheck:
    """Returns a check that passes if the gateway routes to all these local engines, and is unknown otherwise."""
    workers = {w.unit: w for w in now.gateway.workers if w.node == now.node}
    missing = []
    for name in sorted(engines):
        worker = workers.get(name, pb.GatewayWorker())
        if worker.state != "in":
            missing.append(": ".join(filter(None, (f"{name} is not in the gateway", worker.reason))))
    if missing:
        return RolloutCheck("gateway", RolloutResult.UNKNOWN, "; ".join(missing))
    return RolloutCheck("gateway", RolloutResult.PASS, f"routes to {', '.join(sorted(engines))}")


def find_dead_end(
    before: pb.StatusReply, change: pb.ReloadReply, now: pb.StatusReply, waits_for: RolloutCheck
) -> str | None:
    """Returns why the check ``waits_for`` cannot pass without an operator, or ``None``.

    A status can look like this for a moment, as when a gateway moves or a daemon starts, so see that it lasts.
    """
    if waits_for.name == "gateway":
        if not _has_lost_gateway(before, change, now):
            return None
        return f"this node's gateway was removed, and no other has taken over: {waits_for.detail}"
    earlier = {u.id: u for u in before.units}
    lacking = [u for u in now.units if u.kind in {"endpoint", "meta"} and _is_down_and_not_suspended(u)]
    is_quiet = not now.pending_restarts and all(u.state in {"ready", "stopped", "failed"} for u in now.units)
    for unit in watched_units(before, change, now):
        if unit.blocked:
            return f"{unit.id} cannot start: {unit.reason}"
        if lacking and unit.kind == "pool" and unit.state == "planned":
            return f"{unit.id} cannot start: {state_sentence(lacking[0].id, lacking[0].state)}"
        is_left = unit.state == "ready" and _needs_restart(unit, earlier.get(unit.id, pb.Unit()), change)
        if is_left and is_quiet and not now.planning:
            return f"{unit.id} was not restarted, and no restart is pending; kvtierctl why {unit.id} says why"
    return None


def _is_down_and_not_suspended(unit: pb.Unit) -> bool:
    return unit.state in {"stopped", "failed"} and not unit.suspended


def _has_lost_gateway(before: pb.StatusReply, change: pb.ReloadReply, now: pb.StatusReply) -> bool:
    """Returns whether the change has removed this node's gateway, and no other gateway lists a local engine."""
    was_removed = any(unit.kind == "gateway" and unit.id in change.removed_units for unit in before.units)
    is_replaced = any(unit.kind == "gateway" and unit.id not in change.removed_units for unit in now.units)
    is_listed = any(w.node == now.node and w.state in {"in", "joining"} for w in now.gateway.workers)
    return was_removed and not is_replaced and not is_listed


def check_lost_names(change: pb.ReloadReply, retired_names: Collection[str]) -> RolloutCheck | None:
    """Returns a failed check if a name in use loses its last engine without being retired; else ``None``.

    Also returns ``None`` if taking the change back could restore an API key.
    """
    names = [name for name in change.lost_names if name not in retired_names]
    if not names or could_restore_api_key(change.changed_settings, ""):
        return None
    flags = " ".join(f"--retire {shlex.quote(name)}" for name in names)
    detail = f"clients use {join_names(names)}, and this change takes the last engine away; if that is meant, add {flags}"
    return RolloutCheck(CLIENTS_CHECK, RolloutResult.FAIL, detail)


def check_new_outage(
    before: pb.StatusReply, change: pb.ReloadReply, now: pb.StatusReply
) -> RolloutCheck | None:
    """Returns a failed check for an outage that has begun with this node's change; else ``None``.

    An outage does not count if taking the change back could restore an API key.
    """
    earlier = {outage.model for outage in before.outages}
    for outage in now.outages:
        is_own = now.node in outage.changed_nodes and outage.model not in earlier
        if is_own and not could_restore_api_key(change.changed_settings, outage.status):
            return RolloutCheck(CLIENTS_CHECK, RolloutResult.FAIL, outage.text)
    return None


def check_crashed_units(ready: list[pb.Unit], now: pb.StatusReply) -> RolloutCheck | None:
    """Returns a failed check if a unit in ``ready`` has another pid now, or none; else ``None``.

    A stop or restart on purpose counts too, but not a unit that ``now`` no longer lists.

    A stopped MetaService does not count, since it may move to another node.
    """
    pids = {unit.id: unit.pid for unit in ready}
    for unit in now.units:
        has_ended = unit.id in pids and pids[unit.id] != unit.pid
        has_moved = unit.kind == "meta" and unit.state == "stopped"
        if has_ended and not has_moved:
            return RolloutCheck(
                "units", RolloutResult.FAIL, f"{unit.id} ended after it was ready: {unit.last_exit}"
            )
    return None
