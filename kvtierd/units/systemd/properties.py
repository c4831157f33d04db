"""Converts a unit specification to transient service properties, and service properties to a run.

Property names and types are those of ``org.freedesktop.systemd1.Unit`` and ``.Service`` (systemd 243 and later).
"""

import dataclasses
import glob
import os
import re
import shutil
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvtierd.base.processes import SLICE
from kvtierd.errors import UnitError
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import UnitSpec
from kvtierd.quantities import parse_cpu_list
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.guard import GUARD_VARIABLES, guarded_argv

if TYPE_CHECKING:  # dbus_fast takes 3 MB, which a daemon without systemd does not need
    from dbus_fast.signature import Variant

# An empty slice that divides a shutdown of the host: engines stop before it, the pool after it. Units cannot name each
# other for that, since systemd never unloads a unit that another one names.
DRAINED_SLICE = "kvtierd-drained.slice"
# Another, which kvtierd.service names: the daemon drains the pool and ends before it, and all units stop after it.
SUPERVISED_SLICE = "kvtierd-supervised.slice"
SUFFIX = ".service"
WATCHDOG_USEC = 10_000_000
UNLIMITED = 2**64 - 1  # systemd's "infinity"
LOG_BURST_LINES = 100_000  # in 30 s; journald's own 10,000 would drop lines that a driver needs
# A unit runs as it should without these, so a systemd that does not know one gets the others.
_OPTIONAL = frozenset({
    "CollectMode", "LogRateLimitBurst", "LogRateLimitIntervalUSec", "StartLimitIntervalUSec", "SyslogLevelPrefix",
    "TasksMax",
})  # fmt: skip
_UNKNOWN = re.compile(r"Cannot set property (\w+), or unknown property")
_UNIT_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,127}")
# Must match ``ServiceMarker.text``, which must not change: units keep running through an upgrade.
_MARKER = re.compile(r"kvtierd unit of (?P<owner>.+) \(spec (?P<digest>\S*), start (?P<token>[0-9a-f]+)\)")
# What systemd adds to the environment of a service by itself, up to version 257.
_ADDED_VARIABLES = frozenset({
    "CACHE_DIRECTORY", "CONFIGURATION_DIRECTORY", "CREDENTIALS_DIRECTORY", "FDSTORE", "HOME",
    "INVOCATION_ID", "JOURNAL_STREAM", "LANG", "LISTEN_FDNAMES", "LISTEN_FDS", "LISTEN_PID",
    "LISTEN_PIDFDID", "LOGNAME", "LOGS_DIRECTORY", "MAINPID", "MANAGERPID", "MEMORY_PRESSURE_WATCH",
    "MEMORY_PRESSURE_WRITE", "NOTIFY_SOCKET", "PATH", "RUNTIME_DIRECTORY", "SHELL", "STATE_DIRECTORY",
    "SYSTEMD_EXEC_PID", "SYSTEMD_PROC_CMDLINE", "TERM", "USER", "WATCHDOG_PID", "WATCHDOG_USEC",
    "XDG_RUNTIME_DIR",
})  # fmt: skip
_LOADERS = ("/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1")
_CLD_EXITED = 1  # of waitid(2); 2 and 3: killed by a signal, without and with a core
# EXIT STATUS of a service whose main process could not be set up (systemd.exec(5)); those that no retry can fix.
_SETUP_STATUS = {
    200: "the working directory cannot be entered",
    203: "the program cannot be executed",
    216: "the group is not known or cannot be taken",
    217: "the user is not known",
}
_SETUP_STATUSES = range(200, 246)


@dataclasses.dataclass(frozen=True, slots=True)
class ServiceMarker:
    """Identifies a service as ours; stored in its description.

    ``owner`` is the daemon's runtime directory: two daemons on one host do not touch each other's units.
    ``token`` is new for each start.
    """

    owner: str
    digest: str
    token: str

    def text(self) -> str:
        """Returns the marker as a unit description, which ``systemctl`` shows and which outlives reloads of systemd."""
        return f"kvtierd unit of {self.owner} (spec {self.digest}, start {self.token})"


def parse_marker(description: str) -> ServiceMarker | None:
    """Returns the marker in a unit's description; ``None`` if the unit is not kvtierd's."""
    match = _MARKER.fullmatch(description)
    return ServiceMarker(**match.groupdict()) if match else None


