"""Finds what a trial must not disturb: a pool that runs or is due on this host, and engines. Blocking."""

import contextlib
import socket
from pathlib import Path
from typing import Final

from kvtierd.base.files import LOCK_NAME
from kvtierd.base.wording import join_names
from kvtierd.doctor.processes import CONF_VARIABLES, Process, engine_processes, read_processes
from kvtierd.errors import HostError
from kvtierd.host.view import HostView
from kvtierd.node.host_setup import load_stored_plan
from kvtierd.node.planning.inputs import SOCKET_NAME
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.validation.cards import idle_limit_bytes
from kvtierd.settings import Settings
from kvtierd.settings.model import PathsSettings
from kvtierd.units.reconcile.stop_intents import StopIntents

_MEMCACHE_FILES: Final = (b"/libmf_memcache.so", b"/_pymmc.", b"/mmc_meta_service")
_COLLISION: Final = "two pools on one host collide over MemCache's lock, shared memory and cards"
_USE_VERIFY: Final = "kvtierctl verify tests a running pool"


def check_no_pool_runs(settings: Settings, view: HostView) -> None:
    """Raises ``HostError`` while a MetaService or a rank runs, whoever has started it."""
    processes = find_pool_processes(view, settings.paths.state, emulated=settings.node.series == "emulated")
    if processes:
        raise HostError(
            f"a MetaService or a rank of a pool runs on this host: {join_names([p.label for p in processes])}",
            why=_COLLISION,
            hint=f"stop them first (kvtierd's own with kvtierctl stop --all); {_USE_VERIFY}",
            code="trial.pool-runs",
        )


def check_no_pool_is_due(settings: Settings) -> None:
    """Raises ``HostError`` while a running daemon may start a MetaService or a rank at any moment.

    Passes if an operator has stopped those units. Outside emulation, the daemon with the default paths counts too.
    """
    nodes = [settings]
    if settings.node.series != "emulated" and settings.paths != PathsSettings():
        nodes.append(settings.model_copy(update={"paths": PathsSettings()}))  # the installed service
    for node in nodes:
        if due := _list_due_units(node):
            raise HostError(
                f"kvtierd runs {join_names(due)} on this host, or is about to",
                why=_COLLISION,
                hint=f"run kvtierctl stop --all before the trial, and kvtierctl start --all after it; {_USE_VERIFY}",
                code="trial.pool-due",
            )


def find_pool_processes(view: HostView, state_dir: str, *, emulated: bool) -> list[Process]:
    """Returns the processes that use MemCache or are about to. An emulated host has only those of its own node."""
    found = []
    for process in read_processes(view).values():
        confs = [path for name, path in (process.env or {}).items() if name in CONF_VARIABLES]
        # An operator's shell may have these variables too, and passes them on to kvtierctl.
        is_launcher = any(word.endswith(("/run_meta.py", "/run_pool.py")) for word in process.argv)
        is_starting = bool(confs) and (is_launcher or process.is_server)
        is_loading_model = process.is_server and "memcache" in process.command
        is_on_this_host = not emulated or any(path.startswith(f"{state_dir}/") for path in confs)
        if is_on_this_host and (is_starting or is_loading_model or _has_loaded_memcache(view, process.pid)):
            found.append(process)
    return found


def is_engine_running(view: HostView, inventory: Inventory) -> bool:
    """Returns whether the processes or the cards show an engine, whose weights may be in the page cache."""
    has_busy_card = any((npu.hbm_used_bytes or 0) > idle_limit_bytes(npu) for npu in inventory.npus)
    return has_busy_card or bool(inventory.npu_processes or engine_processes(read_processes(view)))


def _has_loaded_memcache(view: HostView, pid: int) -> bool:
    try:
        with view.path(f"/proc/{pid}/maps").open("rb") as mappings:
            return any(name in line for line in mappings for name in _MEMCACHE_FILES)
    except OSError:  # it has ended
        return False


def _list_due_units(settings: Settings) -> list[str]:
    """Returns the MetaService and pool members that a running daemon has planned and no operator has stopped.

    Without a daemon there are none. A daemon without a stored plan gives the placeholder "its units".
    """
    runtime = Path(settings.paths.runtime)
    if not _is_daemon_running(runtime):
        return []
    plan = load_stored_plan(settings, lambda _: None)
    if plan is None:
        return ["its units"]
    stopped = StopIntents(runtime)
    members = [unit.id for unit in plan.units if unit.kind in {"meta", "pool"} or unit.uses_pool]
    return [unit_id for unit_id in members if unit_id not in stopped]


def _is_daemon_running(runtime: Path) -> bool:
    """Returns whether a daemon has this directory's lock file open, or accepts a connection on its socket.

    The lock is not tried, since that would fail a daemon that starts at that moment.
    """
    lock = runtime / LOCK_NAME
    with contextlib.suppress(OSError, ValueError):
        for descriptor in Path(f"/proc/{int(lock.read_text())}/fd").iterdir():
            with contextlib.suppress(OSError):
                if descriptor.samefile(lock):
                    return True
    # A daemon in a container has written a process id that means nothing here.
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError):
        connection.settimeout(1.0)
        connection.connect(str(runtime / SOCKET_NAME))
        return True
    return False
