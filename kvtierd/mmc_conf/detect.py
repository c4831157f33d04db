"""Tells the kind of a configuration file by its keys. Syntax and encoding may be broken: the checkers report that."""

import re
import unicodedata
from collections.abc import Collection

from kvtierd.mmc_conf.attributes import META_ATTRIBUTES, STORAGE_ATTRIBUTES
from kvtierd.mmc_conf.keys import CONF_KEYS
from kvtierd.mmc_conf.keyspec import V1_5
from kvtierd.mmc_conf.rules import DRAM_SIZE, META_STORE_URL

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
# The patterns read the result of _normalised_text. They accept mistakes such as [engines] and curly quotes.
_TABLE = re.compile(
    rf"^[\[【]+ *(?:{_TABLES})s? *[.\]】]"  # a header: [pool], [[engine]], [engine.args]
    rf"|^(?:{_TABLES})\.\w+ *="  # a dotted key
    rf"|^(?:{_TABLES}) *= *[\[{{]",  # an inline table or array
    re.MULTILINE,
)
_CONF_KEY = re.compile(r"^(?:export )?((?:ock|mmc|ubsio)\.[\w.]+)", re.MULTILINE)
_LINE_KEY = re.compile(r"^(?:export )?[\"']?([\w.]+)[\"']? *[=:]", re.MULTILINE)
_JSON_KEY = re.compile(
    r"(?:^|[{,]) *[\"'\u201c\u201d\u2018]?([\w.]+)[\"'\u201c\u201d\u2019]? *:", re.MULTILINE
)
# From 1.5 on, each file may have the other's keys.
_META_KEYS = {spec.name for spec in CONF_KEYS if "meta" in spec.kinds and spec.since < V1_5}
_LOCAL_KEYS = {spec.name for spec in CONF_KEYS if "local" in spec.kinds and spec.since < V1_5}
# Without the config store's address, which local files of older releases often have by mistake.
_ONLY_META_KEYS = _META_KEYS - _LOCAL_KEYS - {META_STORE_URL}
# A file with one of these is meant for MemCache, even if it also has another program's keys.
_MEMCACHE_JSON_KEYS = frozenset({"meta_service_url", "config_store_url", "dram_size"})
# The first match wins: vLLM's argument may embed LMCache's keys, and both may embed Mooncake's.
_FOREIGN_KEYS = {
    "kv-transfer": "kv_connector|kv_role",
    "lmcache": r"lmcache_\w+|chunk_size|local_(cpu|disk|device)|max_local_\w+_size|remote_(url|serde)|enable_(nixl|pd|p2p)",
    "mooncake": r"mooncake_\w+|metadata_(server|backend)|master_server_address|local_hostname|global_segment_size"
    r"|local_buffer_size|(prefill|decode)_url|default_kv_lease_ttl|eviction_high_watermark_ratio",
}


def kind_by_name(name: str) -> str | None:
    """Returns "meta" or "local" for a .conf so named, "sglang-meta" for a .json, and otherwise "settings".

    Returns ``None`` for a .conf whose name does not tell.
    """
    name = name.lower()
    if name.endswith(".json"):
        return "sglang-meta"
    if not name.endswith(".conf"):
        return "settings"
    if "meta" in name:
        return "meta"
    if "local" in name:
        return "local"
    return None


def detect_kind(data: bytes, name: str) -> str | None:
    """Returns the file's kind by its content, or else by its name, for which "settings" is the default.

    Returns ``None`` only for a .conf of which neither tells.

    Kinds: settings, meta, local, sglang-meta, sglang-storage, and of other programs mooncake, lmcache, kv-transfer
    and other.
    """
    name = name.lower()
    text = _normalised_text(data)
    conf_keys = set(_CONF_KEY.findall(text))
    line_keys = set(_LINE_KEY.findall(text))

    # Settings may have MemCache's conf keys as extras, and a conf file may have a stray [meta], so the majority decides.
    table_count = len(_TABLE.findall(text))
    is_mostly_settings = table_count + len(line_keys - conf_keys) > len(conf_keys)
    if table_count and (name.endswith(".toml") or is_mostly_settings):
        return "settings"
    if conf_keys:
        return _conf_kind(conf_keys, name)

    is_json = re.search(r"^['\[]?\{", text, re.MULTILINE) is not None
    keys = set(_JSON_KEY.findall(text)) if is_json else line_keys
    if foreign_kind := _foreign_kind(keys):
        return foreign_kind
    if is_json:
        return _json_kind(keys)
    if keys and name.endswith((".yaml", ".yml")):
        return "other"
    return kind_by_name(name)


def is_unified_conf(conf_keys: Collection[str]) -> bool:
    """Returns whether these are the keys of a mmc.conf, which configures both a MetaService and a rank from 1.5 on."""
    return DRAM_SIZE in conf_keys and not _ONLY_META_KEYS.isdisjoint(conf_keys)


def _normalised_text(data: bytes) -> str:
    """Returns the text in lower case, without comment lines, full-width signs, indentation and repeated blanks."""
    data = data.replace(b"\0", b"")  # makes the ASCII in a UTF-16 file readable
    text = data.decode("utf-8-sig", "ignore")
    text = unicodedata.normalize("NFKC", text).lower()
    lines = (" ".join(line.split()) for line in text.splitlines())
    return "\n".join(line for line in lines if not line.startswith(("#", "//", ";")))


def _conf_kind(keys: set[str], name: str) -> str:
    """Returns "local" or "meta", whichever file knows more of the conf keys.

    A tie is "meta", unless the file's name says "local".
    """
    local_count = len(keys & _LOCAL_KEYS)
    meta_count = len(keys & _META_KEYS)
    if local_count == meta_count and kind_by_name(name) == "local":
        return "local"
    return "local" if local_count > meta_count else "meta"


def _foreign_kind(keys: set[str]) -> str | None:
    """Returns "kv-transfer", "lmcache" or "mooncake" if one of the names is that program's; else ``None``.

    With a typical JSON key of MemCache among the names, the result is always ``None``.
    """
    if keys & _MEMCACHE_JSON_KEYS:
        return None
    for kind, pattern in _FOREIGN_KEYS.items():
        if any(re.fullmatch(pattern, key) for key in keys):
            return kind
    return None


def _json_kind(keys: set[str]) -> str:
    """Returns "sglang-storage" or "sglang-meta", whichever knows more of the JSON keys; the latter for a tie.

    Returns "other" for more than two JSON keys of which none is MemCache's.
    """
    storage_count = len(keys & STORAGE_ATTRIBUTES.keys())
    meta_count = len(keys & META_ATTRIBUTES.keys())
    has_memcache_key = storage_count > 0 or meta_count > 0 or any("mmc." in key for key in keys)
    if not has_memcache_key and len(keys) > 2:  # one or two keys may just be misspelt
        return "other"
    return "sglang-storage" if storage_count > meta_count else "sglang-meta"
