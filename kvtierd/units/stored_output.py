"""Reads what a unit has written, without a daemon and under either backend. Changes nothing."""

import asyncio
from pathlib import Path

from kvtierd.units.backend_choice import SYSTEMD_BOOTED_PATH
from kvtierd.units.shim.log_reader import decode_line, last_lines
from kvtierd.units.systemd import journal
from kvtierd.units.systemd.properties import service_name


async def read_stored_output(unit_id: str, count: int, *, runtime: Path, logs: Path) -> list[str]:
    """Returns the unit's last lines, those of earlier runs included. Raises ``OSError`` or ``UnitError``."""
    if may_be_in_journal(unit_id, runtime) and (lines := await read_journal_output(unit_id, count)):
        return lines
    raw_lines = await asyncio.to_thread(last_lines, logs / "units" / f"{unit_id}.log", count)
    return [decode_line(line) for line in raw_lines]


def may_be_in_journal(unit_id: str, runtime: Path) -> bool:
    """Returns whether systemd runs here, and no shim has run the unit since the boot. Raises ``OSError``."""
    return SYSTEMD_BOOTED_PATH.is_dir() and not (runtime / "units" / unit_id).exists()


async def read_journal_output(unit_id: str, count: int) -> list[str]:
    """Returns the last lines of the unit's service, of all its runs. Raises ``UnitError``."""
    entries = await journal.read([f"--lines={count}", *journal.service_matches(service_name(unit_id))])
    return [entry.text for entry in entries]
