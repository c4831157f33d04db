"""The processes of one host, behind the interface ``UnitBackend``."""

import asyncio
import dataclasses

from kvtierd.errors import UnitError
from kvtierd.units.backend import ProcessExit, UnitProcess
from tests.rollouts.world.clients import start_counting
from tests.rollouts.world.driver import FATAL_EXIT_CODE, READY_LINE
from tests.rollouts.world.runs import Run, read_values

LOAD_SECONDS = {"engine": 8.0, "pool": 1.0, "meta": 0.5, "endpoint": 0.3, "gateway": 0.5, "door": 0.5}
LONG_LOAD_SECONDS = 900.0
STOP_SECONDS = 1.0
POLL_SECONDS = 0.25
FIRST_PID = 2**22 + 1  # above the kernel's limit, so that no real process has such an id


class SimulatedBackend:
    """Outlives the host's daemons. ``runs`` has each unit's last run by unit id, and ``last_runs`` by slot."""

    name = "shim"

    def __init__(self, world, host):
        self.runs = {}
        self.last_runs = {}
        self.broken_slots = set()  # whose card has died
        self.slow_slots = set()  # whose next load is long
        self.memory_free_seconds = 0.0
        self._world = world
        self._host = host
        self.loading_runs = set()
        self._waiters = []
        self._changes = 0
        self._seen_changes = 0

    def running(self, kind=None):
        return [run for run in self.runs.values() if run.is_running and kind in {None, run.kind}]

    @property
    def can_load(self):
        """Whether the weights and the memory are back, and every start that has lacked them has ended."""
        back_seconds = max(self._host.mounted_seconds, self.memory_free_seconds)
        return self._world.now_seconds >= back_seconds and not any(map(self._lacks_resources, self.running()))

    def _lacks_resources(self, run):
        lacks_weights = run.kind == "engine" and run.started_seconds < self._host.mounted_seconds
        lacks_memory = run.kind in {"engine", "pool"} and run.started_seconds < self.memory_free_seconds
        return (lacks_weights or lacks_memory) and run in self.loading_runs

    def log(self, run, line):
        run.lines.append(line)
        self._wake_waiters()

    def end(self, run, ended_by, code=None):
        if not run.is_running:
            return
        requested = run.stopping_seconds is not None or ended_by == "kill"
        exit_ = ProcessExit(code, 9 if code is None else None, self._host.clock.unix_seconds(), requested)
        run.process = dataclasses.replace(run.process, exit=exit_)
        run.ended_seconds = self._world.now_seconds
        run.ended_by = ended_by
        self._world.trace(f"  {run} ends: {ended_by}")
        self._world.judge.unit_ended(run)
        self._changes += 1
        self._wake_waiters()

    async def _load(self, run):
        world = self._world
        await asyncio.sleep(LONG_LOAD_SECONDS if run.has_long_load else LOAD_SECONDS[run.kind])
        has_failed = run.has_bad_value or self._lacks_resources(run) or run.slot in self.broken_slots
        self.loading_runs.discard(run)
        if has_failed:
            retries = "retries" in world.layout.features
            self.end(run, "exit", 1 if retries else FATAL_EXIT_CODE)
        while run.is_active and not (self._join_pool(run) and self._join_partners(run)):
            await asyncio.sleep(POLL_SECONDS)
        if run.is_active:
            run.loaded_seconds = world.now_seconds
            self.log(run, f"kvtierd-pool ready rank={run.rank}" if run.kind == "pool" else READY_LINE)
            world.trace(f"  {run} serves")
            world.judge.unit_serves(run)

    def _join_pool(self, run):
        return not run.uses_pool or self._world.pool.join(run)

    def _join_partners(self, run):
        """Returns whether all other parts have loaded too. A part works only with the runs that it has met first."""
        if run.kind != "engine" or len(run.hosts) == 1 or run.partners:
            return not run.has_lost_partner
        parts = [self._world.hosts[name].backend.last_runs.get(run.slot) for name in run.hosts]
        for part in parts:
            if part is None or not part.is_active or part.partners:
                return False
            if part.has_bad_value or part in part.host.backend.loading_runs or not self._join_pool(part):
                return False
        for part in parts:
            part.partners = tuple(other for other in parts if other is not part)
        return True

    async def _take_time(self):
        """Also holds for ever a caller whose daemon was killed in the present callback."""
        await asyncio.sleep(self._world.noise.uniform(0.001, 0.03))

    def _wake_waiters(self):
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._waiters = []

    async def _wait_for_news(self):
        self._waiters.append(asyncio.get_running_loop().create_future())
        await self._waiters[-1]

    def _get(self, unit_id):
        if unit_id not in self.runs:
            raise UnitError(f"there is no unit {unit_id}", code="unit.unknown")
        return self.runs[unit_id]

    # -- UnitBackend

    async def start(self, spec):
        await self._take_time()
        world = self._world
        if spec.id in self.runs and self.runs[spec.id].is_running:
            raise UnitError(f"{spec.id} is already running", code="unit.exists")
        number = next(world.run_numbers)
        digest = spec.planned_digest or spec.digest
        process = UnitProcess(
            spec.id, f"run{number}", FIRST_PID + number, self._host.clock.unix_seconds(), digest
        )
        slot = spec.name.partition("-")[0] if spec.kind == "engine" else spec.kind
        if spec.kind == "engine" and "replicas" in world.layout.features:
            slot += str(spec.devices[0])
        values = read_values(self._host, spec)
        run = Run(self._host, spec, slot, process, values, world.now_seconds, self.last_runs.get(slot))
        self.runs[spec.id] = self.last_runs[slot] = run
        self.loading_runs.add(run)
        run.has_long_load = slot in self.slow_slots
        self.slow_slots.discard(slot)
        world.trace(f"  {run} starts {' '.join(f'{key}={value}' for key, value in values.items())}")
        if spec.kind == "gateway":
            start_counting(run)
        world.judge.unit_started(run)
        world.loop.start(self._load(run))
        self._changes += 1
        self._wake_waiters()
        return process

    async def stop(self, unit_id, *, signal="SIGTERM", timeout_seconds=20.0):
        await self._take_time()
        world = self._world
        run = self._get(unit_id)
        if run.is_active:
            world.trace(f"  {run} is stopped")
            world.judge.unit_stopping(run)
            run.stopping_seconds = world.now_seconds
            seconds = timeout_seconds if run.is_hung else STOP_SECONDS
            world.loop.call_later(seconds, self.end, run, "stop", 0, context=world.loop.context)
        while run.is_running:
            await self._wait_for_news()
        return run.process

    async def kill(self, unit_id, signal="SIGKILL"):
        await self._take_time()
        run = self._get(unit_id)
        if run.is_active:
            self._world.judge.unit_stopping(run)
        self.end(run, "kill")

    async def find(self, unit_id):
        return self.runs[unit_id].process if unit_id in self.runs else None

    async def list(self):
        return [run.process for run in self.runs.values()]

    async def forget(self, unit_id):
        self.runs.pop(unit_id, None)

    async def tail(self, unit_id, lines=20):
        return self.runs[unit_id].lines[-lines:] if unit_id in self.runs else []

    async def has_logged(self, unit_id, text):
        return any(text in line for line in self._get(unit_id).lines)

    async def follow(self, unit_id, lines=20, *, instance=None):
        run = self._get(unit_id)
        position = max(0, len(run.lines) - lines)
        while True:
            while position == len(run.lines):
                await self._wait_for_news()
            yield run.lines[position]
            position += 1

    async def wait_change(self, timeout_seconds):
        while self._changes == self._seen_changes:
            await self._wait_for_news()
        self._seen_changes = self._changes
        return True

    async def close(self):
        pass
