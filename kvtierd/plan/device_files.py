"""The Ascend driver's files in /dev, by series and die. Pure."""

from __future__ import annotations

import re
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


def driver_numbers(devices: Iterable[int], npus: Sequence[Npu]) -> list[int]:
    """The ``driver_number`` of each of these logical devices. One that is not listed keeps its number."""
    numbers = {npu.device: driver_number(npu) for npu in npus}
    return [numbers.get(device, device) for device in devices]


def die_devices(devices: Iterable[int], npus: Sequence[Npu]) -> tuple[str, ...]:
    """The names in /dev of these logical devices."""
    return tuple(f"davinci{number}" for number in driver_numbers(devices, npus))


def die_paths(numbers: Iterable[int]) -> list[str]:
    """The device files for these numbers of the driver, as ``extra_devices`` takes them."""
    return [f"/dev/davinci{number}" for number in sorted(numbers)]


def dies_given_by(words: Iterable[str]) -> set[int]:
    """The driver's numbers of the dies that arguments of ``docker run`` name: by file, or for Ascend's runtime."""
    numbers = set()
    for word in words:
        if file := re.match(r"(?:--device=)?/dev/davinci(\d{1,3})(?::|$)", word):
            numbers.add(int(file[1]))
        elif variable := re.match(r"(?:--env=|-e=?)?ASCEND_VISIBLE_DEVICES=(.*)", word):
            # Its value is like 0-2,5.
            for first, last in re.findall(r"(\d{1,3})(?:-(\d{1,3}))?", variable[1]):
                numbers.update(range(int(first), int(last or first) + 1))
    return numbers
