"""Asks systemd whether the host is shutting down."""

import asyncio
import importlib

from kvtierd.errors import UnitError
from kvtierd.units.backend_choice import SYSTEMD_BOOTED_PATH

TIMEOUT_SECONDS = 1.0

# Imported now, since an upgrade may have replaced the files by the time the daemon stops.
if SYSTEMD_BOOTED_PATH.exists():
    importlib.import_module("kvtierd.units.systemd.bus")


async def is_shutting_down() -> bool:
    """Returns whether the host is powering off or rebooting; False without a systemd that answers."""
    if not SYSTEMD_BOOTED_PATH.exists():
        return False
    from kvtierd.units.systemd.bus import MANAGER_PATH, SystemdBus, SystemdRefusedError

    bus = SystemdBus(lambda *_: None, lambda: None)
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return (await bus.properties(MANAGER_PATH)).get("SystemState") == "stopping"
    except TimeoutError, UnitError, SystemdRefusedError:
        return False
    finally:
        await bus.close()
