"""Tracks the systemd state of one daemon's units: read over D-Bus and updated by signals."""

import asyncio
import builtins
import contextlib
import signal as signals
import socket
import time
from pathlib import Path
from typing import Any

from kvtierd.base.tasks import suppress_and_log, wait_for_event
from kvtierd.errors import UnitError
from kvtierd.units.systemd.bus import MANAGER, SystemdBus, SystemdRefusedError
from kvtierd.units.systemd.errors import stuck_unit_error
from kvtierd.units.systemd.files import TRANSIENT
from kvtierd.units.systemd.properties import SUFFIX, find_own_marker, has_ended, object_path, service_name

# More than the ``TimeoutStartUSec`` that ``properties.py`` sets, so that systemd gives up first.
START_LIMIT_SECONDS = 25.0
UNLOAD_LIMIT_SECONDS = 5.0
PINNED_SECONDS = 0.25  # an inactive unit that nothing refers to is dropped at once
KILL_LIMIT_SECONDS = 15.0  # after SIGKILL
POLL_SECONDS = 0.5  # only in case a signal of systemd's was missed
KEPT_JOB_RESULTS = 64
CGROUPS_AGENT = Path("/run/systemd/cgroups-agent")

Properties = dict[str, Any]


class ServiceWatch:
    """The services of one daemon.

    Args:
        owner: The daemon's runtime directory, as it stands in the units' descriptions.

    Attributes:
        changed: Set when something of a unit changed; whoever waits for it clears it.
    """

    def __init__(self, owner: str) -> None:
        self.bus = SystemdBus(self._on_signal, self._on_gap)
        self.changed = asyncio.Event()
        self._owner = owner
        self._cached_properties: dict[str, Properties] = {}  # as last read, updated by signals
        self._stale: set[str] = set()
        self._units_of_paths: dict[str, str] = {}
        # By job path, oldest first. Kept because a result can arrive before ``wait_job`` is called.
        self._job_results: dict[str, str] = {}
        # Set together with ``changed``. Starts and stops clear this one, so they hide no change from the supervisor.
        self._signalled = asyncio.Event()

    # --- reading ---

    def last_seen(self, unit_id: str) -> Properties | None:
        """Returns the cached properties, possibly stale; ``None`` if never read. Signals update the dict in place."""
        return self._cached_properties.get(unit_id)

    def is_fresh(self, unit_id: str) -> bool:
        """Returns whether ``last_seen`` is current: the bus is connected and no signal has arrived since the read."""
        return unit_id in self._cached_properties and unit_id not in self._stale and self.bus.connected

    def forget(self, unit_id: str) -> None:
        """Drops the cached properties of this unit."""
        self._cached_properties.pop(unit_id, None)

    async def list_units(self) -> builtins.list[str]:
        """Returns the ids of all loaded ``kvtier-*`` services, including other daemons' services.

        Raises ``UnitError`` (``unit.denied``) if systemd refuses.
        """
        try:
            (units,) = await self.bus.call_manager("ListUnitsByPatterns", "asas", [], [f"kvtier-*{SUFFIX}"])
        except SystemdRefusedError as error:
            raise UnitError("systemd does not list its units", why=error.text, code="unit.denied") from error
        return [str(unit[0]).removesuffix(SUFFIX) for unit in units]

    async def read(self, unit_id: str, *, load: bool = False) -> Properties:
        """Fetches, caches and returns the unit's properties, and subscribes to changes; empty if it is not loaded.

        Raises ``UnitError`` (``unit.denied``) if systemd refuses.

        ``load``: look for a unit file too. Use sparingly: systemd unloads such a unit at once and broadcasts that.
        """
        path = object_path(service_name(unit_id))
        self._units_of_paths[path] = unit_id
        # Subscribe before reading, so that no change falls between the two.
        await self.bus.watch(path)
        # Before the calls, not after: a signal that arrives during them must leave the unit stale.
        self._stale.discard(unit_id)
        try:
            if not load:
                await self.bus.call_manager("GetUnit", "s", service_name(unit_id))
            properties = await self.bus.properties(path)
        except SystemdRefusedError as error:
            if error.name not in {"NoSuchUnit", "UnknownObject"}:
                raise UnitError(
                    f"systemd does not show {unit_id}", why=error.text, code="unit.denied"
                ) from error
            properties = {}
        except BaseException:
            self._stale.add(unit_id)
            raise
        self._cached_properties[unit_id] = properties
        return properties

    async def confirm_ended(self, unit_id: str, properties: Properties) -> bool:
        """Returns whether the run has ended, and notifies systemd if systemd still waits for an empty cgroup.

        With the older control groups (v1) in a container the kernel does not tell systemd that a group is empty, and it
        would wait for the time-out of a unit whose processes are all gone. So it is told here.
        """
        if has_ended(properties):
            return True
        waits = properties.get("ActiveState") == "deactivating" and not properties.get("MainPID")
        if not waits or await self.list_processes(unit_id):
            return False
        notify_empty_cgroup(str(properties.get("ControlGroup", "")))
        return True

    async def list_processes(self, unit_id: str) -> builtins.list[tuple[int, str]]:
        """Returns the pid and command of each process in the unit's cgroup; empty if the unit is gone."""
        try:
            (processes,) = await self.bus.call_manager("GetUnitProcesses", "s", service_name(unit_id))
        except SystemdRefusedError:  # gone
            return []
        return [(int(pid), str(command)) for _group, pid, command in processes if pid]

    async def signal(self, unit_id: str, who: str, signum: int) -> None:
        """Signals ``main`` or ``all`` processes; nothing happens when there are none.

        Raises ``UnitError`` (``unit.denied``) if access is denied; systemd's other refusals are ignored.
        """
        try:
            await self.bus.call_manager("KillUnit", "ssi", service_name(unit_id), who, int(signum))
        except SystemdRefusedError as error:
            if error.name == "AccessDenied":
                raise UnitError(
                    f"systemd does not let us signal {unit_id}", why=error.text, code="unit.denied"
                ) from error
            # else nothing is left that could be signalled

    async def kill_left_behind(self, unit_id: str) -> int:
        """Kills the processes that outlived the main process, waits for their end, and returns their count.

        Raises ``UnitError`` (``unit.stuck``) if any survives ``KILL_LIMIT_SECONDS``.
        """
        left = await self.list_processes(unit_id)
        count = len(left)
        deadline = time.monotonic() + KILL_LIMIT_SECONDS
        while left:
            await self.signal(unit_id, "all", signals.SIGKILL)
            await asyncio.sleep(0.02)
            left = await self.list_processes(unit_id)
            if left and time.monotonic() > deadline:
                raise stuck_unit_error(unit_id, left)
        return count

    # --- starting and unloading ---

    async def wait_job(self, unit_id: str, job: str) -> str:
        """Waits for the job's result (``done``, ``failed`` ...); empty if its signal was missed.

        Raises ``UnitError`` after ``START_LIMIT_SECONDS``.
        """
        deadline = time.monotonic() + START_LIMIT_SECONDS
        while True:
            # Cleared before the check, so that a result that arrives after it ends the wait.
            self._signalled.clear()
            if job in self._job_results:
                return self._job_results.pop(job)
            signalled = await self.wait_signal(POLL_SECONDS)
            if not signalled or not job:
                properties = await self.read(unit_id)
                pending = _has_job(properties) or properties.get("ActiveState") == "activating"
                if not pending:
                    return self._job_results.pop(job, "")
            if time.monotonic() > deadline:
                raise UnitError(
                    f"systemd has not started {unit_id} after {START_LIMIT_SECONDS:.0f} s", code="unit.start"
                )

    async def unload(self, unit_id: str, *, keep_pinned: bool = False) -> None:
        """Makes systemd drop an ended unit, and waits until the name is free.

        Does nothing for a running or foreign unit. Raises ``UnitError`` after ``UNLOAD_LIMIT_SECONDS``.

        A unit that another one names (After=, Wants=) is pinned: dropping it takes a reload of systemd. With
        ``keep_pinned`` it is left inactive.
        """
        inactive_since: float | None = None
        service = service_name(unit_id)
        deadline = time.monotonic() + UNLOAD_LIMIT_SECONDS
        while True:
            properties = await self.read(unit_id)
            if find_own_marker(properties, self._owner) is None or not await self.confirm_ended(
                unit_id, properties
            ):
                return
            if properties.get("ActiveState") != "inactive" or _has_job(properties):
                inactive_since = None
            elif keep_pinned:
                return
            elif inactive_since is None:
                inactive_since = time.monotonic()
            elif time.monotonic() - inactive_since >= PINNED_SECONDS:
                await self.remove_definition(unit_id)
                return
            with suppress_and_log(f"unloading {service}", SystemdRefusedError):
                if properties.get("ActiveState") == "failed":
                    await self.bus.call_manager("ResetFailedUnit", "s", service)
                elif properties.get("SubState") == "exited":
                    await self.bus.call_manager("StopUnit", "ss", service, "replace")
            if time.monotonic() > deadline:
                raise UnitError(f"systemd does not unload {service}", code="unit.start")
            await asyncio.sleep(0.005 if has_ended(properties) else 0.1)

    async def remove_definition(self, unit_id: str) -> None:
        """Deletes a pinned unit's file and reloads systemd, which frees the name. Raises ``UnitError`` on failure.

        systemd has no call for that, but reuses a name whose file is gone.
        """
        file = TRANSIENT / service_name(unit_id)
        try:
            file.unlink(missing_ok=True)
            await self.bus.call_manager("Reload")
        except (OSError, SystemdRefusedError) as error:
            raise UnitError(
                f"systemd keeps {file.name} loaded because another unit names it, and it cannot be removed",
                why=str(error),
                hint=f"rm -f {file}; systemctl daemon-reload. kvtierd.service needs ReadWritePaths={TRANSIENT}",
                code="unit.start",
            ) from error
        await self.read(unit_id)

    async def manager_variables(self) -> builtins.list[str]:
        """Returns the names in systemd's own environment, which every service inherits.

        Raises ``UnitError`` (``unit.denied``) if systemd refuses.
        """
        try:
            (environment,) = await self.bus.call(
                "/org/freedesktop/systemd1",
                "org.freedesktop.DBus.Properties",
                "Get",
                "ss",
                [MANAGER, "Environment"],
            )
        except SystemdRefusedError as error:
            raise UnitError(
                "systemd does not show its environment", why=error.text, code="unit.denied"
            ) from error
        return [str(entry).partition("=")[0] for entry in environment]

    # --- signals ---

    def _on_signal(self, path: str, member: str, body: builtins.list[Any]) -> None:
        """Caches a watched unit's changed properties or job result, marks the unit stale and wakes the waiters."""
        if member == "PropertiesChanged":
            unit_id = self._units_of_paths.get(path)
            if unit_id is None:
                return
            _interface, changed_properties, *_ = body
            self._cached_properties.setdefault(unit_id, {}).update(changed_properties)
        elif member == "JobRemoved":
            _job_id, job, service, result = body
            unit_id = str(service).removesuffix(SUFFIX)
            if unit_id not in self._cached_properties:
                return
            self._job_results[str(job)] = str(result)
            while len(self._job_results) > KEPT_JOB_RESULTS:
                del self._job_results[next(iter(self._job_results))]
        elif member in {"UnitNew", "UnitRemoved"}:
            unit_id = str(body[0]).removesuffix(SUFFIX)
            if unit_id not in self._cached_properties:
                return
        else:
            return
        self._stale.add(unit_id)
        self._signalled.set()
        self.changed.set()

    def _on_gap(self) -> None:
        """Marks all units stale and wakes the waiters, since signals may have been missed."""
        self._stale |= self._cached_properties.keys()
        self._signalled.set()
        self.changed.set()

    def clear_signal(self) -> None:
        """Resets the event that ``wait_signal`` waits for.

        Call it before reading, so that a signal that arrives during the read is not missed.
        """
        self._signalled.clear()

    async def wait_signal(self, seconds: float) -> bool:
        """Waits until a signal from systemd has arrived since ``clear_signal``; returns False on timeout."""
        return await wait_for_event(self._signalled, seconds)


def _has_job(properties: Properties) -> bool:
    """Returns whether the unit has a pending job. ``Job`` has the job's id, which is 0 for none, and path."""
    job_id, *_ = properties.get("Job", [0])
    return bool(job_id)


def notify_empty_cgroup(control_group: str, agent: Path = CGROUPS_AGENT) -> None:
    """Notifies systemd of an empty cgroup as ``systemd-cgroups-agent`` does; systemd verifies it.

    There is no such socket where only control groups v2 are used.
    """
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.setblocking(False)
        sender.sendto(control_group.encode(), str(agent))
