"""MemCache's requirements on each hardware series: transport, alignment, hugepages, placement.

Source: vllm-ascend's KV pool guide (August 2026) and MemCache's configuration guide. A2 moves KV over
device_rdma and needs hugepages for pooled DRAM; A3 over HCCS uses device_sdma with fabric memory and needs
none; 950 (A5) uses device_urma.
"""

import dataclasses
from typing import Literal

from kvtierd.plan.model import Series

Placement = Literal["standalone", "engine"]


@dataclasses.dataclass(frozen=True, slots=True)
class SeriesDefaults:
    """Defaults of one series. ``hugepages``: pooled DRAM must come from hugepages."""

    protocol: str
    hugepages: bool
    placement: Placement
    protocols: tuple[str, ...]  # all supported protocols


_HOST_PROTOCOLS = ("host_shm", "host_rdma", "host_urma")
_DEFAULTS: dict[Series, SeriesDefaults] = {
    "300I-A2": SeriesDefaults("device_rdma", True, "engine", ("device_rdma", "host_rdma", "host_shm")),
    "800I-A2": SeriesDefaults("device_rdma", True, "engine", ("device_rdma", "host_rdma", "host_shm")),
    "A3": SeriesDefaults(
        "device_sdma", False, "standalone", ("device_sdma", "device_rdma", *_HOST_PROTOCOLS)
    ),
    "A5": SeriesDefaults("device_urma", False, "engine", ("device_urma", "device_uboe", *_HOST_PROTOCOLS)),
    "emulated": SeriesDefaults("host_shm", False, "standalone", ("host_shm", "device_sdma", "device_rdma")),
}


def series_defaults(series: Series) -> SeriesDefaults:
    return _DEFAULTS[series]


def uses_hcom(protocol: str) -> bool:
    """Returns whether ranks listen at ``hcom_url``: host_rdma and host_urma do, one port a rank."""
    return protocol.startswith("host_") and protocol != "host_shm"


def needs_hugepages(series: Series, protocol: str) -> bool:
    """Returns whether the pool needs hugepages: with device_rdma (A3 too) or any device protocol on A2.

    An emulated pool never does.
    """
    if series == "emulated":
        return False
    return protocol == "device_rdma" or (series_defaults(series).hugepages and protocol.startswith("device_"))


def series_env(series: Series, protocol: str) -> dict[str, str]:
    """Returns the variables that MemCache's ranks need on a series (vllm-ascend's KV pool guide, August 2026)."""
    if series == "emulated":
        # MemFabric offers device_sdma on an A3 only; the emulated chip is an A2 unless it is told otherwise.
        return {"KVTIERD_EMULATOR_SOC": "Ascend910_9391"} if protocol == "device_sdma" else {}
    env = {"ACL_OP_INIT_MODE": "1"}
    if protocol == "device_sdma":
        env["ASCEND_ENABLE_USE_FABRIC_MEM"] = "1"
    if protocol == "device_rdma" and series != "300I-A2":  # its practice guide does without
        env["HCCL_INTRA_ROCE_ENABLE"] = "1"
    return env
