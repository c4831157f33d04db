"""Runs nft, and finds out whether a table is in force."""

import os
import socket

from kvtierd.host.sandbox import run_outside
from kvtierd.host.view import HostView
from kvtierd.plan.network.addresses import LOOPBACK
from kvtierd.plan.network.filter_table import DISCARD_PORT, FilterTable

NFT_SECONDS = 5.0


async def run_nft(view: HostView, commands: str) -> str:
    """Runs the commands as one transaction. Returns why that failed, or ""."""
    if os.geteuid() != 0:
        return "kvtierd does not run as root"
    # As arguments, since SELinux lets nft read none of our files. One for each line keeps each below the kernel's limit.
    arguments = commands.splitlines(keepends=True)
    result = await run_outside(view, ["nft", *arguments], timeout_seconds=NFT_SECONDS)
    if result.ok:
        return ""
    if result.missing:
        return "nft is not installed"
    complaint = result.error or result.stderr.strip().partition("\n")[0]
    return f"nft: {complaint or 'no answer'}"


def is_in_force(table: FilterTable) -> bool | None:
    """Returns whether the kernel has this table; ``None`` if another rule of the host makes that impossible to see."""
    if not _is_dropped(table.digest):
        return False
    return None if _is_dropped(bytes(len(table.digest))) else True


def _is_dropped(payload: bytes) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.sendto(payload, socket.MSG_DONTWAIT, (LOOPBACK, DISCARD_PORT))
        except OSError:  # EPERM
            return True
    return False
