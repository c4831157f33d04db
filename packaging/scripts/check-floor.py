"""Refuses an installation over programs that are too old. It runs in the Python of the installed release.

The build puts the text of the modules that it imports from kvtierd in front of it.
"""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import kvtierd
from kvtierd.base.releases import judge_releases
from kvtierd.daemon.unit_releases import CANNOT_TELL, find_unit_releases

RUNTIME = Path("/run/kvtierd")
STATE = Path("/var/lib/kvtierd")
COMMAND_SECONDS = 20.0
CONTACT_SECONDS = 30.0  # a peer that has been silent for longer may be gone for good


def read_output(*argv: str) -> str:
    """Returns a command's output, whatever its exit code; "" if it cannot be run."""
    try:
        return subprocess.run(
            argv, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def find_running_units() -> dict[str, int]:
    """Returns the main process of each running unit, under systemd or a shim."""
    pids = {}
    for block in read_output("systemctl", "show", "--property=Id,MainPID", "kvtier-*.service").split("\n\n"):
        with contextlib.suppress(*CANNOT_TELL):
            service = dict(line.split("=") for line in block.split())
            if pid := int(service["MainPID"]):
                pids[service["Id"].removesuffix(".service")] = pid
    for file in RUNTIME.glob("units/*/record.json"):
        with contextlib.suppress(*CANNOT_TELL):
            record = json.loads(file.read_bytes())
            start_ticks = Path(f"/proc/{record['pid']}/stat").read_text().rpartition(")")[2].split()[19]
            if record["exit"] is None and int(start_ticks) == record["start_ticks"]:
                pids[record["unit_id"]] = record["pid"]
    return pids


def ask_kvtierctl(verb: str) -> Any:
    return json.loads(read_output("/usr/bin/kvtierctl", verb, "--json"))


def find_daemon_releases() -> dict[str, str]:
    """Returns the version of this host's daemon, or else the installed one, and those of the peers that answer."""
    versions = {"this host": kvtierd.__version__}
    with contextlib.suppress(*CANNOT_TELL):
        versions["this host"] = ask_kvtierctl("version")["daemon"] or kvtierd.__version__
        for peer in ask_kvtierctl("peers")["peers"]:
            silent_seconds = peer["last_contact_seconds"]
            if peer["version"] and silent_seconds is not None and silent_seconds < CONTACT_SECONDS:
                versions[peer["name"]] = peer["version"]
    return versions


def main() -> None:
    pids = find_running_units()
    if not pids:
        return  # stored files have no floor
    if refusal := judge_releases(find_daemon_releases() | find_unit_releases(pids, RUNTIME, STATE)):
        print(f"kvtierd: {refusal.code}: {refusal.text}", file=sys.stderr)
        sys.exit(os.EX_CONFIG)


if __name__ == "__main__":
    main()
