"""Selects the unit backend: systemd where it is available, otherwise shims. Never both at once.

Units that run are never started a second time: as long as some are left under the other backend, it stays in use.
"""

import asyncio
import dataclasses
import os
import shutil
import time
from pathlib import Path
from typing import Literal

import structlog

from kvtierd.errors import UnitError
from kvtierd.units import procfs
from kvtierd.units.backend import UnitBackend
from kvtierd.units.ownership.owned_pids import running_records
from kvtierd.units.shim.backend import ShimBackend
from kvtierd.units.systemd.files import pids_under_systemd

BackendSetting = Literal["auto", "systemd", "shim"]
BackendKind = Literal["systemd", "shim"]
SYSTEMD_BOOTED_PATH = Path("/run/systemd/system")  # exists exactly where systemd is process 1, sd_booted(3)
MIN_SYSTEMD_VERSION = 243
BUS_LIMIT_SECONDS = 5.0  # at boot the bus may start slightly later than the daemon

_log = structlog.get_logger(__name__)


@dataclasses.dataclass(frozen=True, slots=True)
class BackendChoice:
    """The selected backend. ``note`` explains to the operator why it is not the configured one, or is empty."""

    backend: UnitBackend
    note: str = ""


def select_backend_kind(
    wanted: BackendSetting, systemd_problem: str | None, shim_units: int, systemd_units: int
) -> tuple[BackendKind, str]:
    """Returns the backend to use, and a note if running units keep the wanted backend from use. Pure.

    Without running units, ``auto`` means systemd if that is usable.

    Args:
        wanted: The setting ``[daemon] backend``.
        systemd_problem: Why systemd cannot be used, or ``None``.
        shim_units: How many units run under shims.
        systemd_units: How many run under systemd.

    Raises:
        UnitError: ``unit.two-backends``; ``unit.no-systemd`` when it is asked for and cannot be had.
    """
    if shim_units and systemd_units:
        raise UnitError(
            f"{shim_units} units run under shims and {systemd_units} under systemd",
            why="a daemon manages units through one backend only",
            hint="Stop the units of one of them: systemctl stop 'kvtier-*.service'.",
            code="unit.two-backends",
        )
    if shim_units:
        if wanted == "systemd" or (wanted == "auto" and systemd_problem is None):
            return "shim", f"{shim_units} units still run under shims and not under systemd"
        return "shim", ""
    if systemd_units:
        if wanted == "shim":
            return "systemd", f"{systemd_units} units still run under systemd and not under shims"
        return "systemd", ""
    if wanted == "systemd" and systemd_problem is not None:
        raise UnitError(
            '[daemon] backend is "systemd", and systemd cannot be used',
            why=systemd_problem,
            hint='Set it to "auto" or "shim".',
            code="unit.no-systemd",
        )
    return ("shim", "") if wanted == "shim" or systemd_problem is not None else ("systemd", "")


async def choose_backend(wanted: BackendSetting, runtime: Path, logs: Path) -> BackendChoice:
    """Inspects this host and creates the backend. A backend with running units wins over ``wanted``.

    Raises:
        UnitError: see ``select_backend_kind``.
    """
    shims = await asyncio.to_thread(count_units_under_shims, runtime / "units")
    services = await asyncio.to_thread(pids_under_systemd, runtime)
    problem = None if wanted == "shim" else await probe_systemd()
    kind, note = select_backend_kind(wanted, problem, shims, len(services))
    systemd_state = "not checked" if wanted == "shim" else problem or "usable"
    _log.info("unit backend", backend=kind, wanted=wanted, systemd=systemd_state, note=note)
    if kind == "systemd":
        from kvtierd.units.systemd.backend import SystemdBackend

        return BackendChoice(SystemdBackend(runtime), note)
    return BackendChoice(ShimBackend(runtime, logs / "units"), note)


def count_units_under_shims(units_directory: Path) -> int:
    """Returns the number of shim records whose main process is alive."""
    return sum(
        procfs.find_process(record["pid"], record["start_ticks"]) is not None
        for record in running_records(units_directory)
    )


async def probe_systemd() -> str | None:
    """Checks the host and asks systemd for its version; returns why systemd cannot run units, or ``None``."""
    if not await asyncio.to_thread(SYSTEMD_BOOTED_PATH.is_dir):
        return "process 1 of this host or container is not systemd"
    if os.geteuid() != 0:
        return "only root may start services of the system"
    if shutil.which("journalctl") is None:
        return "there is no journalctl"
    from kvtierd.units.systemd.bus import MANAGER, MANAGER_PATH, SystemdBus, SystemdRefusedError

    bus = SystemdBus(lambda *_: None, lambda: None)
    try:
        deadline = time.monotonic() + BUS_LIMIT_SECONDS
        while True:
            try:
                arguments = [MANAGER, "Version"]
                (version,) = await bus.call(
                    MANAGER_PATH, "org.freedesktop.DBus.Properties", "Get", "ss", arguments
                )
                break
            except UnitError as error:
                if time.monotonic() > deadline:
                    return f"{error.message}: {error.why}"
            except SystemdRefusedError as error:
                return f"systemd does not answer us: {error.text}"
            await asyncio.sleep(0.2)
    finally:
        await bus.close()
    digits = "".join(c if c.isdigit() else " " for c in str(version)).split()
    if digits and int(digits[0]) < MIN_SYSTEMD_VERSION:
        return f"systemd {version} is older than {MIN_SYSTEMD_VERSION}"
    return None
