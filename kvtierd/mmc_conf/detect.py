"""Tells the kind of a configuration file by its keys. Syntax and encoding may be broken: the checkers report that."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Container

from kvtierd.mmc_conf.attributes import META_ATTRIBUTES, STORAGE_ATTRIBUTES
from kvtierd.mmc_conf.keys import KEYS
from kvtierd.mmc_conf.ubsio import UBSIO_KEYS

SETTINGS_TABLES = (
    "node",
    "paths",
    "pool",
    "meta",
    "cluster",
    "engine",
    "gateway",
    "observe",
    "policy",
    "daemon",
)

_TABLES = "|".join(SETTINGS_TABLES)
_TABLE = re.compile(
    rf"^(?:[\[【]+ *(?:{_TABLES})s? *[.\]】]|(?:{_TABLES})(?:\.\w+ *=| *= *[\[{{]))", re.MULTILINE
)
_CONF_KEY = re.compile(r"^(?:export )?((?:ock|mmc|ubsio)\.[\w.]+)", re.MULTILINE)
_LINE_KEY = re.compile(r"^(?:export )?[\"']?([\w.]+)[\"']? *[=:]", re.MULTILINE)
_JSON_KEY = re.compile(
    r"(?:^|[{,]) *[\"'\u201c\u201d\u2018]?([\w.]+)[\"'\u201c\u201d\u2019]? *:", re.MULTILINE
)
_CONF_KEYS = {kind: {s.name for s in (*KEYS, *UBSIO_KEYS) if kind in s.kinds} for kind in ("meta", "local")}
# LMCache's files and vLLM's argument may embed the keys of those after them.
_FOREIGN_KEYS = {
    "kv-transfer": "kv_connector|kv_role",
    "lmcache": r"lmcache_\w+|chunk_size|local_(cpu|disk|device)|max_local_\w+_size|remote_(url|serde)|enable_(nixl|pd|p2p)",
    "mooncake": r"mooncake_\w+|metadata_(server|backend)|master_server_address|local_hostname|global_segment_size"
    r"|local_buffer_size|(prefill|decode)_url|default_kv_lease_ttl|eviction_high_watermark_ratio",
}


def kind_by_name(name: str) -> str | None:
    name = name.lower()
    if name.endswith(".json"):
        return "sglang-meta"
    if not name.endswith(".conf"):
        return "settings"
    return "meta" if "meta" in name else "local" if "local" in name else None


def detect_kind(data: bytes, name: str) -> str | None:
    """The kind of file; the name counts only where the content fits several kinds. ``None``: neither tells.

    Kinds: settings, meta, local, sglang-meta, sglang-storage, and of other programs mooncake, lmcache, kv-transfer
    and other.
    """
    named = kind_by_name(name)
    text = unicodedata.normalize("NFKC", data.replace(b"\0", b"").decode("utf-8-sig", "ignore")).lower()
    lines = (" ".join(line.split()) for line in text.splitlines())
    text = "\n".join(line for line in lines if not line.startswith(("#", "//", ";")))
    conf_keys = set(_CONF_KEY.findall(text))
    keys = set(_LINE_KEY.findall(text))
    # Settings may hold MemCache's keys as extras, and a conf file may have a stray [meta].
    tables = len(_TABLE.findall(text))
    is_toml = name.lower().endswith(".toml")
    if tables and (is_toml or tables + len(keys - conf_keys) > len(conf_keys)):
        return "settings"
    if conf_keys:
        lead = _lead(conf_keys, _CONF_KEYS["local"], _CONF_KEYS["meta"])
        return "local" if lead > 0 or (lead == 0 and named == "local") else "meta"
    is_json = re.search(r"^['\[]?\{", text, re.MULTILINE) is not None
    if is_json:
        keys = set(_JSON_KEY.findall(text))
    if not keys & {"meta_service_url", "config_store_url", "dram_size"}:
        for kind, pattern in _FOREIGN_KEYS.items():
            if any(re.fullmatch(pattern, key) for key in keys):
                return kind
    if not is_json:
        return "other" if keys and name.lower().endswith((".yaml", ".yml")) else named
    if len(keys) > 2 and not any(
        k in META_ATTRIBUTES or k in STORAGE_ATTRIBUTES or "mmc." in k for k in keys
    ):
        return "other"
    return "sglang-storage" if _lead(keys, STORAGE_ATTRIBUTES, META_ATTRIBUTES) > 0 else "sglang-meta"


def _lead(keys: set[str], first: Container[str], second: Container[str]) -> int:
    return sum((key in first) - (key in second) for key in keys)
