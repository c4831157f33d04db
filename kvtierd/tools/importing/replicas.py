"""Writes imported engines that differ only in their devices and ports as the replicas of one table."""

import collections
import dataclasses
import json
from collections.abc import Callable, Sequence
from typing import Any

from kvtierd.settings.replica_names import replica_name
from kvtierd.tools.importing.engine import EngineTable

_OWN_KEYS = frozenset({"name", "devices", "port"})


def join_replicas(
    engines: Sequence[EngineTable], can_run: Callable[[Sequence[EngineTable]], bool]
) -> list[EngineTable]:
    """Returns the tables to write, with one for each set of equal engines, unless ``can_run`` rejects the result.

    Each joined engine gets its name as a replica, in place. The secrets of all are the first one's.
    """
    tables = list(engines)
    for group in _group_equal_engines(engines):
        joined = dataclasses.replace(group[0], table=_build_joined_table(group))
        candidate = [joined if each is group[0] else each for each in tables if each not in group[1:]]
        names = [_name_as_replica(engine, joined.table) for engine in group]
        other_names = {engine.table["name"] for engine in engines if engine not in group}
        if not other_names.isdisjoint(names) or not can_run(candidate):
            continue
        tables = candidate
        for engine, name in zip(group, names, strict=True):
            _make_replica(engine, name, group[0])
    return tables


def _group_equal_engines(engines: Sequence[EngineTable]) -> list[list[EngineTable]]:
    """Returns each set of several engines that are equal, and of which no two have a device or port in common."""
    groups = collections.defaultdict(list)
    for engine in engines:
        if engine.table["devices"]:
            groups[_describe_shared_values(engine)].append(engine)
    return [group for group in groups.values() if len(group) > 1 and _are_apart(group)]


def _describe_shared_values(engine: EngineTable) -> str:
    """Returns a text that is equal for replicas. Files with secrets count by their content, not by their names."""
    shared = {key: value for key, value in engine.table.items() if key not in _OWN_KEYS}
    values = (shared, engine.secrets, list(engine.secret_files.values()))
    text = json.dumps(values, sort_keys=True, default=str, ensure_ascii=False)
    for number, path in enumerate(engine.secret_files):
        text = text.replace(path, f"secret file {number}")
    return text


def _are_apart(group: Sequence[EngineTable]) -> bool:
    devices = [device for engine in group for device in engine.table["devices"]]
    ports = [engine.table["port"] for engine in group]
    return len(set(devices)) == len(devices) and len(set(ports)) == len(ports)


def _build_joined_table(group: Sequence[EngineTable]) -> dict[str, Any]:
    """Returns the first engine's table with the devices of all. Each keeps its port, since clients may know it."""
    tables = sorted((engine.table for engine in group), key=lambda table: min(table["devices"]))
    base_device = min(tables[0]["devices"])
    ports = [table["port"] for table in tables]
    derived_ports = [ports[0] + min(table["devices"]) - base_device for table in tables]
    joined: dict[str, Any] = {}
    for key, value in group[0].table.items():
        joined[key] = value
        if key == "devices" and base_device:
            joined["base_device"] = base_device
    joined["devices"] = [table["devices"] for table in tables]
    joined["port"] = ports[0] if ports == derived_ports else ports
    return joined


def _name_as_replica(engine: EngineTable, joined: dict[str, Any]) -> str:
    return replica_name(joined["name"], engine.table["devices"], joined.get("base_device", 0))


def _make_replica(engine: EngineTable, name: str, first: EngineTable) -> None:
    """Renames the engine, and makes its remarks name the files with secrets that will be written."""
    engine.table["name"] = name
    for own_path, shared_path in zip(engine.secret_files, first.secret_files, strict=True):
        engine.remarks[:] = [remark.replace(own_path, shared_path) for remark in engine.remarks]
