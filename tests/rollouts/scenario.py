"""One run: the first start, the script, the end of all faults, and a last good change."""

import asyncio
from string import ascii_lowercase

from tests.rollouts.judge.progress import members_of, missing_values, slots_of, unexplained_work
from tests.rollouts.judge.service import watch_status
from tests.rollouts.judge.wishes import NOTICE_SECONDS
from tests.rollouts.last_change import LastChange
from tests.rollouts.revision_scripts import SETTLE
from tests.rollouts.revision_steps import RevisionSteps
from tests.rollouts.signer import TIMEOUT_SECONDS
from tests.rollouts.steps import Steps

BASE_LIMIT_SECONDS = 180.0
LIMIT_SECONDS_PER_UNIT = 30.0
STILL_SECONDS = 150.0  # without any start of a unit; longer than an engine waits for the pool
PATIENCE_SECONDS = 30.0  # likewise, until the operator reads the status
VERDICTS_SECONDS = 2 * TIMEOUT_SECONDS  # hosts may wait for each other's verdicts without any start


async def play(world, script):
    has_revisions = "revisions" in world.layout.features
    steps = RevisionSteps(world) if has_revisions else Steps(world)

    async def find_unexplained_work():
        return await unexplained_work(world, steps.operator)

    has_started = await _finishes(world, steps, "4", "the first start", find_unexplained_work)
    if not has_started:
        return
    await asyncio.sleep(NOTICE_SECONDS)
    world.judge.least_serving = {model: world.judge.count_serving(model) for model in ascii_lowercase}
    world.loop.start(watch_status(world, steps.operator))
    if has_revisions:
        await _play_revisions(world, steps, script)
        return
    for line in script.steps:
        await steps.run(line)
    await _end_faults(world, steps, script)
    has_finished = await _finishes(world, steps, "4", "the script", find_unexplained_work)
    if has_finished:
        await _make_last_change(world, steps, script)


async def _play_revisions(world, steps, script):
    """Runs the steps. At each ``settle``, and after the last step, the faults end and invariant 11 must come to hold."""

    async def find_work():
        return await world.judge.revisions.find_work(steps.signer, steps.operator)

    for line in (*script.steps, SETTLE):
        if line != SETTLE:
            await steps.run(line)
            continue
        world.trace(f"> {line}")
        await _end_faults(world, steps, script)
        if not await _finishes(world, steps, "11", "the faults", find_work, more_seconds=VERDICTS_SECONDS):
            return


async def _end_faults(world, steps, script):
    """Waits until all daemons run and hear each other, and no start fails any more for a cause outside the settings."""
    hosts = members_of(world)
    for host in hosts:
        host.writes_until_kill = 0
        host.backend.broken_slots.clear()
    while world.network.cuts or not all(map(_is_well, hosts)):
        await asyncio.sleep(1)
    for line in script.steps:
        if line.startswith("pause "):
            await steps.run(line.replace("pause", "resume"))


def _is_well(host):
    return host.has_daemon and host.backend.can_load and host.can_write


async def _make_last_change(world, steps, script):
    change = LastChange(world, steps, script)
    await change.apply_everywhere()
    read_seconds = world.now_seconds

    async def find_missing_values():
        nonlocal read_seconds
        work = missing_values(world)
        if work and world.now_seconds - max(read_seconds, _last_start_seconds(world)) > PATIENCE_SECONDS:
            read_seconds = world.now_seconds
            await change.follow_status()
        return work

    await _finishes(world, steps, "10", "the last change", find_missing_values, change.spare_commands)


async def _finishes(world, steps, invariant, what, find_work, commands=0, more_seconds=0.0):
    """Waits until ``find_work`` has found nothing for a moment. Reports the invariant if it does not get there."""
    limit_seconds = BASE_LIMIT_SECONDS + LIMIT_SECONDS_PER_UNIT * len(slots_of(world))
    limit_seconds += commands * 2 * PATIENCE_SECONDS + more_seconds
    began_seconds = busy_seconds = world.now_seconds
    while world.now_seconds - busy_seconds < NOTICE_SECONDS:
        await asyncio.sleep(1)
        work = await find_work()
        if not work:
            continue
        busy_seconds = world.now_seconds
        if any(run.is_in_long_load for run in world.running()):
            began_seconds = busy_seconds
        still_seconds = busy_seconds - max(began_seconds, _last_start_seconds(world))
        is_stuck = still_seconds > STILL_SECONDS + more_seconds
        if is_stuck or busy_seconds - began_seconds > limit_seconds:
            await _trace_status(world, steps)
            world.violate(invariant, f"{busy_seconds - began_seconds:.0f} s after {what}: {'; '.join(work)}")
            return False
    return True


def _last_start_seconds(world):
    """Returns when a unit was last started; the present time during a long load."""
    runs = [run for host in members_of(world) for run in host.backend.runs.values()]
    return max((world.now_seconds if run.is_in_long_load else run.started_seconds for run in runs), default=0)


async def _trace_status(world, steps):
    for host in members_of(world):
        status = await steps.operator.status(host)
        units = [
            f"{unit.id} is {unit.state}: {unit.reason}" for unit in status.units if unit.state != "ready"
        ]
        for line in (*status.problems, *status.notes, *units):
            world.trace(f"  status of {host.name}: {line}")
