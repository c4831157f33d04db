"""Finds out which release the running units are of, where that can be told surely. It changes nothing.

The packages' scripts carry this file's text, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Mapping
from pathlib import Path

ENDPOINT_SECONDS = 3.0
MAX_STATUS_BYTES = 4 * 1024 * 1024
CANNOT_TELL = (OSError, ValueError, LookupError, TypeError, AttributeError)


def find_unit_releases(pids: Mapping[str, int], runtime: Path, state: Path) -> dict[str, str]:
    """Returns the known versions by unit id, given the main processes of the running units."""
    versions = {}
    for unit_id, pid in pids.items():
        with contextlib.suppress(*CANNOT_TELL):
            if unit_id.startswith("kvtier-endpoint-"):
                versions[unit_id] = _ask_endpoint(runtime / "endpoint.sock") or "0.4.0 or older"
            elif _lacks_placeholders(pid) or _has_first_keys(unit_id, runtime, state):
                versions[unit_id] = "0.3.0"
    return versions


def _ask_endpoint(path: Path) -> str | None:
    """Returns the version in the endpoint's status, or ``None`` if that has none."""
    with socket.socket(socket.AF_UNIX) as endpoint:
        endpoint.settimeout(ENDPOINT_SECONDS)
        endpoint.connect(str(path))
        endpoint.sendall(b'{"id": 1, "command": "status"}\n')
        with endpoint.makefile("rb") as answers:
            version: str | None = json.loads(answers.readline(MAX_STATUS_BYTES))["result"].get("version")
    return version


def _lacks_placeholders(pid: int) -> bool:
    """Returns whether the process is a gateway's launcher that has started, and has no socket for placeholders."""
    if b"/run_smg.py\0" not in Path(f"/proc/{pid}/cmdline").read_bytes():
        return False
    if Path(f"/proc/{pid}/comm").read_bytes() == b"kvtier-gateway\n":
        return False  # its relay needs none
    # A launcher opens the placeholders' socket first, so one that is still starting is not taken for an old one.
    sockets = Path("/proc/net/unix").read_bytes()
    return b"@kvtierd-restart-%d\n" % pid in sockets and b"@kvtierd-placeholders-%d" % pid not in sockets


def _has_first_keys(unit_id: str, runtime: Path, state: Path) -> bool:
    """Returns whether the unit was started with version 1 of the weights' identity in its keys."""
    _, identity = json.loads(Path(state, "identities.json").read_bytes())["started"][unit_id]
    spec = json.loads(Path(runtime, f"started-{unit_id}.json").read_bytes())
    # Without weights, the identity is left over from another engine of that name.
    return bool(spec["kv_keys"]["weights"]) and identity.get("version", 1) == 1
