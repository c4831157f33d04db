"""Converts what earlier releases have stored to today's shape, so that no other code sees an old one. Pure.

All releases up to 0.6.0 wrote version 1, also of today's shape after a downgrade. So each migration leaves content of
today's shape as it is.

Keep the imports light: the shim of a unit imports this.
"""

import re
from collections.abc import Callable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from kvtierd.base.state_file import Content

_MAX_PORT = 65535
_WEIGHTS_AND_IMAGE_KEYS = {"0c20432850", "8e79b7dd85"}  # in the values of an attempt


# -- plans and inventories


def migrate_plan(plan: Content) -> Content:
    """Converts ``plan.json`` to version 2."""
    units = [migrate_unit(unit) for unit in plan.get("units", ())]
    return plan | {"units": units, "pool": _without_extra_holders(plan.get("pool", {}))}


def migrate_unit(unit: Content) -> Content:
    """Converts a unit's specification to version 2: up to 0.3.0, only its request for a token had an engine's name."""
    generation = (unit.get("talk") or {}).get("generation") or {}
    served_name = (generation.get("body") or {}).get("model")
    if unit.get("setup") or not served_name:
        return unit
    return unit | {"setup": {"model": str(served_name)}}


def _without_extra_holders(pool: Content) -> Content:
    """Counts the holders that 0.2.0 added to a running pool as a change of size that waits for a full restart."""
    extra_bytes = sum(holder["dram_bytes"] for holder in pool.get("extra_holders", ()))
    if not extra_bytes:
        return pool
    return pool | {
        "extra_holders": [],
        "capacity_bytes": pool["capacity_bytes"] - extra_bytes,
        "pending_bytes": pool.get("pending_bytes") or pool["capacity_bytes"],
        "pending_restart": True,
    }


def migrate_inventory(inventory: Content, kind_by_name: Callable[[str], str]) -> Content:
    """Converts the output of ``kvtierctl inventory --json``.

    Up to 0.2.0, the faults of npu-smi and of interpreters were only in the words of a problem. Up to 0.4.0, it told only
    whether a model is hybrid; ``kind_by_name`` returns the kind of cache that a model's name suggests, or "unknown".
    """
    npu_problems = [text for text in inventory.get("problems", ()) if "npu-smi" in str(text)]
    installs = [_with_interpreter_fault(install) for install in inventory.get("memcache", ())]
    caches = {
        path: {"kind": _hybrid_kind(kind_by_name(path)) if is_hybrid else "full"}
        for path, is_hybrid in inventory.get("hybrid_models", {}).items()
    }
    return {"npu_problems": npu_problems, "model_caches": caches} | inventory | {"memcache": installs}


def _with_interpreter_fault(install: Content) -> Content:
    problem = install.get("problem") or ""
    if not problem.startswith("the interpreter "):
        return install
    return {"interpreter_fault": "timeout" if "no answer within" in problem else "failed"} | install


def _hybrid_kind(kind_by_name: str) -> str:
    """Returns the kind that the name suggests, or else the hybrid kind from which the least follows."""
    return "window" if kind_by_name == "unknown" else kind_by_name


# -- engines


def migrate_engine_parts(content: Content) -> Content:
    """Converts ``engine-parts.json`` to version 2: 0.3.0 stored no weights, and before 0.5.0 every run had served."""
    defaults = {"has_served": True, "weights": ""}
    return content | {"parts": {unit: defaults | fields for unit, fields in content["parts"].items()}}


def migrate_identities(content: Content) -> Content:
    """Converts ``identities.json`` to version 2: drops the ids of version 1, and names the version in 0.3.0's keys."""
    started = {}
    for unit, (digest, identity) in content.get("started", {}).items():
        kept = {name: value for name, value in identity.items() if name not in {"weights", "shared"}}
        started[unit] = [digest, {"version": 1} | kept]
    return content | {"started": started}


# -- rollouts and the gateway


def migrate_changes(changes: Content) -> Content:
    """Converts ``changes.json`` to version 2. A revision may have the specification of a run that 0.3.0 started."""
    engines = {unit: _migrate_revisions(record) for unit, record in changes.get("engines", {}).items()}
    return changes | {"engines": engines}


def _migrate_revisions(record: Content) -> Content:
    revisions = {name: record[name] for name in ("good", "starting") if record.get(name)}
    return record | {name: each | {"spec": migrate_unit(each["spec"])} for name, each in revisions.items()}


def migrate_hidden_values(changes: Content) -> Content:
    """Says in ``changes.json`` which values may be secrets. Up to 0.7.0 it did not, so all but weights and image may."""
    engines = {unit: _with_hidden_values(record) for unit, record in changes.get("engines", {}).items()}
    return changes | {"engines": engines}


def _with_hidden_values(record: Content) -> Content:
    marked: Content = {
        name: _with_hidden_keys(record[name]) for name in ("attempt", "last_change") if record.get(name)
    }
    marked["failed"] = [_with_hidden_keys(attempt) for attempt in record.get("failed", ())]
    if starting := record.get("starting"):
        options = starting.get("contents", {}).get("options") or {}
        marked["starting"] = {"hidden_names": sorted(starting.get("values", {}) | options)} | starting
    return record | marked


def _with_hidden_keys(attempt: Content) -> Content:
    if not attempt.get("change"):
        return attempt
    values = attempt.get("values", {})
    keys = sorted(key for key, value in values.items() if value and key not in _WEIGHTS_AND_IMAGE_KEYS)
    # Where no values were recorded, any may have gone into ``change``.
    return {"hidden_keys": keys if values else ["hidden"]} | attempt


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
        "was_left_out": False,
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


# -- results of benchmarks


def migrate_bench_result(result: Content) -> Content:
    """Adds what runs up to 0.6.0 did not record.

    Their evictions are unknown. So is their hit rate by the answers, since they did not check for a handover. A run on
    the reference engine is emulated: up to 0.3.0 no run said so, and up to 0.6.0 none by ``--url``.
    """
    result = {"evicted_keys": None} | result
    if "summary" in result:
        result["summary"] = {"hit_rate": None, "hit_rate_is_lower_bound": False} | result["summary"]
    source = (result.get("tiers") or {}).get("source", "")
    if result.get("emulated") is None and source.endswith("read as refengine"):
        return result | {"emulated": True}
    return result
