"""The backend without systemd: one shim process per unit (``kvtierd.units.shim.keeper``), found again by its directory.

``RUNTIME/units/<unit id>/`` holds a unit's lock, record and socket, ``LOG/<unit id>.log`` its output. Nothing about a
unit lives only in this process, so any later daemon finds everything. Losing the shim itself (kill -9) is survived
too: a new one is put beside the unit.
"""

import asyncio
import builtins
import contextlib
import ctypes
import os
import re
import secrets
import signal as signals
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from kvtierd.base.processes import Stat
from kvtierd.base.tasks import spawn, suppress_and_log, wait_for_event
from kvtierd.base.wording import pluralize
from kvtierd.errors import UnitError
from kvtierd.plan.docker import with_hidden_variables
from kvtierd.plan.model import LogProbe, UnitSpec
from kvtierd.quantities import parse_cpu_list
from kvtierd.units import procfs
from kvtierd.units.backend import ProcessExit, UnitProcess, signal_number
from kvtierd.units.shim import record as shim_record
from kvtierd.units.shim.client import (
    ANSWER_LIMIT_SECONDS,
    NoAnswerError,
    Record,
    ask_shim,
    connect,
    launch_shim,
    read_answer,
)
from kvtierd.units.shim.log_reader import OutputFollower, decode_line, last_lines

KILL_LIMIT_SECONDS = 15.0  # after SIGKILL; the shim gives up waiting after 10
FOLLOW_POLL_SECONDS = 0.2  # collects a busy log's lines into batches
FOLLOW_IDLE_SECONDS = 30.0  # in case inotify misses a change, such as a replaced directory
_NO_MEMORY_MAX = "memory_max is not enforced: without systemd a unit has no control group of its own"
_UNIT_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,127}")

_IN_MODIFY = 0x2
_IN_MOVE_SELF = 0x800
_IN_ATTRIB = 0x4  # deleting an open file is IN_ATTRIB
_libc = ctypes.CDLL(None)


