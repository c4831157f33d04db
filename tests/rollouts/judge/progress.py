"""Invariant 4: what is still to be done when the faults have stopped."""

from __future__ import annotations

from tests.rollouts.world.runs import is_bad, service_of


def unfinished_work(world):
    """Returns a sentence for each thing that the daemons must still do by themselves."""
    if _is_blocked(world, "pool", "P"):
        return []  # engines may wait for the pool
    work = []
    blocked_models = {model for model in "mnw" if _is_blocked(world, model, "XYWC")}
    for host, slot in slots_of(world):
        if service_of(slot) not in blocked_models:
            work.append(_why_unfinished(world, host, slot))
    if not blocked_models:
        work += _unfinished_healing(world)
    return list(filter(None, work))


def slots_of(world):
    """Returns each host of the cluster with each engine, holder and MetaService that should run there."""
    slots = []
    for host in members_of(world):
        slots += [(host, engine) for engine in host.settings.names]
        if "pool" in world.layout.features:
            slots += [(host, "pool"), (host, "meta")] if host is world.master else [(host, "pool")]
    return slots


def members_of(world):
    return [world.hosts[name] for name in world.master.settings.peers]


def _is_blocked(world, service, keys):
    """Whether a halt, a dead card or the operator's stop may stand in the way of the service's restarts."""
    for host, slot in slots_of(world):
        if service != service_of(slot):
            continue
        values = {key: host.settings.values[key] for key in keys}
        run = host.backend.last_runs.get(slot)
        has_failed = run is not None and run.has_bad_value
        failures = world.judge.failures
        is_halted = any(map(is_bad, values.values())) or failures.may_halt(service, values)
        is_halted |= failures.may_resemble(service, host) or failures.may_halt_on(host, values)
        if (
            has_failed
            or is_halted
            or slot in host.backend.broken_slots
            or world.judge.wish(host, slot).is_stopped
        ):
            return True
    return False


def _why_unfinished(world, host, slot):
    run = host.backend.last_runs.get(slot)
    if run is None or not run.serves:
        return f"{slot} on {host.name} does not serve"
    if run.kind == "engine" and run.spec.name != host.settings.names[slot]:
        return f"{run} has its old name"
    if run.kind == "engine" and "pool" in world.layout.features and not run.uses_pool:
        return f"{run} runs without the pool"
    why = world.judge.wish(host, slot).why_unfulfilled(run)
    return why and f"{run} {why}"


def _unfinished_healing(world):
    work = [
        f"the pool is in quarantine on {host.name}"
        for host in members_of(world)
        if world.pool.is_quarantined(host)
    ]
    # A failed load whose log was lost before any daemon had read it cannot be healed.
    if world.judge.event_counts["engine.loads-ignored"]:
        work += [f"{run} has wrong blocks" for run in world.running("engine") if run.has_wrong_blocks]
        work += ["the pool has wrong blocks"] if world.pool.wrong_keys else []
    return work
