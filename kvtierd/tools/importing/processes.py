"""Finds the engines and the MetaService that run on this host, from /proc and docker. Blocking."""

import contextlib
import dataclasses
import os
import pwd
import re
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from kvtierd.command_lines.docker import DockerLine
from kvtierd.doctor.processes import Process, ancestors, container_id
from kvtierd.errors import HostError
from kvtierd.host.containers import docker_client
from kvtierd.host.docker_client import OWNER_LABEL
from kvtierd.host.view import HostView
from kvtierd.quantities import format_cpu_list
from kvtierd.tools.importing.engine import LOCAL_CONF_VARIABLE
from kvtierd.tools.importing.found_engine import (
    MAX_POSSIBLE_HOLDERS,
    FoundEngine,
    StartsEngine,
    unknown_input_error,
)
from kvtierd.tools.importing.invocation import Invocation
from kvtierd.tools.importing.left_out import describe_router
from kvtierd.tools.importing.owners import read_as_process, rights_error
from kvtierd.tools.importing.plain_scripts import strip_patches
from kvtierd.tools.importing.wrappers import match_engine_command

CLIENTS: Final = ("docker", "podman")
# Variables of a login, a terminal, systemd or a container runtime, which say nothing about the engine.
_SESSION_VARIABLE: Final = re.compile(
    r"_|HOME|USER|LOGNAME|SHELL|SHLVL|(OLD)?PWD|MAIL|HOSTNAME|TERM\w*|COLORTERM|LS_COLORS|LESS\w*|HIST\w+|LANG\w*|LC_\w+"
    r"|DISPLAY|EDITOR|PAGER|TMUX\w*|STY|WINDOW|PS\d|PROMPT_COMMAND|MOTD_SHOWN|container|which_declare|INVOCATION_ID"
    r"|JOURNAL_STREAM|(SSH|SUDO|XDG|DBUS|SYSTEMD|_?CONDA|_CE|VIRTUAL_ENV|VSCODE|BASH_FUNC)(_.*)?"
)
# docker's client gets a container's variables too. With these, it would run code on the host or use another daemon.
_DOCKER_CLIENT_VARIABLE: Final = re.compile(
    r"(DOCKER|CONTAINERS?|PODMAN)_\w+|PYTHON(PLATLIBDIR|PYCACHEPREFIX|EXECUTABLE|INSPECT)|__PYVENV_LAUNCHER__"
    r"|BROWSER|GCONV_PATH|OPENSSL_(CONF|ENGINES|MODULES)|STORAGE_(DRIVER|OPTS)|BASH_ENV"
)
# Fields of docker's HostConfig, and the options of docker run that set them.
_OPTION_BY_HOST_CONFIG_FIELD: Final = {
    "NetworkMode": "network",
    "ShmSize": "shm-size",
    "CapAdd": "cap-add",
    "CapDrop": "cap-drop",
    "SecurityOpt": "security-opt",
    "ExtraHosts": "add-host",
    "GroupAdd": "group-add",
    "CpusetCpus": "cpuset-cpus",
    "Memory": "memory",
}


