"""The real door as the plan launches it, without a daemon."""

import contextlib
import json
import os
import signal
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import psutil

from kvtierd.base.files import write_atomic
from kvtierd.gateway.door.roster import ROSTER_FILE, DoorRoster
from kvtierd.gateway.identity import find_certificate, make_identity
from kvtierd.gateway.relay.doors import IDENTITY_FILE, DoorAddress, Identity
from kvtierd.workload.demo import free_ports


def write_identity(directory: Path) -> Identity:
    directory.mkdir(parents=True, exist_ok=True)
    content = make_identity()
    write_atomic(directory / IDENTITY_FILE, content, mode=0o600)
    return Identity(str(directory / IDENTITY_FILE), find_certificate(content))


class DoorProcess:
    """``engines`` are URLs by id. It runs from ``start`` until ``kill`` or the end of ``stack``."""

    def __init__(
        self,
        directory: Path,
        stack: contextlib.ExitStack,
        engines: Mapping[str, str],
        host: str = "127.0.0.1",
    ) -> None:
        self.directory = directory
        self.identity = write_identity(directory)
        port, self.probe_port = free_ports(2)
        self.address = DoorAddress(host, port, self.identity.certificate)
        self.roster = DoorRoster(self.identity.certificate, engines=dict(engines))
        options = {"host": host, "port": port, "probe_port": self.probe_port, "directory": str(directory)}
        limits = {"policy": "cache_aware", "max_body_bytes": 32 * 1024**2, "request_seconds": 600}
        (directory / "door.json").write_text(json.dumps({"door": options | limits}))
        self.argv = (
            sys.executable,
            "-I",
            "-u",
            "-m",
            "kvtierd.gateway.run_smg",
            str(directory / "door.json"),
        )
        self.process: psutil.Popen
        self._stack = stack
        self.write_roster()

    def write_roster(self) -> None:
        write_atomic(self.directory / ROSTER_FILE, self.roster.encode(), mode=0o600)

    def admit(self, caller: Identity) -> None:
        self.roster.callers.append(caller.certificate)
        self.write_roster()

    def start(self) -> None:
        """Returns at once. Connections wait from when the launcher has the port until the server is up."""
        with (self.directory / "log").open("a") as log:
            self.process = psutil.Popen(self.argv, env={}, stdout=log, stderr=log, start_new_session=True)
        self._stack.callback(_end_group, self.process)

    def send_signal(self, number: int) -> None:
        os.killpg(self.process.pid, number)

    def kill(self) -> None:
        _end_group(self.process)


def _end_group(process: psutil.Popen) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


def describe_doors(
    caller: Identity, doors: Mapping[str, DoorProcess], choosers: Iterable[str] = ()
) -> dict[str, Any]:
    """Has the doors admit a gateway, and returns what its daemon would put into its ``RelayFacts``."""
    for door in doors.values():
        door.admit(caller)
    return {
        "certificate": caller.certificate,
        "doors": {node: door.address for node, door in doors.items()},
        "choosers": list(choosers),
        "behind_doors": {url: node for node, door in doors.items() for url in door.roster.engines.values()},
    }
