"""Checks of kvtierd's systemd unit files and drop-ins, and of the services that it depends on."""

import asyncio
import os
import re
from collections.abc import Iterable
from typing import Final

from kvtierd.base.wording import pluralize
from kvtierd.checks import (
    COMMAND_SECONDS,
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.command_lines.unit_file import Assignment, Unit, is_on
from kvtierd.doctor.processes import CONF_VARIABLES, Process, host_processes, user_processes
from kvtierd.doctor.unit_files import read_unit
from kvtierd.host.service_runner import COMMANDS_DIRECTORY, ServiceRunner
from kvtierd.host.view import HostView
from kvtierd.units.backend_choice import MIN_SYSTEMD_VERSION

GROUP = Group("systemd")
SERVICE: Final = "kvtierd.service"
HUGEPAGES_SERVICE: Final = "kvtierd-hugepages.service"
# What transient units of kvtierd are called: systemd looks for drop-ins under every prefix that ends with a dash.
ENGINE_UNITS: Final = "kvtier-engine-x.service"
ENGINE_DROP_INS: Final = ("service.d", "kvtier-.service.d", "kvtier-engine-.service.d")
HUGEPAGE_PATHS: Final = ("/sys/kernel/mm/hugepages", "/proc/sys/vm")

# Sandboxing options that block access which the daemon needs, each with its consequence.
HARMFUL_SWITCHES: Final = {
    "ProtectKernelTunables": "makes /proc/sys and /sys read-only: hugepages cannot be reserved (EROFS)",
    "PrivateDevices": "hides /dev/davinci* and the disks",
    "PrivateNetwork": "cuts it off from engines, the MetaService and other nodes",
    "PrivateUsers": "hides the owners of processes and files",
    "MemoryDenyWriteExecute": "breaks programs that generate code at run time, such as interpreters of engines",
    "DynamicUser": "takes away root, without which no unit is started",
}
HARMFUL_VALUES: Final = {
    "ProtectProc": ({"invisible", "noaccess"}, "hides who holds a card or a port"),
    "ProcSubset": ({"pid"}, "hides /proc/meminfo and /proc/sys"),
    "ProtectHome": ({"yes", "true", "tmpfs", "1", "on"}, "hides interpreters and models in /root and /home"),
    "DevicePolicy": ({"strict"}, "closes /dev/null and /dev/urandom, unless each is allowed"),
}
UNIT_SWITCHES: Final = ("PrivateDevices", "PrivateNetwork", "MemoryDenyWriteExecute", "PrivateUsers")
UNIT_NAMESPACES: Final = (
    "ProtectSystem", "ProtectHome", "PrivateMounts", "ReadOnlyPaths", "InaccessiblePaths", "BindPaths", "BindReadOnlyPaths",
)  # fmt: skip


@GROUP.check(
    "running",
    title="Init system",
    why="Under systemd each unit is a service with its own cgroup, which outlives the daemon and is stopped as a"
    " whole. Otherwise a shim process supervises each unit.",
    fix='upgrade systemd, or set [daemon] backend = "shim"; shims are normal in a container',
)
async def check_init_system(context: CheckContext) -> Outcome:
    """Process 1 is a systemd recent enough to run units as services.

    Warns of an older systemd. Without systemd, fails if ``[daemon] backend`` asks for it, and else gives a note.
    """
    if not context.view.exists("/run/systemd/system"):
        wanted = context.settings is not None and context.settings.daemon.backend == "systemd"
        return (fail if wanted else note)("process 1 is not systemd: each unit runs under a shim process")
    result = await context.run("systemctl", "--version")
    match = re.match(r"systemd (\d+)", result.stdout)
    if not match:
        return unknown(result.describe() or "systemctl does not say its version")
    version = int(match[1])
    return (
        ok(f"systemd {version}")
        if version >= MIN_SYSTEMD_VERSION
        else warn(f"systemd {version} is too old for units as services")
    )


@GROUP.check(
    "unit-file",
    title="kvtierd.service unit file",
    why="A full copy in /etc overrides the packaged unit, so changes from upgrades never take effect.",
    fix="systemctl edit kvtierd (a drop-in with the few lines that differ) in place of the copy; then systemctl daemon-reload",
)
def check_unit_file(context: CheckContext) -> Outcome:
    """No copy or drop-in overrides the packaged unit.

    Warns of a copy in /etc or /run, and notes drop-ins. Does not apply if the service is not installed.
    """
    unit = read_unit(context.view, SERVICE)
    if unit.file is None:
        return absent("kvtierd.service is not installed")
    if unit.file.startswith(("/etc/", "/run/")):
        return warn(f"{unit.file} hides the packaged unit")
    return note(f"drop-ins: {', '.join(unit.drop_ins)}") if unit.drop_ins else ok(unit.file)


@GROUP.check(
    "sandbox",
    title="Daemon sandbox",
    why="kvtierd reserves hugepages, inspects other users' processes and connects to engines. Common hardening"
    " options block these, with misleading errors. But the cards must stay closed: the driver gives a sandbox"
    " every card that is opened in it.",
    fix="remove the line from the drop-in it is in (systemctl cat kvtierd), then systemctl daemon-reload and restart kvtierd",
)
def check_daemon_sandbox(context: CheckContext) -> Outcome:
    """No sandboxing option of kvtierd's services blocks access that they need.

    Fails otherwise. Only warns of ``IPAddressDeny``, and of a ``DeviceAllow`` that opens the cards. Does not apply if
    neither service is installed.
    """
    outcomes = []
    looked = 0
    for name in (SERVICE, HUGEPAGES_SERVICE):
        unit = read_unit(context.view, name)
        if unit.file is not None or unit.drop_ins:
            looked += 1
            outcomes += _sandbox_problems(unit)
    return (
        worst(outcomes, "no option blocks the daemon")
        if looked
        else absent("kvtierd.service is not installed")
    )


def _sandbox_problems(unit: Unit) -> list[Outcome]:
    """Returns a failure for each option of the unit that blocks what the daemon needs.

    ``IPAddressDeny`` without ``IPAddressAllow``, and a ``DeviceAllow`` that opens the cards, give warnings.
    """
    outcomes = []
    for key, harm in HARMFUL_SWITCHES.items():
        assignment = unit.last(key)
        if is_on(assignment):
            outcomes.append(fail(_describe_assignment(assignment, harm)))
    for key, (bad, harm) in HARMFUL_VALUES.items():
        assignment = unit.last(key)
        if assignment is not None and assignment.value.lower() in bad:
            outcomes.append(fail(_describe_assignment(assignment, harm)))
    outcomes += [
        warn(_describe_assignment(allowed, "lets a plugin or probe take the cards away from containers"))
        for allowed in unit.all("DeviceAllow")
        if allowed.value.startswith(("char-*", "char-devdrv", "/dev/davinci"))
    ]
    user = unit.last("User")
    if user is not None and user.value not in {"root", "0"}:
        outcomes.append(
            fail(_describe_assignment(user, "cannot reserve hugepages or start units: that needs root"))
        )
    outcomes += [
        fail(_describe_assignment(root, "hides the paths in the settings"))
        for key in ("RootDirectory", "RootImage")
        if (root := unit.last(key)) is not None
    ]
    for assignment in (*unit.all("ReadOnlyPaths"), *unit.all("InaccessiblePaths")):
        paths = {path.lstrip("-+") for path in assignment.value.split()}
        needed_paths = sorted(paths & {*HUGEPAGE_PATHS, "/sys/kernel", "/sys/kernel/mm", "/proc"})
        if needed_paths:  # the shipped unit has /sys and /proc/sys, with the writable ones below them
            outcomes.append(
                fail(
                    _describe_assignment(
                        assignment, f"{', '.join(needed_paths)}: hugepages cannot be reserved (EROFS)"
                    )
                )
            )
    writable = {p.lstrip("-+") for a in unit.all("ReadWritePaths") for p in a.value.split()}
    closed = {p.lstrip("-+") for a in unit.all("ReadOnlyPaths") for p in a.value.split()}
    for parent, path in (("/sys", HUGEPAGE_PATHS[0]), ("/proc/sys", HUGEPAGE_PATHS[1])):
        if parent in closed and path not in writable:
            last = unit.all("ReadOnlyPaths")[-1]
            outcomes.append(
                fail(
                    f"{last.file}: {parent} is read-only and {path} is not in ReadWritePaths: no hugepages (EROFS)"
                )
            )
    denied = unit.all("IPAddressDeny")
    allowed = unit.all("IPAddressAllow")
    if denied and not allowed and "hugepages" not in (unit.file or ""):
        outcomes.append(warn(_describe_assignment(denied[-1], "cuts it off from engines and other nodes")))
    return outcomes


@GROUP.check(
    "commands",
    title="Commands of the service",
    why="The service runs npu-smi and docker through systemd-run, which a shell does not. If SELinux or a missing"
    " D-Bus prevents that, the plan works in a shell and is refused in the service.",
    fix=f"systemctl start dbus; under SELinux, restorecon -R {COMMANDS_DIRECTORY.parent}. Its policy hides some denials:"
    " run semodule -DB, this check, ausearch -m avc -ts recent and semodule -B",
)
async def check_service_commands(context: CheckContext) -> Outcome:
    """A service can run npu-smi and the container client through systemd-run, and gets their output.

    Fails if a unit file forbids writing the output, or a command works only outside a service. Under a running systemd,
    starts transient services to try that, and is unknown without root. Does not apply if neither service is installed.
    """
    view = context.view
    units = [read_unit(view, name) for name in (SERVICE, HUGEPAGES_SERVICE)]
    if all(unit.file is None for unit in units):
        return absent("kvtierd.service is not installed")
    if closed := next((unit for unit in units if not _may_write_output(unit)), None):
        return fail(
            f"{closed.file} may not write to {COMMANDS_DIRECTORY}, so it cannot run npu-smi",
            "give it the RuntimeDirectory lines of the packaged unit, then systemctl daemon-reload",
        )
    if not (view.live and view.exists("/run/systemd/system")):
        return ok("the unit files allow them; without a running systemd none is tried")
    if os.geteuid() != 0:
        return unknown("only root can try it")
    client = context.settings.node.container_client if context.settings else "docker"
    # SELinux gives each program its own rights. uname stands in on a host that has neither of the others.
    tried = (("uname",), ("npu-smi", "info", "-l"), (client, "--version"))
    outcomes = await asyncio.gather(*(_try_from_a_service(context, argv) for argv in tried))
    return worst(outcomes, "a service runs them and gets their output")


def _may_write_output(unit: Unit) -> bool:
    """Returns whether the unit's sandbox lets it write to the directory for commands' output.

    Only ``ProtectSystem=strict`` counts as a restriction.
    """
    protection = unit.last("ProtectSystem")
    if protection is None or protection.value != "strict":
        return True
    writable = [f"/run/{name}" for line in unit.all("RuntimeDirectory") for name in line.value.split()]
    writable += [path.lstrip("-+") for line in unit.all("ReadWritePaths") for path in line.value.split()]
    return any(COMMANDS_DIRECTORY.is_relative_to(path) for path in writable)


async def _try_from_a_service(context: CheckContext, argv: tuple[str, ...]) -> Outcome:
    """Runs the command from a sandboxed service and directly. Fails if only the direct run works.

    A timeout of the service's run then gives unknown instead. A command that works nowhere passes.
    """
    # SELinux allows a shell more than a service, so systemd-run is itself run by a sandboxed service.
    sandboxed = ServiceRunner(context.view.runner, ("NoNewPrivileges=yes", "ProtectSystem=strict"))
    from_service, from_here = await asyncio.gather(
        ServiceRunner(sandboxed).run(argv, timeout_seconds=COMMAND_SECONDS), context.run(*argv)
    )
    if from_service.ok and from_service.stdout:
        return ok("")
    if not (from_here.ok and from_here.stdout):
        return ok("")  # other checks name a program that is missing or fails everywhere
    if from_service.timed_out:
        return unknown(from_service.describe())
    return fail(from_service.describe() or f"{argv[0]}: its output does not reach a service")


@GROUP.check(
    "kill-mode",
    title="KillMode of daemon and engines",
    why="Without KillMode=process on the daemon, units under shims stop with it. With KillMode=process on an engine,"
    " its workers survive and hold the card, and the next start runs out of memory.",
    fix="remove KillMode= from the drop-in; kvtierd sets what each unit needs",
)
def check_kill_mode(context: CheckContext) -> Outcome:
    """Stopping the daemon spares its units; stopping an engine kills its workers.

    Warns if the daemon lacks ``KillMode=process``, and fails if a drop-in lets an engine's processes survive. Does not
    apply without the service or such drop-ins.
    """
    daemon_unit = read_unit(context.view, SERVICE)
    engines = read_unit(context.view, ENGINE_UNITS, ENGINE_DROP_INS)
    if daemon_unit.file is None and not engines.assignments:
        return absent("kvtierd.service is not installed")
    outcomes = []
    mode = daemon_unit.last("KillMode")
    if daemon_unit.file is not None and (mode is None or mode.value != "process"):
        harm = "stops units under shims together with the daemon"
        outcomes.append(_warn_of_option(daemon_unit, mode, harm, "sets no KillMode=process"))
    mode = engines.last("KillMode")
    if mode is not None and mode.value in {"process", "none"}:
        outcomes.append(
            fail(_describe_assignment(mode, "leaves an engine's workers alive, and they hold the card"))
        )
    kill = engines.last("SendSIGKILL")
    if kill is not None and not is_on(kill):
        outcomes.append(fail(_describe_assignment(kill, "leaves processes that ignore SIGTERM running")))
    return worst(outcomes, "process for the daemon, nothing changed for engines")


@GROUP.check(
    "life",
    title="Daemon supervision",
    why="Without Type=notify systemd counts it as ready at once, and a hung daemon stays hung without WatchdogSec. With PartOf= or"
    " BindsTo= every restart of the daemon, an upgrade too, stops all engines.",
    fix="remove the line from the drop-in (systemctl cat kvtierd)",
)
def check_supervision(context: CheckContext) -> Outcome:
    """``Type=notify``, ``WatchdogSec`` and ``Restart`` are set; no engine is bound to the daemon.

    Warns of each missing option, and fails for such a binding. Does not apply without the service or engines' drop-ins.
    """
    daemon_unit = read_unit(context.view, SERVICE)
    engines = read_unit(context.view, ENGINE_UNITS, ENGINE_DROP_INS)
    if daemon_unit.file is None and not engines.assignments:
        return absent("kvtierd.service is not installed")
    outcomes = []
    if daemon_unit.file is not None:
        kind = daemon_unit.last("Type")
        watchdog = daemon_unit.last("WatchdogSec")
        restart = daemon_unit.last("Restart")
        if kind is None or kind.value != "notify":
            harm = "does not report readiness; use Type=notify"
            outcomes.append(_warn_of_option(daemon_unit, kind, harm, "has no Type=notify"))
        if watchdog is None or re.fullmatch(r"0\w*|infinity", watchdog.value):
            harm = "disables the restart of a hung daemon"
            outcomes.append(_warn_of_option(daemon_unit, watchdog, harm, "has no WatchdogSec"))
        if restart is None or restart.value == "no":
            harm = "disables the restart of a crashed daemon"
            outcomes.append(_warn_of_option(daemon_unit, restart, harm, "has no Restart="))
    for unit, other in ((engines, "kvtierd"), (daemon_unit, "kvtier-")):
        for key in ("PartOf", "BindsTo", "Requires", "Requisite"):
            outcomes += [
                fail(_describe_assignment(a, "makes a daemon restart stop engines"))
                for a in unit.all(key)
                if other in a.value
            ]
    return worst(outcomes, "Type=notify, watchdog and restart are set; engines are independent")


@GROUP.check(
    "engine-sandbox",
    title="Engine sandbox",
    why="Drop-ins in service.d and for kvtier-*.service also apply to kvtierd's transient units. An engine with"
    " private devices finds no card, and one with a private /tmp cannot reach its peers.",
    fix="remove the line, or narrow the drop-in to the services that it is meant for",
)
def check_engine_sandbox(context: CheckContext) -> Outcome:
    """No drop-in hides devices, the network or /tmp from engines.

    Fails for an option of ``UNIT_SWITCHES``, and warns of ``PrivateTmp`` or a mount namespace. Does not apply without
    systemd.
    """
    if not context.view.exists("/run/systemd/system"):
        return absent("process 1 is not systemd")
    unit = read_unit(context.view, ENGINE_UNITS, ENGINE_DROP_INS)
    outcomes = []
    for key in UNIT_SWITCHES:
        assignment = unit.last(key)
        if is_on(assignment):
            outcomes.append(fail(_describe_assignment(assignment, HARMFUL_SWITCHES[key])))
    private_tmp = unit.last("PrivateTmp")
    if is_on(private_tmp):
        harm = "hides the sockets and lock in /tmp that MetaService and engines share"
        outcomes.append(warn(_describe_assignment(private_tmp, harm)))
    for key in UNIT_NAMESPACES:
        assignment = unit.last(key)
        if assignment and assignment.value.lower() not in {"", "no", "false", "off", "0"}:
            harm = "gives a unit a mount namespace, which takes all cards away from containers"
            outcomes.append(warn(_describe_assignment(assignment, harm)))
    return worst(outcomes, f"{len(unit.drop_ins)} drop-in(s)" if unit.drop_ins else "no drop-ins")


@GROUP.check(
    "memlock",
    title="Locked memory limit",
    why="Pool memory and device buffers are locked. Under a limit (often 64 KiB or 8 MiB) registering them fails, and"
    " the log reports a failed mapping.",
    fix="LimitMEMLOCK=infinity; in a container: --ulimit memlock=-1; for users of shims: memlock unlimited in /etc/security/limits.d",
)
async def check_memlock(context: CheckContext) -> Outcome:
    """The limit is infinite in unit files and running engines.

    Warns of a finite limit on locked memory. Only notes a limit that the daemon's unit leaves unset, or a process's
    limit in emulation.
    """
    processes = user_processes(await host_processes(context, required=False))
    return await context.look("systemd.memlock", lambda: _judge_memlock(context, processes))


def _judge_memlock(context: CheckContext, processes: Iterable[Process]) -> Outcome:
    """Reads the limits of the unit files, and of those processes that name a file of MemCache. Blocking."""
    view = context.view
    outcomes = []
    daemon_unit = read_unit(view, SERVICE)
    engines = read_unit(view, ENGINE_UNITS, ENGINE_DROP_INS)
    for unit in (daemon_unit, engines):
        limit = unit.last("LimitMEMLOCK")
        if limit is not None and limit.value != "infinity":
            outcomes.append(warn(_describe_assignment(limit, "is too low for the pool")))
    if daemon_unit.file is not None and daemon_unit.last("LimitMEMLOCK") is None:
        outcomes.append(note(f"{daemon_unit.file} sets no LimitMEMLOCK=infinity"))
    process_count = 0
    limited = dict[str, list[str]]()
    for process in processes:
        if CONF_VARIABLES.keys() & (process.env or {}).keys():
            process_count += 1
            limit_bytes = _read_memlock_limit(view, process.pid)
            if limit_bytes is not None and limit_bytes != "unlimited":
                limited.setdefault(limit_bytes, []).append(f"{process.program} {process.pid}")
    # The emulated driver locks nothing.
    emulated = context.settings is not None and context.settings.node.series == "emulated"
    make = note if emulated else warn
    outcomes += [make(f"{', '.join(who)} may lock {size} bytes") for size, who in limited.items()]
    if daemon_unit.file is None and not process_count and not outcomes:
        return absent("kvtierd.service is not installed and no engine runs")
    return worst(
        outcomes, "infinity" + (f", {pluralize(process_count, 'running engine')}" if process_count else "")
    )


def _read_memlock_limit(view: HostView, pid: int) -> str | None:
    """Returns a process's soft limit of locked memory, as bytes or "unlimited"; ``None`` if unreadable."""
    match = re.search(
        r"^Max locked memory\s+(\S+)", view.text(f"/proc/{pid}/limits") or "", flags=re.MULTILINE
    )
    return match[1] if match else None


@GROUP.check(
    "hugepages-service",
    title="Hugepage reservation at boot",
    why="The service runs before memory becomes fragmented. Later the kernel may allocate too few pages for the pool"
    " to start.",
    fix="systemctl enable --now kvtierd-hugepages; journalctl -u kvtierd-hugepages says how many pages are missing",
)
async def check_hugepages_service(context: CheckContext) -> Outcome:
    """kvtierd-hugepages.service is neither failed nor masked.

    Warns otherwise. Unknown if systemctl reports no state. Does not apply without systemd or the service.
    """
    if not context.view.exists("/run/systemd/system"):
        return absent("process 1 is not systemd")
    result = await context.run(
        "systemctl", "show", HUGEPAGES_SERVICE, "--property=LoadState,UnitFileState,ActiveState,Result"
    )
    state = dict(line.split("=", 1) for line in result.stdout.splitlines() if "=" in line)
    if not result.ok or "LoadState" not in state:
        return unknown(result.describe() or f"systemctl reports no state for {HUGEPAGES_SERVICE}")
    if state["LoadState"] == "not-found":
        return absent("it is not installed")
    if state["LoadState"] == "masked":
        return warn("it is masked")
    if state.get("ActiveState") == "failed":
        return warn(f"it failed ({state.get('Result', '?')}): fewer pages than planned")
    # Without [Install]: kvtierd.service wants it, so "static" is its usual state.
    return ok(f"{state.get('ActiveState')}, {state.get('UnitFileState') or 'static'}")


def _describe_assignment(assignment: Assignment | None, harm: str) -> str:
    """Returns ``FILE: KEY=VALUE`` followed by the harm. ``assignment`` must not be ``None``."""
    assert assignment is not None
    return f"{assignment.file}: {assignment.key}={assignment.value} {harm}"


def _warn_of_option(unit: Unit, assignment: Assignment | None, harm: str, if_missing: str) -> Outcome:
    """Warns of an option that a unit needs, and that has a harmful value or is missing."""
    return warn(_describe_assignment(assignment, harm) if assignment else f"{unit.file} {if_missing}")