def find_running_engines(
    processes: Mapping[int, Process],
    starts_engine: StartsEngine,
    view: HostView,
    managed_pids: frozenset[int],
) -> tuple[list[FoundEngine], str]:
    """Returns the running engines that are not kvtierd's, and their containers' client (docker or podman).

    An engine's child processes and setuid or setgid programs are left out.

    Raises:
        KvtierError: ``import.unknown``: an engine's environment or container cannot be read.
    """
    # A wrapper's command line contains the engine's, but it has neither the engine's user nor its variables.
    commands = {
        p.pid: match_engine_command(Invocation(p.label, p.argv, {}), starts_engine)
        for p in processes.values()
    }
    engines = []
    client = CLIENTS[0]
    for process in processes.values():
        command = commands[process.pid]
        if command is None or process.pid in managed_pids:
            continue
        if any(
            commands[parent.pid] or parent.pid in managed_pids for parent in ancestors(process, processes)
        ):
            continue
        ids = _read_process_ids(view, process.pid)
        if not ids:
            continue
        container = None
        image_env = dict[str, str]()
        name = container_id(view, process.pid)
        in_other_container = name and name != container_id(view, psutil.Process().pid)
        if in_other_container:
            client, inspected, image_env = _inspect_container(name, process.label)
            if OWNER_LABEL in (inspected["Config"].get("Labels") or {}):
                continue
            container = DockerLine(tuple(_docker_run_options(inspected)), inspected["Config"]["Image"])
            container = _with_process_user(process, ids, container, inspected["State"]["Pid"], view)
        with contextlib.suppress(psutil.NoSuchProcess):
            engine = _read_engine_process(process, ids, container, image_env)
            remarks = (*engine.remarks, *command.all_remarks())
            settings = _read_scheduling_settings(engine)
            engine = dataclasses.replace(engine, argv=command.argv, remarks=remarks, settings=settings)
            engines.append(strip_patches(engine))  # a script of plan --scripts may have started it
    return engines, client


def describe_running_routers(processes: Mapping[int, Process], managed_pids: frozenset[int]) -> list[str]:
    """Returns a remark for each running router or proxy that is not kvtierd's, and none for its child processes."""
    remarks = {p.pid: describe_router(Invocation(p.label, p.argv, {})) for p in processes.values()}
    routers = [process for process in processes.values() if remarks[process.pid]]
    return [
        remarks[router.pid]
        for router in routers
        if router.pid not in managed_pids
        and not any(
            remarks[parent.pid] or parent.pid in managed_pids for parent in ancestors(router, processes)
        )
    ]


def read_running_meta_conf(
    processes: Iterable[Process], engines: Sequence[FoundEngine], view: HostView, remarks: list[str]
) -> str:
    """Returns the text of the mmc-meta.conf that a process of root or of the engines' one user names.

    The file is read with that process's rights. Without one, returns "" and adds a remark for each skipped file.
    """
    engine_uids = {engine.process_ids[0] for engine in engines}
    skipped = {}
    for process in processes:
        path = (process.env or {}).get("MMC_META_CONFIG_PATH", "")
        if not path.startswith("/") or not (ids := _read_process_ids(view, process.pid)):
            continue
        uid = ids[0]
        if uid != 0 and engine_uids != {uid}:
            skipped[path] = f"{process.label} names it, which runs as another user than the engines"
        elif (text := read_as_process(process.pid, ids, path)) is None:
            skipped[path] = f"it cannot be read with the rights of {process.label}"
        else:
            return text
    remarks += [f"{path} is not taken over: {why}" for path, why in skipped.items()]
    return ""


def with_possible_holders(
    engines: Sequence[FoundEngine], processes: Iterable[Process], view: HostView
) -> list[FoundEngine]:
    """Returns all engines with ``possible_holders`` set to the processes that name a mmc-local.conf.

    Only processes of root or of the engines' one user count.
    """
    engine_uids = {engine.process_ids[0] for engine in engines}
    by_file: dict[tuple[str, str, int], FoundEngine] = {}
    for process in processes:
        path = (process.env or {}).get(LOCAL_CONF_VARIABLE, "")
        if not path or not (ids := _read_process_ids(view, process.pid)):
            continue
        uid = ids[0]
        if uid != 0 and engine_uids != {uid}:
            continue
        with contextlib.suppress(psutil.Error):  # it has ended
            path = os.path.normpath(Path(psutil.Process(process.pid).cwd(), path))
            holder = FoundEngine(
                process.label, (), {LOCAL_CONF_VARIABLE: path}, pid=process.pid, process_ids=ids
            )
            by_file.setdefault((path, container_id(view, process.pid), uid), holder)
    holders = tuple(by_file.values())[:MAX_POSSIBLE_HOLDERS]
    return [dataclasses.replace(engine, possible_holders=holders) for engine in engines]


