"""Reads from the driver's files in /proc/uda which container owns each die, and which dies may be shared.

Only root can read them. The driver lists the host and privileged containers too, with numbers from 128; they own nothing.
"""

import re

from kvtierd.base.liveness import is_zombie
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Npu, NpuOwner
from kvtierd.plan.runner.device_files import driver_number

_FIRST_PRIVILEGED_NAMESPACE = 128
# One entry of /proc/uda/namespace_node. The groups are its number, its pid, the rest of that line (which has "(#)"
# for the reader's own namespace), and the rows of logical and physical ids:
#   ns_id 0 identify 0 root_tgid 4242 dev_num 1 namespace 00000000a1b2c3d4, udev list:
#   logic_devid udevid
#          0        2
_NAMESPACE = re.compile(r"^ns_id (\d+) .*?root_tgid (\d+) (.*)\n.*\n((?: *\d+ +\d+$\n?)*)", re.MULTILINE)
# One entry of /proc/uda/udevice: the number in "udevid 2 ...", and the indented lines below it.
_DIE = re.compile(r"^udevid (\d+) .*\n?((?: .*\n?)*)", re.MULTILINE)


def with_owners(view: HostView, npus: tuple[Npu, ...]) -> tuple[Npu, ...]:
    """Returns the dies with ``owner`` and ``shared`` filled in, as far as the driver tells."""
    owners = _read_die_owners(view)
    shared = {
        int(number): "shared dev" in lines
        for number, lines in _DIE.findall(view.text("/proc/uda/udevice") or "")
    }
    numbers = (driver_number(npu) if npu.physical_id is None else npu.physical_id for npu in npus)
    return tuple(
        npu.model_copy(update={"owner": owners.get(number), "shared": shared.get(number)})
        for npu, number in zip(npus, numbers, strict=True)
    )


def _read_die_owners(view: HostView) -> dict[int, NpuOwner]:
    """Returns the unprivileged container, live or the caller's own, that owns each die, by physical id.

    The driver's entry can outlast its container, but then the next container takes the dies over.
    """
    owners: dict[int, NpuOwner] = {}
    for number, pid, rest, rows in _NAMESPACE.findall(view.text("/proc/uda/namespace_node") or ""):
        name = view.text(f"/proc/{pid}/comm")
        is_caller = "(#)" in rest
        if int(number) >= _FIRST_PRIVILEGED_NAMESPACE or (name is None and not is_caller):
            continue
        # The cgroup's path has the container's id of 64 digits; docker ps shows the first 12.
        container = re.search(r"\b([0-9a-f]{12})[0-9a-f]{52}\b", view.text(f"/proc/{pid}/cgroup") or "")
        owner = NpuOwner(
            pid=int(pid), name=name or "", container=container[1] if container else None, is_caller=is_caller
        )
        # The second column has the physical ids.
        owners |= dict.fromkeys(map(int, rows.split()[1::2]), owner)
    return owners


def has_ended(view: HostView, pid: int) -> bool:
    """Returns whether a process that the driver lists is gone, or is a zombie."""
    return not view.exists(f"/proc/{pid}") or is_zombie(view.text(f"/proc/{pid}/stat"))
