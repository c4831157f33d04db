"""The systemd backend: runs each unit as a transient service of the system manager in kvtierd.slice.

systemd keeps the processes, so units outlive this daemon, its restart and its upgrade, and a restart of the message
bus. A unit that has ended stays with systemd until its exit has been recorded (``record.py``); a failed
one is left to be seen in ``systemctl`` until its next start. Output goes to the journal.
"""

import asyncio
import builtins
import contextlib
import re
import secrets
import signal as signals
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from kvtierd.base.processes import SLICE
from kvtierd.base.tasks import suppress_and_log, wait_for_event
from kvtierd.base.wording import pluralize
from kvtierd.errors import UnitError
from kvtierd.host.environment_file import format_environment_file
from kvtierd.plan.docker import with_hidden_variables
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import UnitProcess, signal_number
from kvtierd.units.systemd import journal
from kvtierd.units.systemd.bus import LostCallError, SystemdRefusedError
from kvtierd.units.systemd.errors import (
    foreign_unit_error,
    invalid_variable_error,
    start_failed_error,
    start_refused_error,
    stuck_unit_error,
    unmasked_secrets_error,
)
from kvtierd.units.systemd.properties import (
    ServiceMarker,
    exit_of,
    find_own_marker,
    has_ended,
    instance_of,
    is_leftover,
    is_loaded,
    process_of,
    resolve_program,
    service_name,
    setup_problem,
    transient_properties,
    without_refused_property,
)
from kvtierd.units.systemd.record import UnitRecords
from kvtierd.units.systemd.watch import (
    KILL_LIMIT_SECONDS,
    POLL_SECONDS,
    START_LIMIT_SECONDS,
    UNLOAD_LIMIT_SECONDS,
    Properties,
    ServiceWatch,
)

LOCK_LIMIT_SECONDS = START_LIMIT_SECONDS + KILL_LIMIT_SECONDS
KILL_AGAIN_SECONDS = 0.2
TERMINATING_SIGNALS = frozenset({signals.SIGKILL, signals.SIGTERM, signals.SIGINT, signals.SIGQUIT})
_KILLED = re.compile(r": Killing process (\d+) \(.*\) with signal SIGKILL")