def _read_process_ids(view: HostView, pid: int) -> tuple[int, ...]:
    """Returns a process's real uid, gid and groups; empty if it has ended or its program is setuid or setgid.

    Such a program's ids need not be those of whoever started it.
    """
    status = view.text(f"/proc/{pid}/status") or ""
    fields = dict(re.findall(r"^(Uid|Gid|Groups):(.*)$", status, re.MULTILINE))
    if len(fields) != 3:
        return ()
    # Any user can give a program such as sudo the name and variables of an engine, and it then runs as root.
    try:
        if Path(f"/proc/{pid}/exe").stat().st_mode & (stat.S_ISUID | stat.S_ISGID):
            return ()
    except PermissionError:
        pass  # then its environment cannot be read either
    except OSError:
        return ()
    real_uid = fields["Uid"].split()[0]
    real_gid = fields["Gid"].split()[0]
    return tuple(map(int, (real_uid, real_gid, *fields["Groups"].split())))


def _with_process_user(
    process: Process, ids: Sequence[int], container: DockerLine, first_pid: int, view: HostView
) -> DockerLine:
    """Returns the container with ``--user`` set to the process's user, if that differs from the container's.

    It does after ``docker exec -u`` or ``su``. Raises ``KvtierError`` (``import.rights``) if the process is outside the
    container's PID namespace.
    """
    # A user can name a cgroup after somebody else's container, but cannot enter its namespace.
    with contextlib.suppress(OSError):  # it has ended, or its environment cannot be read either
        if not Path(f"/proc/{process.pid}/ns/pid").samefile(f"/proc/{first_pid}/ns/pid"):
            raise rights_error(
                f"{process.label} has the cgroup of a container, but not its namespace",
                "name the start script or compose file: kvtierctl import FILE",
            )
    uid, gid, *_ = ids
    inner_uid = _id_in_container(uid, view.text(f"/proc/{first_pid}/uid_map") or "")
    inner_gid = _id_in_container(gid, view.text(f"/proc/{first_pid}/gid_map") or "")
    declares_root = container.value("user").partition(":")[0] in {"", "root", "0"}
    if declares_root and inner_uid == 0:
        return container
    # Only the image knows the number for a user's name, but the first process has it.
    if not declares_root and _read_process_ids(view, first_pid)[:1] == (uid,):
        return container
    options = [(name, value) for name, value in container.options if name != "user"]
    return dataclasses.replace(container, options=(*options, ("user", f"{inner_uid}:{inner_gid}")))


def _id_in_container(on_host: int, id_map: str) -> int:
    """Returns a uid or gid as a container sees it, by the text of its uid_map or gid_map; unchanged if unmapped."""
    for line in id_map.splitlines():
        inner_start, host_start, count = map(int, line.split())
        if host_start <= on_host < host_start + count:
            return inner_start + on_host - host_start
    return on_host


def _read_engine_process(
    process: Process, ids: tuple[int, ...], container: DockerLine | None, image_env: Mapping[str, str]
) -> FoundEngine:
    """Returns a process as an engine, without the variables of its login, its image or docker's client.

    Raises ``KvtierError`` (``import.unknown``) if its environment cannot be read.
    """
    try:
        live = psutil.Process(process.pid)
        env = live.environ()
        directory = live.cwd()
    except psutil.AccessDenied:
        raise unknown_input_error(
            [f"{process.label}: its environment cannot be read; run this as root"]
        ) from None
    remarks = () if env else ("it has overwritten its environment, so its variables are not known",)
    env = {k: v for k, v in env.items() if image_env.get(k) != v and not _SESSION_VARIABLE.fullmatch(k)}
    if container is not None and (names := list(filter(_DOCKER_CLIENT_VARIABLE.fullmatch, env))):
        env = {name: value for name, value in env.items() if name not in names}
        remarks = (
            (
                f"{', '.join(names)}: left out, since docker's client on the host would obey that too;"
                " if the engine needs it, write --env=NAME=VALUE into docker_args"
            ),
        )
    prefix = _find_python_prefix(live)
    on_host = container is None
    python = f"{prefix}/bin/python3" if prefix and on_host else ""
    uid = ids[0]
    # Root is the default, and a container's user is among its options.
    user = _user_name_or_uid(uid) if uid and on_host else ""
    return FoundEngine(
        process.label,
        process.argv,
        env,
        container,
        directory,
        process.pid,
        python,
        user,
        remarks,
        process_ids=ids,
    )


