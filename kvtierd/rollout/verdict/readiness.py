"""PURE: decides from a node's status whether a change has taken effect. "unknown" means: not yet."""

import shlex
from collections.abc import Collection

from kvtierd.base.wording import join_names, state_sentence
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.rollout.verdict.change_state import ChangeState
from kvtierd.rollout.verdict.checks import CLIENTS_CHECK, RolloutCheck, RolloutResult
from kvtierd.settings.difference import could_restore_api_key


def check_units(state: ChangeState) -> RolloutCheck:
    """Returns a check that passes once the watched units are ready with the new settings.

    The restart queue decides when a restart is over, and the supervisor whether a start has failed. The check fails at
    a unit's first failed start, if a unit keeps the old settings, or if its hits are wrong. Until then it is unknown.
    """
    now = state.now.status
    unlisted = {*state.changed, *state.now.planned} - {unit.id for unit in now.units}
    waiting = [f"{name} has not started" for name in sorted(unlisted)]
    for unit in state.watched:
        old = state.earlier(unit)
        is_restart_pending = unit.id in now.pending_restarts
        gets_new_try = unit.id in state.changed or is_restart_pending
        has_given_up = unit.state == "failed" and (not gets_new_try or unit.since != old.since)
        if has_given_up or _has_new_failed_start(old, unit):
            error = unit.reason if has_given_up else unit.failed_starts.error or unit.reason
            return RolloutCheck("units", RolloutResult.FAIL, f"{unit.id} does not start: {error}")
        if unit.old_process_serves and not is_restart_pending:
            return RolloutCheck(
                "units", RolloutResult.FAIL, f"{unit.id} keeps its old settings: {unit.reason}"
            )
        if unit.hit_proof.verdict == "wrong" and unit.hit_proof.at != old.hit_proof.at:
            return RolloutCheck("hits", RolloutResult.FAIL, f"{unit.id}: {unit.hit_proof.detail}")
        if unit.state == "ready" and unit.id in state.change.removed_units and not is_restart_pending:
            waiting.append(f"{unit.id} has not stopped")
        elif unit.state != "ready" or is_restart_pending or unit.stale:
            waiting.append(describe_wait(now, unit))
        elif unit.hit_proof.verdict == "running":
            waiting.append(f"the hits of {unit.id} are being proved")
    if waiting:
        return RolloutCheck("units", RolloutResult.UNKNOWN, "; ".join(waiting))
    return RolloutCheck("units", RolloutResult.PASS, f"{len(state.watched)} ready")


def check_stopped_units(state: ChangeState) -> RolloutCheck | None:
    """Returns an unknown check if a changed unit is stopped, and not just on standby; else ``None``."""
    untried = state.now.unproved if state.is_empty else state.changed
    stopped = [
        unit.id
        for unit in state.now.status.units
        if unit.id in untried and unit.state == "stopped" and not unit.suspended
    ]
    if not stopped:
        return None
    detail = f"not tried: {join_names(stopped)} {'is' if len(stopped) == 1 else 'are'} stopped"
    return RolloutCheck("units", RolloutResult.UNKNOWN, detail)


def without_false_blame(state: ChangeState, check: RolloutCheck) -> RolloutCheck:
    """Returns a failed check of the units as unknown if no unit has a change that could be the cause."""
    is_change_involved = bool(state.touched) or any(unit.id in state.now.unproved for unit in state.watched)
    if check.name != "units" or check.result != RolloutResult.FAIL or is_change_involved:
        return check
    return RolloutCheck("units", RolloutResult.UNKNOWN, f"not by a change: {check.detail}")


def describe_wait(status: pb.StatusReply, unit: pb.Unit) -> str:
    """Returns what the unit's restart waits for at this moment."""
    reasons = {restart.unit: restart.why for restart in (*status.waiting_restarts, *status.draining_restarts)}
    # A unit without a process says itself what its start waits for.
    if unit.id in reasons and unit.pid:
        return f"the restart of {unit.id} waits: {reasons[unit.id]}"
    if unit.state == "ready":
        return f"{unit.id} has a restart pending"
    return state_sentence(unit.id, unit.state, unit.reason)


def _has_new_failed_start(old: pb.Unit, unit: pb.Unit) -> bool:
    """Returns whether a start with the planned settings has failed since ``old``, even if the next one is under way."""
    return bool(unit.failed_starts.error) and unit.failed_starts.count != old.failed_starts.count


def give_up(state: ChangeState, awaited: RolloutCheck, detail: str) -> RolloutCheck:
    """Returns the final form of an undecided check: still unknown if the change was not tried, else failed."""
    is_untried = _is_change_untried(state) if awaited.name == "units" else _was_routing_broken(state)
    if is_untried:
        return RolloutCheck(awaited.name, RolloutResult.UNKNOWN, f"not tried: {detail}")
    return RolloutCheck(awaited.name, RolloutResult.FAIL, detail)


def _is_change_untried(state: ChangeState) -> bool:
    """Returns whether each unit that is still awaited is as it was before, so that nothing speaks against the change.

    Such a unit runs its old process or settings, or was down before and has not been started.
    """
    now = state.now.status
    waiting = {restart.unit for restart in (*now.waiting_restarts, *now.draining_restarts)}
    for unit in state.watched:
        is_old = bool(unit.pid) and (
            unit.stale or unit.id in waiting or unit.id in state.change.removed_units
        )
        was_down = not state.earlier(unit).pid
        # A blocked start has met its error, such as a taken port.
        has_not_begun = was_down and unit.state in {"planned", "backoff", "failed"} and not unit.blocked
        is_done = unit.state == "ready" and unit.id not in now.pending_restarts
        if not (is_done or is_old or has_not_begun):
            return False
    return True


