"""Finds out which release the running units are of, where that can be told surely. It changes nothing.

The packages' scripts carry this file's text, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

ENDPOINT_SECONDS = 3.0
MAX_STATUS_BYTES = 4 * 1024 * 1024
CANNOT_TELL = (OSError, ValueError, LookupError, TypeError, AttributeError)
BEFORE_0_7 = "0.6.0 or older"


def find_unit_releases(pids: Mapping[str, int], runtime: Path, state: Path) -> dict[str, str]:
    """Returns the known versions by unit id, given the main processes of the running units."""
    versions = {unit_id: _find_release(unit_id, pid, runtime, state) for unit_id, pid in pids.items()}
    return {unit_id: version for unit_id, version in versions.items() if version}


def _find_release(unit_id: str, pid: int, runtime: Path, state: Path) -> str | None:
    """Returns the release that is recorded for the unit's start, or else what the unit shows of it."""
    with contextlib.suppress(*CANNOT_TELL):
        return str(_read_json(runtime / f"started-{unit_id}.json")["release"])
    # Up to 0.7.0 none was recorded. Nor does the file's shape tell: a later daemon may have rewritten it for a running
    # unit, or have left it as it was at a restart.
    if unit_id.startswith("kvtier-endpoint-"):
        with contextlib.suppress(*CANNOT_TELL):
            return _ask_endpoint(runtime / "endpoint.sock") or BEFORE_0_7
    is_before_0_7 = (
        _is_sure(_has_plan_of_first_format, state)
        or _is_sure(_is_launcher_without_name, pid)
        or _is_sure(_has_only_samples_in_keys, unit_id, runtime, state)
        or _is_sure(_is_exempt_from_filter, unit_id, state)
    )
    return BEFORE_0_7 if is_before_0_7 else None


def _is_sure(sign: Callable[..., bool], *arguments: object) -> bool:
    """Returns whether the sign is there; ``False`` if what it reads is missing or damaged."""
    try:
        return sign(*arguments)
    except CANNOT_TELL:
        return False


def _read_json(path: Path) -> Any:
    return json.loads(path.read_bytes())


def _ask_endpoint(path: Path) -> str | None:
    """Returns the version in the endpoint's status, or ``None`` if that has none."""
    with socket.socket(socket.AF_UNIX) as endpoint:
        endpoint.settimeout(ENDPOINT_SECONDS)
        endpoint.connect(str(path))
        endpoint.sendall(b'{"id": 1, "command": "status"}\n')
        with endpoint.makefile("rb") as answers:
            version: str | None = json.loads(answers.readline(MAX_STATUS_BYTES))["result"].get("version")
    return version


def _has_plan_of_first_format(state: Path) -> bool:
    """Returns whether the plan in force was stored by a daemon before 0.7.0, which all running units are then from."""
    return bool(_read_json(state / "plan.json").get("version", 1) == 1)


def _is_launcher_without_name(pid: int) -> bool:
    """Returns whether the process is a gateway's launcher that has started, and has not named itself."""
    if b"/run_smg.py\0" not in Path(f"/proc/{pid}/cmdline").read_bytes():
        return False
    # A launcher takes its name before it opens this socket, so one that is still starting is not taken for an old one.
    has_started = b"@kvtierd-restart-%d\n" % pid in Path("/proc/net/unix").read_bytes()
    return has_started and Path(f"/proc/{pid}/comm").read_bytes() != b"kvtier-gateway\n"


def _has_only_samples_in_keys(unit_id: str, runtime: Path, state: Path) -> bool:
    """Returns whether the unit was started with an identity of its weights from before version 3."""
    _, identity = _read_json(state / "identities.json")["started"][unit_id]
    spec = _read_json(runtime / f"started-{unit_id}.json")
    # Without weights, the identity is left over from another engine of that name.
    return bool(spec["kv_keys"]["weights"]) and identity.get("version", 1) < 3


def _is_exempt_from_filter(unit_id: str, state: Path) -> bool:
    """Returns whether 0.7.0 leaves the engine's port open, because that run is from before the packet filter."""
    return unit_id in _read_json(state / "closed-ports.json")["open_runs"]
