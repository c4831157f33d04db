"""Converts the stored files of rollouts and of the gateway to today's shape, and leaves today's shape as it is. Pure.

Keep the imports light: the shim of a unit imports this.
"""

from __future__ import annotations

import re

from kvtierd.base.migrations import migrate_unit

TYPE_CHECKING = False
if TYPE_CHECKING:
    from kvtierd.base.state_file import Content

_MAX_PORT = 65535


def migrate_changes(changes: Content) -> Content:
    """Converts ``changes.json`` to version 2. A revision may have the specification of a run that 0.3.0 started."""
    engines = {unit: _migrate_revisions(record) for unit, record in changes.get("engines", {}).items()}
    return changes | {"engines": engines}


def _migrate_revisions(record: Content) -> Content:
    revisions = {name: record[name] for name in ("good", "starting") if record.get(name)}
    return record | {name: each | {"spec": migrate_unit(each["spec"])} for name, each in revisions.items()}


def migrate_restarts(restarts: Content) -> Content:
    """Converts ``restarts.json`` to version 2: 0.4.0 named only the units that an apply had yet to restart.

    Their requests name no run, so each restarts its unit only if that still differs from the plan.
    """
    if restarts.get("requests") is not None:
        left_out = "it was started without its change"  # up to 0.6.0, only this reason marks such a request
        requests = [{"was_left_out": each["reason"] == left_out} | each for each in restarts["requests"]]
        return restarts | {"requests": requests}
    request = {
        "requester": "settings",
        "reason": "its settings changed",
        "cause": " ".join(restarts["applying"]),
    }
    return restarts | {"requests": [request | {"unit": unit} for unit in restarts.get("units", ())]}


def migrate_gateway_workers(stored: Content) -> Content:
    """Converts ``gateway-workers.json`` to version 2, without the invalid workers that 0.2.0 took from its peers."""
    nodes = {
        node: report | {"engines": [entry for entry in report["engines"] if _has_valid_worker(entry, node)]}
        for node, report in stored["nodes"].items()
    }
    return stored | {"nodes": nodes}


def _has_valid_worker(entry: Content, node: str) -> bool:
    """Returns whether the entry has no worker, or one with valid ports and an id of this node."""
    if (worker := entry.get("worker")) is None:
        return True
    ports = (worker["url"].rpartition(":")[2], str(worker.get("bootstrap_port") or 1))
    has_valid_ports = all(port.isdecimal() and 0 < int(port) <= _MAX_PORT for port in ports)
    return has_valid_ports and bool(re.fullmatch(rf"{re.escape(node)}/[!-~]+", worker["id"]))