class SystemdBackend:
    """Runs each unit as a transient service.

    Args:
        runtime_dir: The daemon's own; it marks the units as this daemon's, and exits are recorded there.
    """

    name = "systemd"

    def __init__(self, runtime_dir: Path) -> None:
        self._owner = str(runtime_dir.absolute())
        self._records = UnitRecords(runtime_dir.absolute() / "systemd")
        self._watch = ServiceWatch(self._owner)
        self._locks: dict[str, asyncio.Lock] = {}
        self._lines = journal.LastLinesCache(SLICE)
        self._search = journal.TextSearch()

    # --- the interface ---

    async def start(self, spec: UnitSpec) -> UnitProcess:
        """Starts the unit; see ``UnitBackend.start``.

        Raises:
            UnitError: ``unit.exists``; ``unit.foreign`` when somebody else has a unit of this name; ``unit.secret`` when
                its output would show a secret; ``unit.exec`` when it can never work (no such program or user);
                ``unit.denied``, ``unit.start``, ``unit.runtime-dir`` or ``unit.no-bus`` otherwise.
        """
        service = service_name(spec.id)
        if spec.secret_files:
            raise unmasked_secrets_error(spec)
        spec = with_hidden_variables(spec)
        program = resolve_program(spec)
        try:
            environment = format_environment_file(spec.env)
        except ValueError as error:
            raise invalid_variable_error(spec.id, error) from None
        stop_signal = signal_number(spec.stop.signal)
        marker = ServiceMarker(self._owner, spec.digest, secrets.token_hex(8))
        async with self._lock_unit(spec.id):
            properties = transient_properties(
                spec,
                marker,
                program,
                stop_signal=stop_signal,
                environment_file=self._records.environment_file(spec.id),
                manager_variables=await self._watch.manager_variables(),
            )
            job = await self._submit_start_job(spec.id, service, marker, properties, environment)
            # After ``_submit_start_job``, which may still record the exit of the previous run.
            self._records.remove(spec.id)
            try:
                result = await self._watch.wait_job(spec.id, job)
            except UnitError:
                with suppress_and_log(f"killing {service}", SystemdRefusedError, UnitError):
                    await self._watch.bus.call_manager(
                        "KillUnit", "ssi", service, "all", int(signals.SIGKILL)
                    )
                raise
            current = await self._watch.read(spec.id)
            problem = setup_problem(current)
            # The job fails too when the program ran and ended before systemd had seen it start.
            ran = problem is None and current.get("Result") in {
                "exit-code",
                "signal",
                "core-dump",
                "oom-kill",
            }
            # The result is empty if its signal was missed; then only the properties tell of a failure.
            job_failed = result != "done" if result else problem is not None
            if job_failed and not ran:
                await self._watch.unload(spec.id)
                self._records.remove_environment(spec.id)  # there is no run that could be forgotten
                raise start_failed_error(spec, program, result, problem)
            process = await self._resolve_run(spec.id, current)
            self._watch.changed.set()
        if process is None:
            raise UnitError(f"{spec.id} was removed from systemd while it started", code="unit.start")
        return process

    async def stop(
        self, unit_id: str, *, signal: str = "SIGTERM", timeout_seconds: float = 20.0
    ) -> UnitProcess:
        """Stops the whole tree; see ``UnitBackend.stop``. An ended unit is returned as it is.

        Raises:
            UnitError: ``unit.unknown``; ``unit.stuck`` when a process does not even end by SIGKILL.
        """
        signum = signal_number(signal)
        process = await self.find(unit_id)
        if process is None:
            raise UnitError(f"there is no unit {unit_id}", code="unit.unknown")
        if not process.running:
            return process
        # Before the signal: whoever sees the exit first must find that it was requested.
        self._records.record_stop_request(unit_id, process.instance)
        for number in (signum, signals.SIGCONT):
            await self._watch.signal(unit_id, "main", number)
        ended = await self._wait_ended(unit_id, process.instance, timeout_seconds)
        deadline = time.monotonic() + KILL_LIMIT_SECONDS
        while ended is None:
            await self._watch.signal(unit_id, "all", signals.SIGKILL)
            ended = await self._wait_ended(unit_id, process.instance, KILL_AGAIN_SECONDS)
            if ended is None and time.monotonic() > deadline:
                raise stuck_unit_error(unit_id, await self._watch.list_processes(unit_id))
        return ended

    async def kill(self, unit_id: str, signal: str = "SIGKILL") -> None:
        """Signals every process of the unit; nothing happens to an ended or unknown unit.

        A terminating signal marks the coming exit as requested.
        """
        signum = signal_number(signal)
        process = await self.find(unit_id)
        if process is None or not process.running:
            return
        if signum in TERMINATING_SIGNALS:
            self._records.record_stop_request(unit_id, process.instance)
        await self._watch.signal(unit_id, "all", signum)

    async def find(self, unit_id: str) -> UnitProcess | None:
        """Returns the unit's current or last run; ``None`` for an unknown or foreign unit.

        Records a new exit. Of a unit that has "exited", kills leftover processes and unloads the service.

        Asks systemd only when a signal said that something is new.
        """
        service_name(unit_id)  # raises for an invalid id
        last_seen = self._watch.last_seen(unit_id)
        if last_seen is not None and self._watch.is_fresh(unit_id):
            marker = find_own_marker(last_seen, self._owner)
            is_active = last_seen.get("ActiveState") in {"active", "activating"}
            if marker is not None and is_active and not has_ended(last_seen):
                return process_of(unit_id, last_seen, marker)
            if not last_seen:  # not loaded
                return self._records.read_ended_run(unit_id)
        async with self._task_lock(unit_id):
            # Taken first, since ``read`` replaces it, and systemd tells nothing about a unit that it has unloaded.
            before = self._watch.last_seen(unit_id) or {}
            properties = await self._watch.read(unit_id)
            is_ours = find_own_marker(properties, self._owner) is not None
            if is_ours and not await self._watch.confirm_ended(unit_id, properties):
                return await self._resolve_run(unit_id, properties, before)
            # Another daemon may start the unit while this one waits for the lock, so it is read again.
            async with self._records.lock_unit(unit_id, LOCK_LIMIT_SECONDS):
                properties = await self._watch.read(unit_id)
                return await self._resolve_run(unit_id, properties, before)

    async def list(self) -> list[UnitProcess]:
        """Returns the runs of all units of this daemon that are loaded in systemd or have a recorded exit."""
        names = {*await self._watch.list_units(), *self._records.ids()}
        processes = await asyncio.gather(*(self.find(name) for name in sorted(names)))
        return [process for process in processes if process is not None]

    async def forget(self, unit_id: str) -> None:
        """Unloads an ended unit's service and deletes its record and environment; the output stays.

        Raises ``UnitError`` (``unit.running``) while the unit runs.
        """
        process = await self.find(unit_id)
        if process is None:
            return
        if process.running:
            raise UnitError(f"{unit_id} is running", hint="Stop it first.", code="unit.running")
        async with self._lock_unit(unit_id):
            properties = await self._watch.read(unit_id)
            if find_own_marker(properties, self._owner) is not None:
                if not await self._watch.confirm_ended(unit_id, properties):
                    raise UnitError(f"{unit_id} is being started", code="unit.running")
                await self._watch.unload(unit_id)
            self._records.remove(unit_id)
            self._records.remove_environment(unit_id)
            self._watch.forget(unit_id)

    async def tail(self, unit_id: str, lines: int = 20) -> builtins.list[str]:
        """Returns the last journal lines of the current or last run; empty for an unknown unit."""
        process = await self.find(unit_id)
        if process is not None and not process.running:
            return await journal.final_lines(process, service_name(unit_id), lines)
        return [] if process is None else await self._lines.tail(process.instance, lines)

    async def has_logged(self, unit_id: str, text: str) -> bool:
        """Returns whether the current run wrote this text in one line."""
        process = await self.find(unit_id)
        return process is not None and await self._search.search(process.instance, text)

    async def follow(
        self, unit_id: str, lines: int = 20, *, instance: str | None = None
    ) -> AsyncIterator[str]:
        """Yields the last lines (of earlier runs too, unless ``instance`` is given), then new lines for ever.

        With ``instance``, only that run's lines come. Raises ``UnitError`` if ``instance`` is not the unit's latest
        run, or journalctl ends.
        """
        matches = journal.service_matches(service_name(unit_id))
        if instance is not None:
            process = await self.find(unit_id)
            if process is None or process.instance != instance:
                raise UnitError(f"{unit_id} has no run {instance} now", code="unit.other-run")
            matches = journal.run_matches(instance)
        async with contextlib.aclosing(journal.follow(matches, lines)) as output:  # type: ignore[type-var]
            async for line in output:
                yield line

    async def wait_change(self, timeout_seconds: float) -> bool:
        """Waits until systemd signals a change of a unit; returns False on timeout."""
        if not await wait_for_event(self._watch.changed, timeout_seconds):
            return False
        self._watch.changed.clear()
        return True

    async def close(self) -> None:
        """Closes the bus connection and the journal reader. Units keep running."""
        await self._lines.close()
        await self._watch.bus.close()

    # --- what systemd knows ---

    async def _resolve_run(
        self, unit_id: str, properties: Properties, before: Properties | None = None
    ) -> UnitProcess | None:
        """Returns the run that the properties describe; ``None`` for a foreign or unknown unit.

        Records a new exit. Of a unit that has "exited", kills leftover processes and unloads the service.

        ``before`` is what was last seen: a unit that somebody stopped with systemctl is not loaded any more.
        """
        marker = find_own_marker(properties, self._owner)
        if marker is None:
            if is_loaded(properties):
                return None  # somebody else's
            return await self._record_lost_run(unit_id, before or {})
        if not await self._watch.confirm_ended(unit_id, properties):
            return process_of(unit_id, properties, marker)
        instance = instance_of(properties)
        ended = self._records.read_ended_run(unit_id, instance)
        if ended is None:
            killed_count = 0
            if properties.get("SubState") == "exited":
                killed_count = await self._watch.kill_left_behind(unit_id)
            ended = await self._record_exit(unit_id, properties, marker, killed_count)
        if properties.get("SubState") == "exited":
            await self._watch.unload(unit_id, keep_pinned=True)  # systemctl would call it active
        return ended

    async def _record_lost_run(self, unit_id: str, before: Properties) -> UnitProcess | None:
        """Records the exit of a run that systemd has unloaded, if new. Returns the last recorded run, or ``None``."""
        marker = find_own_marker(before, self._owner)
        last = self._records.read_ended_run(unit_id)
        instance = instance_of(before)
        is_recorded = last is not None and last.instance == instance
        if marker is None or not instance or is_recorded:
            return last
        return await self._record_exit(
            unit_id, before, marker, 0, "systemd unloaded it: it was stopped from outside (systemctl stop)"
        )

    async def _record_exit(
        self, unit_id: str, properties: Properties, marker: ServiceMarker, killed_count: int, note: str = ""
    ) -> UnitProcess:
        """Syncs the journal, stores the run's exit with a note, announces the change, and returns the ended run.

        ``killed_count`` counts leftover processes, and shows only in the default note of an unrequested exit.
        """
        instance = instance_of(properties)
        requested = self._records.is_stop_requested(unit_id, instance)
        await journal.synchronize()  # its last output must be readable once the exit is reported
        self._lines.forget(instance)
        if not requested and not note:
            killed_count = killed_count or await _count_killed(instance)
            result = properties.get("Result")
            notes = (
                [f"killed {pluralize(killed_count, 'process')} that it left behind"] if killed_count else []
            )
            notes += [f"systemd says: {result}"] if result in {"oom-kill", "resources", "timeout"} else []
            note = "; ".join(notes)
        exit_ = exit_of(properties, now=time.time(), requested=requested)
        process = process_of(unit_id, properties, marker, exit_, note)
        self._records.record_exit(process)
        self._watch.changed.set()
        return process

    async def _wait_ended(self, unit_id: str, instance: str, seconds: float) -> UnitProcess | None:
        """Waits for the run to end or be replaced, and returns the unit's latest run; ``None`` on timeout.

        Raises ``UnitError`` if the unit disappears.
        """
        deadline = time.monotonic() + seconds
        while True:
            self._watch.clear_signal()
            process = await self.find(unit_id)
            if process is None:
                raise UnitError(
                    f"{unit_id} was removed from systemd while it was stopped", code="unit.unknown"
                )
            if not process.running or process.instance != instance:
                return process
            left_seconds = deadline - time.monotonic()
            if left_seconds <= 0:
                return None
            await self._watch.wait_signal(min(left_seconds, POLL_SECONDS))

    # --- starting ---

    async def _submit_start_job(
        self,
        unit_id: str,
        service: str,
        marker: ServiceMarker,
        properties: builtins.list[tuple[str, Any]],
        environment: bytes,
    ) -> str:
        """Unloads an ended earlier run, writes the environment, submits the start job and returns the job's path.

        The path is empty if the reply was lost but the unit exists. Optional properties that systemd does not know are
        dropped. Raises ``UnitError`` for a running or foreign unit, any other refusal, or an earlier run that stays
        loaded.
        """
        deadline = time.monotonic() + UNLOAD_LIMIT_SECONDS
        while True:
            current = await self._watch.read(unit_id)
            our_marker = find_own_marker(current, self._owner)
            if our_marker is not None and our_marker.token == marker.token:
                return ""
            if our_marker is not None and not await self._watch.confirm_ended(unit_id, current):
                raise UnitError(
                    f"{unit_id} already runs as process {current.get('MainPID')}", code="unit.exists"
                )
            if our_marker is None and is_loaded(current):
                raise foreign_unit_error(service, current)
            if our_marker is not None:
                # Record the previous run's exit first: unloading makes systemd forget it.
                await self._resolve_run(unit_id, current)
                await self._watch.unload(unit_id)
            # Not before: a run that goes on, or is still stopping, must keep its own.
            self._records.write_environment(unit_id, environment)
            try:
                (job,) = await self._watch.bus.call_manager(
                    "StartTransientUnit",
                    "ssa(sv)a(sa(sv))",
                    service,
                    "fail",
                    [list(pair) for pair in properties],
                    [],
                    once=True,
                )
            except LostCallError:
                pass  # the next round sees by the token whether systemd has carried it out
            except SystemdRefusedError as error:
                if fewer_properties := without_refused_property(properties, error.text):
                    properties = fewer_properties
                    continue
                if error.name != "UnitExists":
                    self._records.remove_environment(unit_id)
                    raise start_refused_error(unit_id, error) from error
                existing = await self._watch.read(unit_id, load=True)
                if is_leftover(existing):
                    await self._watch.remove_definition(unit_id)
                elif is_loaded(existing) and find_own_marker(existing, self._owner) is None:
                    raise foreign_unit_error(service, existing) from error
            else:
                return str(job)
            if time.monotonic() > deadline:
                raise UnitError(f"systemd does not unload an earlier {service}", code="unit.start")
            await asyncio.sleep(0.02)

    # --- signals, locks ---

    @contextlib.asynccontextmanager
    async def _lock_unit(self, unit_id: str) -> AsyncIterator[None]:
        """Locks the unit against other tasks and other daemons for the block."""
        # ``find`` takes the two locks in the same order, so it must not be called inside this block.
        async with self._task_lock(unit_id), self._records.lock_unit(unit_id, LOCK_LIMIT_SECONDS):
            yield

    def _task_lock(self, unit_id: str) -> asyncio.Lock:
        return self._locks.setdefault(unit_id, asyncio.Lock())


async def _count_killed(instance: str) -> int:
    """Returns how many processes systemd killed after this run's main process ended, according to the journal."""
    entries = []
    with suppress_and_log("counting killed processes", UnitError):
        entries = await journal.read(
            ["--lines=500", "_PID=1", f"INVOCATION_ID={instance}"], journal.SYNC_LIMIT_SECONDS
        )
    matches = (_KILLED.search(entry.text) for entry in entries)
    return len({match[1] for match in matches if match})
