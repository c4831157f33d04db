"""The Ascend driver's files in /dev, by series and die. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvtierd.plan.inventory import Npu
from kvtierd.plan.series import chip_family

UB_DEVICES = ("ummu", "uburma")  # of the 950's UnifiedBus; each may be a directory of devices


def shared_devices(series: str | None) -> tuple[str, ...]:
    """The names in /dev that a process opens whichever die it uses."""
    if series == "A5":
        return ("davinci_manager", "hisi_hdc", *UB_DEVICES)
    return ("davinci_manager", "devmm_svm", "hisi_hdc")


def driver_number(npu: Npu) -> int:
    """The N of /dev/davinciN, of hccn.conf and of ``hccn_tool -i``: the physical id, but the logical one on a 950."""
    family = chip_family(npu.name)
    if family == "A5":
        return npu.device
    if npu.physical_id is not None:
        return npu.physical_id
    return npu.card if family == "A2" else npu.device


def die_devices(devices: Iterable[int], npus: Sequence[Npu]) -> tuple[str, ...]:
    """The names in /dev of these logical devices. One that is not listed keeps its number."""
    numbers = {npu.device: driver_number(npu) for npu in npus}
    return tuple(f"davinci{numbers.get(device, device)}" for device in devices)