def service_name(unit_id: str) -> str:
    """Returns the id with ``.service`` appended. Raises ``UnitError`` (``unit.unknown``) for an invalid id."""
    if not _UNIT_ID.fullmatch(unit_id):
        raise UnitError(f"{unit_id!r} is not a unit's id", code="unit.unknown")
    return unit_id + SUFFIX


def object_path(service: str) -> str:
    """Returns the unit's D-Bus path: all but letters and digits is written as ``_xx``, a leading digit too."""
    escaped = ""
    for index, byte in enumerate(service.encode()):
        character = chr(byte)
        is_leading_digit = index == 0 and character.isdigit()
        is_plain = character.isascii() and character.isalnum() and not is_leading_digit
        escaped += character if is_plain else f"_{byte:02x}"
    return f"/org/freedesktop/systemd1/unit/{escaped}"


def transient_properties(
    spec: UnitSpec,
    marker: ServiceMarker,
    program: str,
    *,
    stop_signal: int,
    environment_file: Path,
    manager_variables: Collection[str] = (),
) -> list[tuple[str, Variant]]:
    """Returns the properties to pass to ``StartTransientUnit``.

    A unit with ``guard_file`` runs under the lease guard. systemd's own variables are unset, unless ``spec.env`` has
    them.

    Every user of the host can read the properties over D-Bus, so they have no value of a variable.

    Args:
        spec: The unit. ``after`` is not passed on: systemd never unloads a unit that another one names there.
        marker: Becomes the description.
        program: The path of ``argv[0]``, absolute.
        stop_signal: The number of ``spec.stop.signal``.
        environment_file: Has ``spec.env``.
        manager_variables: Names in systemd's own environment block, which units would inherit.
    """
    from dbus_fast.signature import Variant

    unset = sorted((_ADDED_VARIABLES | set(manager_variables)) - spec.env.keys() - _guard_variables(spec))
    argv = spec.argv
    executable = program
    if spec.guard_file is not None:
        argv = guarded_argv(spec.guard_file, (program, *spec.argv[1:]))
        executable = argv[0]
    # "$" doubled: "${X}" in an argument is the engine's business, not systemd's. ExecStartEx has a flag for that, but
    # systemd 252 cannot read its own file of such a unit again, and after a daemon-reload the unit has no command.
    escaped_argv = [argument.replace("$", "$$") for argument in argv]
    command = [executable, escaped_argv, False]  # False: its failure is not ignored
    properties = [
        ("Description", Variant("s", marker.text())),
        # Kept until its end has been read and written down; then the backend unloads it.
        ("RemainAfterExit", Variant("b", True)),
        ("CollectMode", Variant("s", "inactive")),
        ("Slice", Variant("s", SLICE)),
        ("Type", Variant("s", "exec")),
        ("Restart", Variant("s", "no")),  # the supervisor decides
        ("StartLimitIntervalUSec", Variant("t", 0)),  # else the starts of a pinned unit may add up
        ("ExecStart", Variant("a(sasb)", [command])),
        ("WorkingDirectory", Variant("s", spec.cwd)),
        # systemd takes the path for a pattern. False: nothing starts without the file.
        ("EnvironmentFiles", Variant("a(sb)", [[glob.escape(str(environment_file)), False]])),
        ("UnsetEnvironment", Variant("as", unset)),
        # mixed: the signal to the main process, which may drain, SIGKILL to whatever is left of the group.
        ("KillMode", Variant("s", "mixed")),
        ("KillSignal", Variant("i", stop_signal)),
        ("SendSIGKILL", Variant("b", True)),
        ("TimeoutStopUSec", Variant("t", int(spec.stop.timeout_seconds * 1_000_000))),
        # Less than ``watch.START_LIMIT_SECONDS``, so that systemd gives up before the daemon does.
        ("TimeoutStartUSec", Variant("t", 20_000_000)),
        ("StandardInput", Variant("s", "null")),
        ("StandardOutput", Variant("s", "journal")),
        ("StandardError", Variant("s", "inherit")),
        ("SyslogIdentifier", Variant("s", spec.id)),
        ("SyslogLevelPrefix", Variant("b", False)),
        ("LogRateLimitIntervalUSec", Variant("t", 30_000_000)),
        ("LogRateLimitBurst", Variant("u", LOG_BURST_LINES)),
        ("UMask", Variant("u", 0o022)),
        ("IgnoreSIGPIPE", Variant("b", False)),
        ("LimitMEMLOCK", Variant("t", UNLIMITED)),
        ("LimitMEMLOCKSoft", Variant("t", UNLIMITED)),
        ("TasksMax", Variant("t", UNLIMITED)),
        ("OOMScoreAdjust", Variant("i", 0)),
        *((name, Variant("as", units)) for name, units in _stop_order_dependencies(spec).items() if units),
    ]
    if spec.guard_file is None:
        properties.append(("NotifyAccess", Variant("s", "none")))
    else:
        properties += [
            ("NotifyAccess", Variant("s", "all")),  # the guard is not the main process
            ("WatchdogUSec", Variant("t", WATCHDOG_USEC)),  # until the guard sets its own timeout
            ("WatchdogSignal", Variant("i", 9)),
        ]
    resources = spec.resources
    if resources.cpus:
        properties.append(("CPUAffinity", Variant("ay", cpu_mask(resources.cpus))))
    if resources.nice:
        properties.append(("Nice", Variant("i", resources.nice)))
    if resources.memory_max_bytes is not None:
        properties.append(("MemoryMax", Variant("t", resources.memory_max_bytes)))
    if spec.user is not None:
        properties.append(("User", Variant("s", spec.user)))
        if spec.disks:
            properties += _disk_access_properties(spec, spec.user)
    return properties


