"""Asks systemd whether the host is shutting down."""

from __future__ import annotations

import asyncio
import importlib

from kvtierd.errors import UnitError
from kvtierd.units.choice import BOOTED

TIMEOUT_SECONDS = 1.0

if BOOTED.exists():  # now, since an upgrade may have replaced the files by the time the daemon stops
    importlib.import_module("kvtierd.units.systemd.bus")


async def is_shutting_down() -> bool:
    """True during a poweroff or reboot; False also without a systemd that answers."""
    if not BOOTED.exists():
        return False
    from kvtierd.units.systemd.bus import MANAGER_PATH, SystemdBus, SystemdRefusedError

    bus = SystemdBus(lambda *_: None, lambda: None)
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return (await bus.properties(MANAGER_PATH)).get("SystemState") == "stopping"
    except (TimeoutError, UnitError, SystemdRefusedError):
        return False
    finally:
        await bus.close()
