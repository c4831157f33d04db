"""Invariants 4 and 10: what is still to be done when the faults have stopped."""

from tests.rollouts.world.runs import service_of


async def unexplained_work(world, operator):
    """Returns a sentence for each thing that the daemons must still do by themselves.

    An operator's stop explains why a service waits. So does a failed start, if some node's status has a problem.
    """
    services = {service_of(slot) for _, slot in slots_of(world)}
    waiting = {service_of(slot) for host, slot in slots_of(world) if world.judge.wish(host, slot).is_stopped}
    work = _unfinished_work(world, waiting)
    failed = {service for service in services if world.judge.failures.has_failed(service)}
    if work and failed and any([(await operator.status(host)).problems for host in members_of(world)]):
        return _unfinished_work(world, waiting | failed)
    return work


def missing_values(world):
    """Returns a sentence for each unit that does not serve with what its host's files say, and for other open work."""
    work = _unfinished_work(world, set())
    for host, slot in slots_of(world):
        run = host.backend.last_runs.get(slot)
        if run is None:
            continue
        lacking = {
            key: host.settings.values[key] for key, _ in run.values.items() - host.settings.values.items()
        }
        work += [f"{run} lacks {key}={value}" for key, value in sorted(lacking.items())]
    return work


def _unfinished_work(world, waiting_services):
    if "pool" in waiting_services:
        return []  # engines may wait for the pool
    slots = [(host, slot) for host, slot in slots_of(world) if service_of(slot) not in waiting_services]
    work = [_why_unfinished(world, host, slot) for host, slot in slots]
    if not waiting_services:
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
    """Returns the hosts of the cluster, without those that are off until a step switches them on."""
    hosts = [world.hosts[name] for name in world.master.settings.peers]
    return [host for host in hosts if not host.stays_off]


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