def without_refused_property(
    properties: list[tuple[str, Variant]], refusal: str
) -> list[tuple[str, Variant]] | None:
    """Returns the properties without the optional property that systemd refused; ``None`` for any other refusal."""
    unknown = _UNKNOWN.search(refusal)
    if unknown is None or unknown[1] not in _OPTIONAL.intersection(name for name, _ in properties):
        return None
    return [(name, value) for name, value in properties if name != unknown[1]]


def _disk_access_properties(spec: UnitSpec, user: str) -> list[tuple[str, Variant]]:
    """Returns the properties that put the user in each disk's access control list while the unit runs.

    The group ``disk`` would open all disks, and udev may undo a chown. A bind mount would give the unit a mount namespace,
    which the Ascend driver takes for a container that owns every card.
    """
    from dbus_fast.signature import Variant

    script = [os.path.realpath(sys.executable), "-I", str(Path(__file__).with_name("disk_access.py"))]
    return [
        ("PermissionsStartOnly", Variant("b", True)),  # these commands run as root
        ("ExecStartPre", _build_exec_value([[*script, "grant", user, *spec.disks]])),
        ("ExecStopPost", _build_exec_value([[*script, "revoke", user, *spec.disks]])),
    ]


def _build_exec_value(commands: list[list[str]]) -> Variant:
    """Returns an ``Exec*`` value that runs each command without the unit's environment and library path.

    That path may name directories of the unit's user.
    """
    from dbus_fast.signature import Variant

    loader = next(path for path in _LOADERS if Path(path).exists())
    clean = [loader, "--library-path", "/usr/lib", "/usr/bin/env", "-i"]
    return Variant("a(sasb)", [[loader, [*clean, *argv], False] for argv in commands])


def _stop_order_dependencies(spec: UnitSpec) -> dict[str, list[str]]:
    """Returns the dependencies, by property name, that stop engines and gateways before the pool.

    At a shutdown, systemd stops a unit before the units that it is ``After``.
    """
    docker = ["docker.service", "containerd.service"] if container_of(spec.argv) else []
    if spec.kind in {"engine", "gateway"}:
        return {"Wants": [DRAINED_SLICE], "After": [DRAINED_SLICE, *docker], "Before": [SUPERVISED_SLICE]}
    return {"Before": [DRAINED_SLICE, SUPERVISED_SLICE], "After": docker}


def _guard_variables(spec: UnitSpec) -> frozenset[str]:
    """Returns the environment variables that the lease guard needs; empty for a unit without a guard."""
    return frozenset(GUARD_VARIABLES) if spec.guard_file is not None else frozenset()


