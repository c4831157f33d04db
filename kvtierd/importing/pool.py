"""Makes ``[pool]`` and ``[meta]`` from MemCache's old files, or proposes a pool from the host's free memory. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.mmc_conf.keyspec import FileKind
from kvtierd.mmc_conf.lookup import find_key
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.mmc_conf.render import LEASE_TTL, LOG_LEVEL, WORLD_SIZE
from kvtierd.mmc_conf.rules import DRAM, HIGH, LOCAL_STORE_URL, LOW, MAX_OF, META_URL, PROTOCOL
from kvtierd.mmc_conf.sizes import parse_mmc_size
from kvtierd.plan.addresses import is_loopback
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.pool import host_reserve_bytes
from kvtierd.quantities import GIB, size_setting
from kvtierd.settings import PoolSettings

_URL: Final = re.compile(r"tcp://\[?(.*?)\]?:(\d{1,5})/?")
_PORTS: Final = {META_URL: ("port", 5000), LOCAL_STORE_URL: ("config_store_port", 6000)}
# Keys that kvtierd sets from its own settings, and those of features that it sets up itself.
_OWN: Final = re.compile(
    "|".join(map(re.escape, (DRAM, MAX_OF[DRAM], PROTOCOL, WORLD_SIZE, LOG_LEVEL, HIGH, LOW, LEASE_TTL)))
    + r"|.*(_url|log_path)"
)
_NOT_TAKEN: Final = re.compile(r".*(\.tls\.|hbm\.size|ubsio|\.storage\.|\.ha\.).*")


def conf_values(text: str) -> dict[str, str]:
    """The keys and values of one of MemCache's files."""
    return {entry.key: entry.value.partition("#")[0].strip() for entry in parse_conf(text.encode()).entries}


def is_local_conf(text: str) -> bool:
    """Whether the text is a mmc-local.conf with a size. A script that writes one is not."""
    lines = map(str.strip, text.splitlines())
    first = next((line for line in lines if line and not line.startswith("#")), "")
    return first.startswith(("ock.", "ubsio.")) and DRAM in conf_values(text)


def old_pool(
    local: Mapping[str, str], meta: Mapping[str, str], dram_bytes: int, remarks: list[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """``[pool]`` and ``[meta]`` for the keys of mmc-local.conf and mmc-meta.conf, and the memory of all ranks."""
    pool: dict[str, Any] = {"dram": size_setting(dram_bytes)} if dram_bytes else {}
    if PROTOCOL in local:
        pool["protocol"] = local[PROTOCOL].lower()
    for name, key in (("evict_high", HIGH), ("evict_low", LOW)):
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
    further = {"local_conf": _further("local", local, remarks), "conf": _further("meta", meta, remarks)}
    return pool, meta_table | {name: keys for name, keys in further.items() if keys}


def rank_bytes(local: Mapping[str, str]) -> int:
    """The memory that each rank gave to the old pool; 0 if that is not known."""
    try:
        return parse_mmc_size(local.get(DRAM, "0"))
    except ValueError:
        return 0


def gives_no_memory(local: Mapping[str, str]) -> bool:
    """Whether the size is written as 0, as for a client of a pool that other processes hold."""
    try:
        return DRAM in local and parse_mmc_size(local[DRAM]) == 0
    except ValueError:
        return False


def meta_port(local: Mapping[str, str]) -> int:
    """The port of the MetaService, which tells the pools of one host apart."""
    _, default = _PORTS[META_URL]
    url = _URL.fullmatch(local.get(META_URL, ""))
    return int(url[2]) if url else default


def describe_ssd(local: Mapping[str, str]) -> list[str]:
    """Returns a remark if the file turns the SSD tier on."""
    disks = local.get("ubsio.disk.path", "").replace(":", ", ")
    is_enabled = local.get("ock.mmc.local_service.storage.enabled", "").lower() in {"true", "1"}
    if not (disks and is_enabled):
        return []
    remark = (
        f"the old pool's SSD tier on {disks} is not taken over; to keep it, list its disks as ssd under [pool], and"
        " run kvtierctl ssd prepare for each once the old pool has stopped (docs/ssd.md)"
    )
    return [remark]


def proposed_dram(inventory: Inventory, ranks: int, l2_bytes: int) -> str:
    """The ranks' share of half the memory that the host can spare, in whole GiB each; "" if that is too little."""
    defaults = PoolSettings(dram=0)
    spare_bytes = (
        inventory.memory_available_bytes
        - host_reserve_bytes(defaults, inventory.memory_total_bytes)
        - defaults.headroom
        - l2_bytes
    )
    each_gib = spare_bytes // 2 // max(1, ranks, len(inventory.npus)) // GIB
    return size_setting(each_gib * max(1, ranks) * GIB) if each_gib > 0 else ""


def _further(kind: FileKind, values: Mapping[str, str], remarks: list[str]) -> dict[str, str]:
    """The known keys that differ from MemCache's defaults and have no setting of their own."""
    extra_keys = {}
    for key, value in values.items():
        spec = find_key(kind, key)
        if (
            spec is None
            or _OWN.fullmatch(key)
            or value.lower() in {"", *(str(d).lower() for _, d in spec.defaults)}
        ):
            continue
        if not _NOT_TAKEN.fullmatch(key) and not spec.secret:
            extra_keys[key] = value
        elif value.lower() not in {"0", "false"} and not value.startswith("/"):
            remarks.append(
                f"{key} of mmc-{kind}.conf is not taken over: kvtierd has settings of its own for that"
            )
    return extra_keys