def _was_routing_broken(state: ChangeState) -> bool:
    """Returns whether no gateway has routed to any engine that was ready here, and the change leaves that as it is."""
    before = state.before.status
    has_ready_engine = any(unit.kind == "engine" and unit.state == "ready" for unit in before.units)
    is_routed = any(
        worker.state == "in" for worker in (*before.gateway.workers, *state.now.status.gateway.workers)
    )
    return has_ready_engine and not is_routed and "gateway" not in state.touched_kinds


def check_halted_restarts(state: ChangeState) -> RolloutCheck | None:
    """Returns an unknown check if another engine's failed change halts a restart, so that waiting would not help.

    Returns ``None`` otherwise, and while another unit has a try under way or ahead: if that serves, the halt ends, and
    if it fails, the verdict is "bad". A halt is lifted a moment after the try, so see that this result lasts.
    """
    now = state.now.status
    reasons = {restart.unit: restart.why for restart in now.halted_restarts}
    watched = state.watched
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
    """Returns whether a unit is starting or being proved, or a restart waits for its turn or its requests."""
    is_starting = any(unit.state == "starting" or unit.hit_proof.verdict == "running" for unit in now.units)
    return now.awaits_turn or bool(now.draining_restarts) or is_starting


def check_routing(state: ChangeState) -> RolloutCheck | None:
    """Returns a check that passes if the gateway routes to the affected engines; ``None`` if none is behind one."""
    now = state.now.status
    affected = {unit for units in state.find_compared_engines().values() for unit in units}
    engines = {unit for unit in affected if state.now.engines[unit].has_gateway}
    if not engines:
        return None
    workers = {w.unit: w for w in now.gateway.workers if w.node == now.node}
    missing = []
    for name in sorted(engines):
        worker = workers.get(name, pb.GatewayWorker())
        if worker.state != "in":
            missing.append(": ".join(filter(None, (f"{name} is not in the gateway", worker.reason))))
    if missing:
        return RolloutCheck("gateway", RolloutResult.UNKNOWN, "; ".join(missing))
    return RolloutCheck("gateway", RolloutResult.PASS, f"routes to {', '.join(sorted(engines))}")


def find_dead_end(state: ChangeState, waits_for: RolloutCheck) -> str | None:
    """Returns why the check ``waits_for`` cannot pass without an operator, or ``None``.

    A status can look like this for a moment, as when a gateway moves or a daemon starts, so see that it lasts.
    """
    now = state.now.status
    if waits_for.name == "gateway":
        if not _has_lost_gateway(state.before.status, state.change, now):
            return None
        return f"this node's gateway was removed, and no other has taken over: {waits_for.detail}"
    lacking = [u for u in now.units if u.kind in {"endpoint", "meta"} and _is_down_and_not_suspended(u)]
    is_quiet = not now.pending_restarts and all(u.state in {"ready", "stopped", "failed"} for u in now.units)
    for unit in state.watched:
        if unit.blocked:
            return f"{unit.id} cannot start: {unit.reason}"
        if lacking and unit.kind == "pool" and unit.state == "planned":
            return f"{unit.id} cannot start: {state_sentence(lacking[0].id, lacking[0].state)}"
        is_left = unit.state == "ready" and unit.stale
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


def check_new_outage(state: ChangeState) -> RolloutCheck | None:
    """Returns a failed check for an outage of an affected model that has begun with the change; else ``None``.

    An outage does not count if taking the change back could restore an API key.
    """
    for outage in _new_outages(state):
        if not could_restore_api_key(state.change.changed_settings, outage.status):
            return RolloutCheck(CLIENTS_CHECK, RolloutResult.FAIL, outage.text, model=outage.model)
    return None


def describe_key_outages(state: ChangeState) -> list[str]:
    """Returns the texts of the outages that ``check_new_outage`` leaves to the operator."""
    settings = state.change.changed_settings
    return [outage.text for outage in _new_outages(state) if could_restore_api_key(settings, outage.status)]


def _new_outages(state: ChangeState) -> list[pb.Outage]:
    now = state.now.status
    earlier = {outage.model for outage in state.before.status.outages}
    own = [
        outage for outage in now.outages if now.node in outage.changed_nodes and outage.model not in earlier
    ]
    return [outage for outage in own if state.touches_all_models or outage.model in state.models]


def check_turned_away(state: ChangeState) -> RolloutCheck | None:
    """Returns a failed check if an engine's change is halted because it turns the clients away; else ``None``.

    Only the changed engines count, or after an empty change all. A run that is about to be replaced does not.
    """
    for unit in state.watched:
        failure = state.now.turning_clients_away.get(unit.id)
        is_replaced = unit.stale or unit.id in state.now.status.pending_restarts
        if failure is not None and not is_replaced and (unit.id in state.changed or state.is_empty):
            return RolloutCheck(
                CLIENTS_CHECK, RolloutResult.FAIL, f"{unit.id} fails with its change: {failure}"
            )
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
