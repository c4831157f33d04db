"""One run: the first start, the script, the end of all faults, and a last good change."""

from __future__ import annotations

import asyncio

from tests.rollouts.judge.progress import members_of, slots_of, unfinished_work
from tests.rollouts.judge.service import watch_status
from tests.rollouts.judge.wishes import NOTICE_SECONDS
from tests.rollouts.steps import Steps
from tests.rollouts.world.runs import is_bad

BASE_LIMIT_SECONDS = 180.0
LIMIT_SECONDS_PER_UNIT = 30.0
STILL_SECONDS = 150.0  # without any start of a unit; longer than an engine waits for the pool
LAST_VALUE = "last"


async def play(world, script):
    steps = Steps(world)
    has_started = await _finishes(world, steps, "the first start")
    if not has_started:
        return
    await asyncio.sleep(NOTICE_SECONDS)
    world.judge.least_serving = {model: world.judge.count_serving(model) for model in "mnw"}
    world.loop.start(watch_status(world, steps.operator))
    for line in script.steps:
        await steps.run(line)
    await _end_faults(world, steps, script)
    has_finished = await _finishes(world, steps, "the script")
    if has_finished:
        await _make_good_change(world, steps)
        await _finishes(world, steps, "a last good change")


async def _end_faults(world, steps, script):
    for host in members_of(world):
        host.writes_until_kill = 0
    while world.network.cuts or not all(host.has_daemon for host in members_of(world)):
        await asyncio.sleep(1)
    for line in script.steps:
        if line.startswith("pause "):
            await steps.run(line.replace("pause", "resume"))


async def _make_good_change(world, steps):
    """Gives every value that was changed a new one, which no halt can concern, and starts all that is down."""
    hosts = members_of(world)
    names = "".join(host.name for host in hosts)
    runs = [run for host in hosts for run in host.backend.last_runs.values()]
    written = [host.settings.values for host in hosts] + [run.values for run in runs]
    keys = {"X"} | {key for values in written for key, value in values.items() if value != "0"}
    for host in hosts:
        host.backend.broken_slots.clear()
    if "W" in keys:
        await steps.run(f"edit {names} W={LAST_VALUE}")
    await steps.run(f"apply {names} {' '.join(f'{key}={LAST_VALUE}' for key in sorted(keys - {'W'}))}")
    for host, slot in slots_of(world):
        run = host.backend.last_runs[slot]
        if "W" in keys and slot in host.settings.names:
            await steps.run(f"restart {host.name} {slot}")
        elif not run.is_active or world.judge.wish(host, slot).is_stopped:
            await steps.run(f"start {host.name} {slot}")
        elif any(map(is_bad, run.values.values())):
            await steps.run(f"restart {host.name} {slot}")


async def _finishes(world, steps, what):
    """Waits until the daemons have had nothing left to do for a moment. Reports invariant 4 if they do not get there."""
    limit_seconds = BASE_LIMIT_SECONDS + LIMIT_SECONDS_PER_UNIT * len(slots_of(world))
    began_seconds = busy_seconds = world.now_seconds
    while world.now_seconds - busy_seconds < NOTICE_SECONDS:
        await asyncio.sleep(1)
        work = unfinished_work(world)
        if not work:
            continue
        busy_seconds = world.now_seconds
        starts_seconds = [
            run.started_seconds for host in members_of(world) for run in host.backend.runs.values()
        ]
        is_stuck = busy_seconds - max([began_seconds, *starts_seconds]) > STILL_SECONDS
        if is_stuck or busy_seconds - began_seconds > limit_seconds:
            await _trace_status(world, steps)
            world.violate("4", f"{busy_seconds - began_seconds:.0f} s after {what}: {'; '.join(work)}")
            return False
    return True


async def _trace_status(world, steps):
    for host in members_of(world):
        status = await steps.operator.status(host)
        units = [
            f"{unit.id} is {unit.state}: {unit.reason}" for unit in status.units if unit.state != "ready"
        ]
        for line in (*status.problems, *status.notes, *units):
            world.trace(f"  status of {host.name}: {line}")
