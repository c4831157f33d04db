"""Makes ``[pool]`` and ``[meta]`` from MemCache's old files. Pure."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from kvtierd.mmc_conf.detect import detect_kind, is_unified_conf, kind_by_name
from kvtierd.mmc_conf.keyspec import FileKind
from kvtierd.mmc_conf.lookup import find_key_spec
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.mmc_conf.render import LEASE_TTL, LOG_LEVEL, WORLD_SIZE
from kvtierd.mmc_conf.rules import (
    CEILING_OF,
    DRAM_SIZE,
    EVICT_THRESHOLD_HIGH,
    EVICT_THRESHOLD_LOW,
    LOCAL_STORE_URL,
    META_STORE_URL,
    META_URL,
    PROTOCOL,
)
from kvtierd.mmc_conf.sizes import parse_mmc_size
from kvtierd.plan.network.addresses import is_loopback
from kvtierd.quantities import size_setting

_URL: Final = re.compile(r"tcp://\[?(.*?)\]?:(\d{1,5})/?")
_PORTS: Final = {META_URL: ("port", 5000), LOCAL_STORE_URL: ("config_store_port", 6000)}
# Conf keys that kvtierd sets from its own settings, and those of features that it sets up itself.
_MANAGED_CONF_KEY: Final = re.compile(
    "|".join(
        map(
            re.escape,
            (
                DRAM_SIZE,
                CEILING_OF[DRAM_SIZE],
                PROTOCOL,
                WORLD_SIZE,
                LOG_LEVEL,
                EVICT_THRESHOLD_HIGH,
                EVICT_THRESHOLD_LOW,
                LEASE_TTL,
            ),
        )
    )
    + r"|.*(_url|log_path)"
)
_DROPPED_CONF_KEY: Final = re.compile(r".*(\.tls\.|hbm\.size|ubsio|\.storage\.|\.ha\.).*")


def parse_conf_values(text: str) -> dict[str, str]:
    """Returns the values in a MemCache conf file by conf key, without trailing comments."""
    return {entry.key: entry.value.partition("#")[0].strip() for entry in parse_conf(text.encode()).entries}


def is_local_conf(text: str) -> bool:
    """Returns whether the text is a mmc-local.conf with a DRAM size. A script that writes such a file is not."""
    return _begins_with_conf_key(text) and DRAM_SIZE in parse_conf_values(text)


def is_meta_conf(text: str, name: str) -> bool:
    """Returns whether the text is a mmc-meta.conf. Its keys decide, and the file's name only if they fit both files."""
    return (
        _begins_with_conf_key(text) and not is_local_conf(text) and detect_kind(text.encode(), name) == "meta"
    )


def sort_conf_files(texts: Mapping[Path, str]) -> tuple[dict[Path, str], dict[Path, str]]:
    """Returns those of the files that configure a rank, and those that configure the MetaService.

    A file with the keys of both goes by its name. If that does not tell, it is a rank's, and also the MetaService's
    unless another file is.
    """
    local = {path: text for path, text in texts.items() if is_local_conf(text)}
    meta = {path: text for path, text in texts.items() if is_meta_conf(text, path.name)}
    unified = [path for path, text in local.items() if is_unified_conf(parse_conf_values(text))]
    meta |= {path: local.pop(path) for path in unified if kind_by_name(path.name) == "meta"}
    unnamed = [path for path in unified if kind_by_name(path.name) is None]
    return local, meta or {path: texts[path] for path in unnamed[:1]}


def _begins_with_conf_key(text: str) -> bool:
    lines = map(str.strip, text.splitlines())
    first = next((line for line in lines if line and not line.startswith("#")), "")
    return first.startswith(("ock.", "ubsio."))


