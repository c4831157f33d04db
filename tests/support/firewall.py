"""Keeps the tests' nodes out of the machine's own firewall. In a network namespace of a test they have the real nft."""

import os
import shutil
from pathlib import Path

GUARD_DIRECTORY = Path(__file__).with_name("firewall_guard")


def guard_machine_firewall():
    """Puts a guard in front of nft, for this process and its children."""
    real_nft = shutil.which("nft")
    if real_nft is None or "TEST_REAL_NFT" in os.environ:
        return
    os.environ["TEST_REAL_NFT"] = real_nft
    os.environ["TEST_MACHINE_NETWORK"] = str(Path("/proc/self/ns/net").readlink())
    os.environ["PATH"] = f"{GUARD_DIRECTORY}:{os.environ['PATH']}"