class ShimBackend:
    """Runs each unit under a shim process of its own.

    Args:
        runtime_dir: Where the records live; best on a tmpfs such as /run. Created when needed.
        log_dir: Where the output goes. Created when needed.
        log_max_bytes: Size at which an output file is rotated.
        log_keep: How many rotated files are kept of each unit.
    """

    name = "shim"

    def __init__(
        self,
        runtime_dir: Path,
        log_dir: Path,
        *,
        log_max_bytes: int = 16 * 1024 * 1024,
        log_keep: int = 4,
    ) -> None:
        self._units_dir = runtime_dir.absolute() / "units"
        self._log_dir = log_dir.absolute()
        self._log_max_bytes = log_max_bytes
        self._log_keep = log_keep
        # A unit enters and leaves these two together, with no await in between: ``find`` trusts ``_live_records``,
        # and only the unit's follower keeps that up to date.
        self._live_records: dict[str, Record] = {}  # the last status of units whose shim we follow
        self._followers: dict[str, asyncio.Task[None]] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._changed = asyncio.Event()

    # --- the interface ---

    async def start(self, spec: UnitSpec) -> UnitProcess:
        """Starts the unit; see ``UnitBackend.start``.

        Raises:
            UnitError: ``unit.exists``; ``unit.exec`` when it can never work (no such program or user);
                ``unit.secret`` when a secret could not be kept out of its log; ``unit.start``, ``unit.runtime-dir``
                or ``unit.shim-died`` otherwise.
        """
        if not spec.argv:
            raise UnitError(f"{spec.id} has no command", code="unit.exec")
        spec = with_hidden_variables(spec)
        request = {
            "unit_id": spec.id,
            "instance": secrets.token_hex(8),
            "spec_digest": spec.digest,
            "argv": list(spec.argv),
            "env": spec.env,
            "cwd": spec.cwd,
            "user": spec.user,
            "cpus": list(parse_cpu_list(spec.resources.cpus)) if spec.resources.cpus else [],
            "nice": spec.resources.nice,
            "guard_file": spec.guard_file or "",
            "note": _NO_MEMORY_MAX if spec.resources.memory_max_bytes is not None else "",
            "watch": [probe.contains for probe in spec.readiness.probes if isinstance(probe, LogProbe)],
            "secret_files": list(spec.secret_files),
            "stop_signal": signal_number(spec.stop.signal),
            "stop_timeout_seconds": spec.stop.timeout_seconds,
        }
        async with self._unit_lock(spec.id):
            record = await self._launch_shim(spec.id, {"adopt": False, **request})
            self._stop_following(spec.id)  # whatever is still on its way belongs to an earlier run
            self._changed.set()
        return await self.find(spec.id) or to_process(record)

    async def stop(
        self, unit_id: str, *, signal: str = "SIGTERM", timeout_seconds: float = 20.0
    ) -> UnitProcess:
        """Stops the whole tree; see ``UnitBackend.stop``. An ended unit is returned as it is.

        A hung shim is killed and replaced first; if none answers, the error is ``unit.no-answer``.

        Raises:
            UnitError: ``unit.unknown``; ``unit.stuck`` when a process does not even end by SIGKILL.
        """
        request = {"do": "stop", "signal": signal_number(signal), "timeout_seconds": timeout_seconds}
        limit_seconds = timeout_seconds + KILL_LIMIT_SECONDS
        for _ in range(3):  # a shim that is killed meanwhile is replaced by find()
            process = await self.find(unit_id)
            if process is None:
                raise UnitError(f"there is no unit {unit_id}", code="unit.unknown")
            if not process.running:
                return process
            await self._replace_shim_if_hung(unit_id)
            try:
                answer = await ask_shim(self._unit_directory(unit_id), request, limit_seconds)
            except NoAnswerError:
                continue
            if not answer.get("ok"):
                stuck = ", ".join(answer.get("stuck", ())) or answer.get("error", "?")
                raise UnitError(
                    f"{unit_id} does not end, not even by SIGKILL: {stuck}",
                    hint="A process in state D waits for a device or a file system; look at dmesg.",
                    code="unit.stuck",
                )
            self._stop_following(unit_id)
            self._changed.set()
            return to_process(answer["status"])
        raise UnitError(f"the shim of {unit_id} does not answer", code="unit.no-answer")

    async def kill(self, unit_id: str, signal: str = "SIGKILL") -> None:
        """Signals every process of the unit; nothing happens to an ended or unknown unit.

        A hung shim is killed and replaced first. Raises ``UnitError`` if no shim answers.
        """
        request = {"do": "kill", "signal": signal_number(signal)}
        for _ in range(3):
            process = await self.find(unit_id)
            if process is None or not process.running:
                return
            await self._replace_shim_if_hung(unit_id)
            with suppress_and_log("asking a shim", NoAnswerError):
                await ask_shim(self._unit_directory(unit_id), request, ANSWER_LIMIT_SECONDS)
                return
        raise UnitError(f"the shim of {unit_id} does not answer", code="unit.no-answer")

    async def find(self, unit_id: str) -> UnitProcess | None:
        """Returns the unit's current or last run, or ``None``. Cheap while the shim is followed.

        Otherwise subscribes to the shim, replaces a dead shim, or records an unseen exit and kills leftover processes.
        """
        live = self._live_records.get(unit_id)
        if live is None:
            async with self._unit_lock(unit_id):
                # Another caller may have begun to follow the shim while this one waited for the lock.
                live = self._live_records.get(unit_id) or await self._refresh_record(unit_id)
        return None if live is None else to_process(live)

    async def list(self) -> list[UnitProcess]:
        """Returns the runs of all units that have a record, and removes records of runs that ended in an earlier boot.

        Each unit passes through ``find``, which may replace a dead shim or kill leftover processes.
        """
        try:
            names = sorted(
                entry.name for entry in self._units_dir.iterdir() if _UNIT_ID.fullmatch(entry.name)
            )
        except FileNotFoundError:
            return []
        for name in names:
            record = shim_record.read_record(str(self._unit_directory(name)))
            if record is not None and record["exit"] is not None and record["boot_id"] != procfs.boot_id():
                await self.forget(name)
        processes = await asyncio.gather(*(self.find(name) for name in names))
        return [process for process in processes if process is not None]

    async def forget(self, unit_id: str) -> None:
        """Drops the record of an ended unit; its log stays. Raises ``UnitError`` (``unit.running``) while it runs."""
        process = await self.find(unit_id)
        directory = self._unit_directory(unit_id)
        if process is not None and process.running:
            raise UnitError(f"{unit_id} is running", hint="Stop it first.", code="unit.running")
        deadline = time.monotonic() + ANSWER_LIMIT_SECONDS
        while directory.exists():
            lock = shim_record.try_lock(str(directory))
            if lock >= 0:
                # No await while the lock is held: a cancellation would skip the close.
                for entry in directory.iterdir():
                    entry.unlink()
                directory.rmdir()
                os.close(lock)
                break
            if time.monotonic() > deadline:
                raise UnitError(f"{unit_id} is being started or stopped", code="unit.running")
            await asyncio.sleep(0.02)
        self._live_records.pop(unit_id, None)

    async def tail(self, unit_id: str, lines: int = 20) -> builtins.list[str]:
        """Returns the last lines of the current or last run; from the shim's memory while the disk is full."""
        record = self._latest_record(unit_id)
        if record is None:
            return []
        if unit_id in self._live_records:
            with suppress_and_log("asking a shim", NoAnswerError):
                answer = await ask_shim(
                    self._unit_directory(unit_id), {"do": "recent", "lines": lines}, ANSWER_LIMIT_SECONDS
                )
                if answer.get("dropping"):
                    return builtins.list(answer["lines"])
        since = (record.get("log_inode", 0), record.get("log_offset", 0))
        raw_lines = await asyncio.to_thread(last_lines, self._log_path(unit_id), lines, since)
        if not raw_lines and record["exit"] is not None:
            return builtins.list(record.get("last_lines", ()))[-lines:]
        return [decode_line(line) for line in raw_lines]

    async def has_logged(self, unit_id: str, text: str) -> bool:
        """Returns whether the current run wrote this text. The shim looks only for the texts of log probes."""
        if await self.find(unit_id) is None:
            return False
        record = self._latest_record(unit_id)
        return record is not None and text in record.get("seen", ())

    async def follow(
        self, unit_id: str, lines: int = 20, *, instance: str | None = None
    ) -> AsyncIterator[str]:
        """Yields the last lines (of earlier runs too, unless ``instance`` is given), then new lines for ever."""
        since = None if instance is None else await self._wait_for_log_start(unit_id, instance)
        follower = await asyncio.to_thread(OutputFollower, self._log_path(unit_id), lines, since)
        watch = FileWatch(self._log_path(unit_id))

        def arm_watch_and_read() -> builtins.list[bytes]:
            watch.arm()  # first, so that a write just after the read still ends the wait below
            return follower.read()

        try:
            while True:
                raw_lines = await asyncio.to_thread(arm_watch_and_read)
                for line in raw_lines:
                    yield decode_line(line)
                if follower.at_end:
                    await asyncio.sleep(FOLLOW_POLL_SECONDS)
                    await watch.wait(FOLLOW_IDLE_SECONDS)
        finally:
            watch.close()
            follower.close()

    async def _wait_for_log_start(self, unit_id: str, instance: str) -> tuple[int, int]:
        """Returns the log's inode and offset at the start of this run. Raises ``UnitError`` if no such run appears."""
        deadline = time.monotonic() + ANSWER_LIMIT_SECONDS
        while True:
            record = self._latest_record(unit_id)
            if record is not None and record["instance"] == instance:
                return record.get("log_inode", 0), record.get("log_offset", 0)
            if time.monotonic() > deadline:
                raise UnitError(f"{unit_id} has no run {instance} now", code="unit.other-run")
            await asyncio.sleep(0.05)

    async def wait_change(self, timeout_seconds: float) -> bool:
        """Waits until a unit starts, ends or changes its status; returns False on timeout."""
        if not await wait_for_event(self._changed, timeout_seconds):
            return False
        self._changed.clear()
        return True

    async def close(self) -> None:
        """Disconnects from the shims. Units and shims keep running."""
        followers = builtins.list(self._followers.values())
        for task in followers:
            task.cancel()
        await asyncio.gather(*followers, return_exceptions=True)
        self._followers.clear()
        self._live_records.clear()

    # --- finding ---

    def _latest_record(self, unit_id: str) -> Record | None:
        """Returns the last status of a followed shim, or else the unverified record on disk, or ``None``."""
        return self._live_records.get(unit_id) or shim_record.read_record(str(self._unit_directory(unit_id)))

    async def _refresh_record(self, unit_id: str) -> Record | None:
        """Returns the unit's verified record, after following its shim, replacing a dead shim or recording a lost run.

        Returns ``None`` for an unknown unit. A shim that hangs or cannot be replaced adds a note, and raises no error.
        """
        directory = str(self._unit_directory(unit_id))
        deadline = time.monotonic() + 2 * ANSWER_LIMIT_SECONDS
        while True:
            record = shim_record.read_record(directory)
            if record is None:
                with suppress_and_log("asking a shim", NoAnswerError):  # a damaged record: its shim knows it
                    record = await self._follow_shim(unit_id)
                return record  # noqa: RET504 - still None if the shim did not answer
            if record["exit"] is not None:
                return record
            if record["boot_id"] != procfs.boot_id():
                return await self._record_lost_run(unit_id, "the host or its container was restarted")
            if procfs.find_process(record["shim_pid"], record["shim_start_ticks"]) is not None:
                try:
                    return await self._follow_shim(unit_id)
                except NoAnswerError:
                    if time.monotonic() > deadline:
                        return record | {"note": f"its shim (process {record['shim_pid']}) does not answer"}
            elif procfs.find_process(record["pid"], record["start_ticks"]) is not None:
                try:
                    await self._launch_shim(unit_id, {"adopt": True})
                except UnitError as error:
                    # Since the record was read, another daemon may have started a shim, or the unit may have
                    # ended: then look again. Anything else, such as a full disk, is noted and the unit runs on.
                    lost_race = error.stable_code in {"unit.exists", "unit.ended"}
                    if not lost_race or time.monotonic() > deadline:
                        return record | {
                            "note": f"its shim was killed and cannot be replaced: {error.message}"
                        }
            else:
                recorded = await self._record_lost_run(unit_id, "its shim was killed")
                if recorded is not None or time.monotonic() > deadline:
                    return recorded or record
            await asyncio.sleep(0.02)

    async def _record_lost_run(self, unit_id: str, why: str) -> Record | None:
        """Records an unobserved exit, kills leftover processes and returns the record.

        Returns ``None`` if another process holds the lock, or there is no record.
        """
        directory = str(self._unit_directory(unit_id))
        lock = shim_record.try_lock(directory)
        if lock < 0:
            return None
        try:
            # Read again under the lock: the exit may have been recorded since the caller looked.
            record = shim_record.read_record(directory)
            if record is None or record["exit"] is not None:
                return record
            left: builtins.list[Stat] = []
            if record["boot_id"] == procfs.boot_id():
                left = await self._kill_session(record)
            killed = f"; killed {pluralize(len(left), 'process')} that it left behind" if left else ""
            record["note"] = f"{why}, so its exit status is unknown{killed}"
            record["exit"] = {
                "code": None,
                "signal": None,
                "at_unix_seconds": time.time(),
                "requested": False,
            }
            with contextlib.suppress(OSError):  # a full disk; we will come here again
                shim_record.write_record(directory, record)
            return record
        finally:
            os.close(lock)

    @staticmethod
    async def _kill_session(record: Record) -> builtins.list[Stat]:
        """Kills the unit's session until it is empty or the time is up, and returns the processes first found."""
        deadline = time.monotonic() + KILL_LIMIT_SECONDS
        left_at_first: builtins.list[Stat] = []
        while time.monotonic() < deadline:
            table = procfs.process_table()
            left = procfs.session_tree(record["pid"], record["start_ticks"], table) if record["pid"] else []
            if not left:
                break
            left_at_first = left_at_first or left
            for stat in left:
                procfs.send_signal(stat, signals.SIGKILL)
            await asyncio.sleep(0.05)
        return left_at_first

    async def _replace_shim_if_hung(self, unit_id: str) -> None:
        """Kills an unresponsive shim (for example, one stopped by a signal) and starts a replacement."""
        try:
            await ask_shim(self._unit_directory(unit_id), {"do": "status"}, ANSWER_LIMIT_SECONDS)
        except NoAnswerError:
            record = shim_record.read_record(str(self._unit_directory(unit_id)))
            if record is None or record["exit"] is not None:
                return
            shim = procfs.find_process(record["shim_pid"], record["shim_start_ticks"])
            if shim is not None:
                procfs.send_signal(shim, signals.SIGKILL)
            deadline = time.monotonic() + ANSWER_LIMIT_SECONDS
            while shim is not None and time.monotonic() < deadline:
                await asyncio.sleep(0.01)
                shim = procfs.find_process(record["shim_pid"], record["shim_start_ticks"])
            # Without the cached status, ``find`` notices the dead shim and starts the replacement.
            self._stop_following(unit_id)
            await self.find(unit_id)

    # --- talking to shims ---

    async def _follow_shim(self, unit_id: str) -> Record:
        """Subscribes to the shim and returns the first status, or raises ``NoAnswerError``.

        While the unit runs, a task caches each later status.
        """
        reader, writer = await connect(self._unit_directory(unit_id))
        try:
            writer.write(b'{"do": "follow"}\n')
            status: Record = (await read_answer(reader, ANSWER_LIMIT_SECONDS))["status"]
        except BaseException:
            writer.close()
            raise
        if status["exit"] is None:
            self._stop_following(unit_id)
            self._live_records[unit_id] = status
            # From here on the follower owns the connection and closes it.
            follower = self._keep_following(unit_id, reader, writer)
            self._followers[unit_id] = spawn(f"follow {unit_id}", follower)
        else:
            writer.close()
        return status

    async def _keep_following(
        self, unit_id: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Caches and announces each status from the shim, and drops the cache when the unit or the connection ends."""
        this_task = asyncio.current_task()
        try:
            while True:
                status = (await read_answer(reader, None))["status"]
                if status["exit"] is not None or unit_id not in self._live_records:
                    break
                self._live_records[unit_id] = status
                self._changed.set()
        except NoAnswerError:
            pass  # the next find() learns what has become of the shim
        finally:
            with contextlib.suppress(RuntimeError):  # the loop was closed under us
                writer.close()
            # A cancelled follower gets here late, when a new one may have its place. It must not remove that one.
            if self._followers.get(unit_id) is this_task:
                del self._followers[unit_id]
                self._live_records.pop(unit_id, None)
                self._changed.set()

    def _stop_following(self, unit_id: str) -> None:
        """Ends the subscription to the unit's shim, and drops the cached status."""
        self._live_records.pop(unit_id, None)
        follower = self._followers.pop(unit_id, None)
        if follower is not None:
            follower.cancel()

    async def _launch_shim(self, unit_id: str, request: dict[str, Any]) -> Record:
        """Creates the directories, launches a shim with the request and the log options, and returns the record."""
        directory = self._unit_directory(unit_id)
        for path in (self._units_dir, self._log_dir):
            with contextlib.suppress(OSError):  # the launcher reports what is really in the way
                path.mkdir(mode=0o750, parents=True, exist_ok=True)
        request |= {"log": str(self._log_path(unit_id))}
        request |= {"log_max_bytes": self._log_max_bytes, "log_keep": self._log_keep}
        return await launch_shim(directory, request)

    def _unit_directory(self, unit_id: str) -> Path:
        """Returns the unit's runtime directory. Raises ``UnitError`` for an invalid id."""
        if not _UNIT_ID.fullmatch(unit_id):
            raise UnitError(f"{unit_id!r} is not a unit's id", code="unit.unknown")
        return self._units_dir / unit_id

    def _log_path(self, unit_id: str) -> Path:
        return self._log_dir / f"{self._unit_directory(unit_id).name}.log"

    def _unit_lock(self, unit_id: str) -> asyncio.Lock:
        return self._locks.setdefault(unit_id, asyncio.Lock())


def to_process(record: Record) -> UnitProcess:
    """Converts a shim record to a ``UnitProcess``."""
    ended = record["exit"]
    if ended is not None:  # by name: a later shim may write more
        ended = ProcessExit(ended["code"], ended["signal"], ended["at_unix_seconds"], ended["requested"])
    return UnitProcess(
        unit_id=record["unit_id"],
        instance=record["instance"],
        pid=record["pid"],
        started_unix_seconds=record["started_unix_seconds"],
        spec_digest=record["spec_digest"],
        exit=ended,
        note=record.get("note", ""),
    )


# -- Waits for a change of one file, with inotify.


class FileWatch:
    """An inotify watch on one file. So that no change is missed, call ``arm``, read the file, then ``wait``."""

    def __init__(self, path: Path) -> None:
        self._path = os.fsencode(path)
        self._fd: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._armed = False

    def arm(self) -> None:
        """Watches the file that has the path now. Blocking: call it in a thread."""
        events = _IN_MODIFY | _IN_ATTRIB | _IN_MOVE_SELF
        self._armed = _libc.inotify_add_watch(self._fd, self._path, events) >= 0

    async def wait(self, timeout_seconds: float) -> None:
        """Waits for a change or the timeout; returns at once if the file is missing or inotify's limits are reached."""
        if not self._armed:
            return
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()
        loop.add_reader(self._fd, changed.set)
        try:
            if await wait_for_event(changed, timeout_seconds):
                os.read(self._fd, 4096)
        finally:
            loop.remove_reader(self._fd)

    def close(self) -> None:
        fd = self._fd
        self._fd = -1
        if fd >= 0:
            os.close(fd)