def convert_pool_confs(
    local: Mapping[str, str], meta: Mapping[str, str], dram_bytes: int, remarks: list[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the ``[pool]`` and ``[meta]`` tables for the values of mmc-local.conf and mmc-meta.conf.

    ``dram_bytes`` is the memory of all ranks; with 0, ``dram`` is left out. A lost SSD tier, remote MetaService, secret
    or feature is added to ``remarks``. Unknown keys, and those that kvtierd sets itself, are dropped silently.
    """
    pool: dict[str, Any] = {"dram": size_setting(dram_bytes)} if dram_bytes else {}
    if is_unified_conf(local):
        meta = meta or local
        if META_STORE_URL in local:  # MemCache prefers it
            local = {**local, LOCAL_STORE_URL: local[META_STORE_URL]}
    if PROTOCOL in local:
        pool["protocol"] = _take_first_protocol(local[PROTOCOL].lower(), remarks)
    for name, key in (("evict_high", EVICT_THRESHOLD_HIGH), ("evict_low", EVICT_THRESHOLD_LOW)):
        if meta.get(key, "").isdecimal():
            pool[name] = int(meta[key])
    meta_table: dict[str, Any] = {}
    if meta.get(LEASE_TTL, "").isdecimal():
        meta_table["lease_ttl"] = f"{meta[LEASE_TTL]}ms"
    for key, (name, default) in _PORTS.items():
        if url := _URL.fullmatch(local.get(key, "")):
            host, port = url.groups()
            if int(port) != default:
                meta_table[name] = int(port)
            if key == META_URL and not is_loopback(host):
                remarks.append(
                    f"the old MetaService is at {host}; to share the pool with other hosts again, add [cluster]"
                )
    remarks += describe_ssd(local)
    further = {
        "local_conf": _extra_conf_values("local", local, remarks),
        "conf": _extra_conf_values("meta", meta, remarks),
    }
    return pool, meta_table | {name: keys for name, keys in further.items() if keys}


def _take_first_protocol(protocols: str, remarks: list[str]) -> str:
    """Returns the first of the protocols that MemCache 1.5 takes as a list, with a remark about the others."""
    first, *others = protocols.split(":")
    if others:
        remarks.append(
            f"a pool has one protocol here, so {first} of {protocols} is taken; if that does not reach all of its hosts,"
            f' write protocol = "{others[-1]}" under [pool]'
        )
    return first


def dram_bytes_per_rank(local: Mapping[str, str]) -> int:
    """Returns the memory that each rank gave to the old pool; 0 if that is not known."""
    try:
        return parse_mmc_size(local.get(DRAM_SIZE, "0"))
    except ValueError:
        return 0


def has_zero_dram(local: Mapping[str, str]) -> bool:
    """Returns whether the DRAM size is written as 0, as for a client of a pool in other processes' memory."""
    try:
        return DRAM_SIZE in local and parse_mmc_size(local[DRAM_SIZE]) == 0
    except ValueError:
        return False


def meta_port(local: Mapping[str, str]) -> int:
    """Returns the MetaService's port in a mmc-local.conf, or the default. It tells the pools of one host apart."""
    _, default = _PORTS[META_URL]
    url = _URL.fullmatch(local.get(META_URL, ""))
    return int(url[2]) if url else default


def describe_ssd(local: Mapping[str, str]) -> list[str]:
    """Returns a remark that the old SSD tier is not taken over; empty unless the tier is on and has disks."""
    disks = local.get("ubsio.disk.path", "").replace(":", ", ")
    is_enabled = local.get("ock.mmc.local_service.storage.enabled", "").lower() in {"true", "1"}
    if not (disks and is_enabled):
        return []
    remark = (
        f"the old pool's SSD tier on {disks} is not taken over; to keep it, list its disks as ssd under [pool], and"
        " run kvtierctl ssd prepare for each once the old pool has stopped (docs/ssd.md)"
    )
    return [remark]


def _extra_conf_values(kind: FileKind, values: Mapping[str, str], remarks: list[str]) -> dict[str, str]:
    """Returns the known conf keys that differ from MemCache's defaults and have no setting of their own.

    Secrets and features that kvtierd sets up itself are left out, with a remark unless the value is off or a path.
    """
    extra_keys = {}
    for key, value in values.items():
        spec = find_key_spec(kind, key)
        if (
            spec is None
            or _MANAGED_CONF_KEY.fullmatch(key)
            or value.lower() in {"", *(str(d).lower() for _, d in spec.defaults)}
        ):
            continue
        if not _DROPPED_CONF_KEY.fullmatch(key) and not spec.secret:
            extra_keys[key] = value
        elif value.lower() not in {"0", "false"} and not value.startswith("/"):
            remarks.append(
                f"{key} of mmc-{kind}.conf is not taken over: kvtierd has settings of its own for that"
            )
    return extra_keys