def _user_name_or_uid(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _read_scheduling_settings(engine: FoundEngine) -> dict[str, Any]:
    """Returns the ``cpus`` and ``nice`` settings for what ``taskset``, ``nice`` and their like did to a process.

    Default values are left out, and so is ``nice`` in a container.
    """
    live = psutil.Process(engine.pid)
    settings: dict[str, Any] = {}
    cpus = set(live.cpu_affinity() or ())
    if cpus != os.sched_getaffinity(1):  # a unit gets those of process 1 anyway
        settings["cpus"] = format_cpu_list(cpus)
    if live.nice() and engine.container is None:
        settings["nice"] = live.nice()
    return settings


def _find_python_prefix(live: psutil.Process) -> str:
    """Returns the directory of the process's virtual or conda environment, else its Python's prefix, else "".

    That is where the shell has found ``python`` for a command that does not name its directory.
    """
    env = live.environ()
    return env.get("VIRTUAL_ENV") or env.get("CONDA_PREFIX") or live.exe().rpartition("/bin/python")[0]


def _inspect_container(name: str, process_label: str) -> tuple[str, dict[str, Any], dict[str, str]]:
    """Returns the first client that knows the container, its ``inspect`` output, and the image's variables.

    Raises ``KvtierError`` (``import.unknown``) if neither docker nor podman can inspect it.
    """
    errors = []
    for program in CLIENTS:
        try:
            client = docker_client(program)
            inspected = client.inspect("container", name)
            # The last item is the environment that the image itself sets.
            return program, inspected, client.image(inspected["Image"])[1]
        except HostError as error:
            errors.append(error.message)
    raise unknown_input_error([f"{process_label}: its container {name} cannot be inspected: {errors[0]}"])


def _docker_run_options(inspected: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields names and values of ``docker run`` options for this container, as far as import uses them.

    Variables, the entrypoint and any runtime but Ascend's are left out. Every mount comes as ``volume``, and
    ``restart`` has no value.
    """
    host = inspected["HostConfig"]
    config = inspected["Config"]
    yield "name", inspected["Name"].lstrip("/")
    for field, option in _OPTION_BY_HOST_CONFIG_FIELD.items():
        value = host.get(field) or []
        yield from ((option, str(item)) for item in (value if isinstance(value, list) else [value]))
    for mount in inspected.get("Mounts") or ():
        yield "volume", f"{mount['Source']}:{mount['Destination']}{'' if mount.get('RW', True) else ':ro'}"
    for device in host.get("Devices") or ():
        yield "device", f"{device['PathOnHost']}:{device['PathInContainer']}"
    for limit in host.get("Ulimits") or ():
        yield "ulimit", f"{limit['Name'].lower().removeprefix('rlimit_')}={limit['Soft']}:{limit['Hard']}"
    for port, bindings in (host.get("PortBindings") or {}).items():
        yield from (
            ("publish", f"{b.get('HostIp', '')}:{b['HostPort']}:{port}".lstrip(":")) for b in bindings or ()
        )
    if host.get("Privileged"):
        yield "privileged", "true"
    if host.get("IpcMode") == "host":
        yield "ipc", "host"
    if host.get("PidMode") == "host":
        yield "pid", "host"
    if "ascend" in host.get("Runtime", ""):
        yield "runtime", host["Runtime"]
    if config.get("User"):
        yield "user", config["User"]
    restart_policy = host.get("RestartPolicy") or {}
    if restart_policy.get("Name", "") not in {"", "no"}:
        yield "restart", ""
