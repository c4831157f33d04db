"""For ``kvtierctl import``: finds a store that is not MemCache, such as Mooncake's, and writes it as settings."""

from __future__ import annotations

import re
from typing import Any, Final

from kvtierd.plugin_api import EngineLine
from kvtierd_vllm.transfer import DIRECT_FIELDS, L3_KEY, OPTIONS_KEY, ROLES

_STORE_NAMES: Final = re.compile(r"Store|LMCache|UCM|FlexKV|HF3FS")
_KEPT_FIELDS: Final = ("kv_connector", "kv_connector_extra_config", "kv_load_failure_policy", *DIRECT_FIELDS)


def find_other_store(line: EngineLine) -> str:
    """Returns the name of the engine's store back end or connector; "" if it has none, or uses MemCache."""
    if line.uses_memcache:
        return ""
    for connector in line.stores:
        extra = connector.get("kv_connector_extra_config") or {}
        return str(extra.get("backend", "mooncake"))  # vllm-ascend's default
    names = (str(connector.get("kv_connector")) for connector in line.connectors)
    return next((name for name in names if _STORE_NAMES.search(name)), "")


def import_kept_store(line: EngineLine) -> tuple[str, dict[str, Any]]:
    """Returns the role, and the ``args`` that give the engine its connectors as they were, and no pool.

    Drops null values and unknown fields of the outer connector. ``kv_port`` is the last that any connector names.
    """
    outer = line.connectors[0]
    table = {name: _without_nulls(outer[name]) for name in _KEPT_FIELDS if outer.get(name) is not None}
    # The plan must know the port that is really used, which within a MultiConnector is an inner one's.
    if ports := [connector["kv_port"] for connector in line.connectors if connector.get("kv_port")]:
        table["kv_port"] = int(ports[-1])
    role = next((name for name, kv_role in ROLES.items() if kv_role == outer.get("kv_role")), "both")
    return role, {L3_KEY: "off", OPTIONS_KEY: table}


def _without_nulls(value: Any) -> Any:
    """Returns the value without table entries that are ``None``, at any depth. TOML has no null."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list) else value