def cpu_mask(cpus: str) -> bytes:
    """Returns a CPU list as systemd's bit mask: bit n % 8 of byte n // 8 is CPU n."""
    numbers = parse_cpu_list(cpus)
    # ``parse_cpu_list`` returns sorted numbers, and at least one.
    mask = bytearray(numbers[-1] // 8 + 1)
    for number in numbers:
        mask[number // 8] |= 1 << number % 8
    return bytes(mask)


def find_own_marker(properties: Mapping[str, Any], owner: str) -> ServiceMarker | None:
    """Returns the marker of a loaded unit of this daemon, even if systemd now rejects its settings; else ``None``."""
    if not is_loaded(properties) or properties.get("Slice", SLICE) != SLICE:
        return None
    marker = parse_marker(str(properties.get("Description", "")))
    return marker if marker is not None and marker.owner == owner else None


def is_loaded(properties: Mapping[str, Any]) -> bool:
    """Returns whether systemd has a unit, or a file that would define one, under this name; False for a leftover."""
    return str(properties.get("LoadState", "not-found")) != "not-found" and not is_leftover(properties)


def is_leftover(properties: Mapping[str, Any]) -> bool:
    """Returns whether this is a pinned transient unit without its file, which systemd has tried to load again."""
    broken = properties.get("LoadState") == "bad-setting" and properties.get("ActiveState") == "inactive"
    return broken and bool(properties.get("Transient")) and not properties.get("FragmentPath")


def has_ended(properties: Mapping[str, Any]) -> bool:
    """Returns whether the main process is gone and systemd waits for nothing of the unit any more.

    "exited" can still have processes that the main process left behind.
    """
    if properties.get("ActiveState") in {"inactive", "failed"}:
        return True
    return str(properties.get("SubState")) == "exited"


def process_of(
    unit_id: str,
    properties: Mapping[str, Any],
    marker: ServiceMarker,
    exit_: ProcessExit | None = None,
    note: str = "",
) -> UnitProcess:
    """Converts service properties to a ``UnitProcess``, which counts as running unless ``exit_`` is given.

    A running unit without ``note`` gets a note if the memory limit is not enforced.
    """
    if exit_ is None and not note and _is_memory_limit_ignored(properties):
        note = "memory_max is not enforced: systemd has no memory controller on this host"
    return UnitProcess(
        unit_id=unit_id,
        instance=instance_of(properties),
        pid=int(properties.get("MainPID") or properties.get("ExecMainPID") or 0),
        started_unix_seconds=properties.get("ExecMainStartTimestamp", 0) / 1_000_000,
        spec_digest=marker.digest,
        exit=exit_,
        note=note,
    )


def _is_memory_limit_ignored(properties: Mapping[str, Any]) -> bool:
    """Returns whether MemoryMax is set but no usage is reported, as on a host without a memory controller."""
    limit = properties.get("MemoryMax", UNLIMITED)
    used = properties.get("MemoryCurrent")
    return limit != UNLIMITED and used == UNLIMITED


def instance_of(properties: Mapping[str, Any]) -> str:
    """Returns the run's InvocationID as 32 hexadecimal digits; empty when there was no run."""
    return bytes(properties.get("InvocationID", b"")).hex()


def exit_of(properties: Mapping[str, Any], *, now: float, requested: bool) -> ProcessExit:
    """Returns how the main process ended; without code and signal if systemd does not know.

    ``now`` (Unix seconds) is used only if systemd has no time for the exit.
    """
    code = int(properties.get("ExecMainCode", 0))
    status = int(properties.get("ExecMainStatus", 0))
    at = properties.get("ExecMainExitTimestamp", 0) / 1_000_000 or now
    if code == 0:
        return ProcessExit(None, None, at, requested)
    if code == _CLD_EXITED:
        return ProcessExit(status, None, at, requested)
    return ProcessExit(None, status, at, requested)


def setup_problem(properties: Mapping[str, Any]) -> tuple[str, bool] | None:
    """Returns why the main process could not be set up, and whether that is permanent.

    Returns ``None`` if the process ran or this is unknown.
    """
    status = int(properties.get("ExecMainStatus", 0))
    if int(properties.get("ExecMainCode", 0)) != _CLD_EXITED or status not in _SETUP_STATUSES:
        return None
    if status in _SETUP_STATUS:
        return _SETUP_STATUS[status], True
    return f"systemd could not set it up (status {status})", False


def resolve_program(spec: UnitSpec) -> str:
    """Returns the absolute path of ``argv[0]``, found as a shell would: in the unit's own PATH.

    A path with a slash is not checked for existence.

    Raises:
        UnitError: ``unit.exec``: no command, no such program in PATH, or a zero byte in an argument or variable.
    """
    if not spec.argv:
        raise UnitError(f"{spec.id} has no command", code="unit.exec")
    if any("\0" in text for text in (*spec.argv, *spec.env, *spec.env.values(), spec.cwd)):
        raise UnitError(f"an argument or a variable of {spec.id} holds a zero byte", code="unit.exec")
    first = spec.argv[0]
    if "/" in first:
        return os.path.normpath(Path(spec.cwd) / first)
    program = shutil.which(first, path=spec.env.get("PATH", os.defpath))
    if program is None:
        raise UnitError(f"there is no program {first!r} for {spec.id}", code="unit.exec")
    return str(Path(program).absolute())
