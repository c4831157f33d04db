"""The Ascend driver's files in /dev, by series and die. Pure."""

import re
from collections.abc import Iterable, Sequence

from kvtierd.plan.inventory import Npu
from kvtierd.plan.series import chip_family

UB_DEVICES = ("ummu", "uburma")  # of the 950's UnifiedBus; each may be a directory of devices


def shared_devices(series: str | None) -> tuple[str, ...]:
    """Returns the names in /dev that a process opens whichever die it uses."""
    if series == "A5":
        return ("davinci_manager", "hisi_hdc", *UB_DEVICES)
    return ("davinci_manager", "devmm_svm", "hisi_hdc")


def driver_number(npu: Npu) -> int:
    """Returns the die's N in /dev/davinciN, hccn.conf and ``hccn_tool -i``.

    That is the physical id, but the logical one on a 950. Without a physical id, it is the card's number on A2.
    """
    family = chip_family(npu.name)
    if family == "A5":
        return npu.device
    if npu.physical_id is not None:
        return npu.physical_id
    return npu.card if family == "A2" else npu.device


def driver_numbers(devices: Iterable[int], npus: Sequence[Npu]) -> list[int]:
    """Returns the ``driver_number`` of each logical device. A device that ``npus`` lacks keeps its number."""
    numbers = {npu.device: driver_number(npu) for npu in npus}
    return [numbers.get(device, device) for device in devices]


def die_device_names(devices: Iterable[int], npus: Sequence[Npu]) -> tuple[str, ...]:
    """Returns the names in /dev of these logical devices, such as ``davinci3``."""
    return tuple(f"davinci{number}" for number in driver_numbers(devices, npus))


def die_paths(numbers: Iterable[int]) -> list[str]:
    """Returns the sorted /dev/davinciN paths for these numbers of the driver, as ``extra_devices`` takes them."""
    return [f"/dev/davinci{number}" for number in sorted(numbers)]


def dies_in_docker_args(words: Iterable[str]) -> set[int]:
    """Returns the driver's numbers of the dies that these arguments name by file or in ASCEND_VISIBLE_DEVICES."""
    numbers = set()
    for word in words:
        if file := re.match(r"(?:--device=)?/dev/davinci(\d{1,3})(?::|$)", word):
            numbers.add(int(file[1]))
        elif variable := re.match(r"(?:--env=|-e=?)?ASCEND_VISIBLE_DEVICES=(.*)", word):
            # Its value is like 0-2,5.
            for first, last in re.findall(r"(\d{1,3})(?:-(\d{1,3}))?", variable[1]):
                numbers.update(range(int(first), int(last or first) + 1))
    return numbers
