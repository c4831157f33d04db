"""Takes a host's inventory. All sources are read concurrently, each with a deadline."""

import asyncio
import os
import re
import shutil
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from kvtierd.host.memory import read_fabric_bytes, read_memory
from kvtierd.host.network import read_nics, read_ports
from kvtierd.host.npu import npu_smi
from kvtierd.host.npu.ascend import AscendFindings, find_ascend
from kvtierd.host.npu.card_owners import with_owners
from kvtierd.host.sandbox import run_outside
from kvtierd.host.software.interpreters import DEFAULT_BINARY_HOME, probe_interpreter, probe_run_package
from kvtierd.host.view import CommandResult, HostView
from kvtierd.plan.inventory import (
    AscendInstall,
    Disk,
    Inventory,
    MemcacheInstall,
    Nic,
    Npu,
    NpuProcess,
    NpuSmiFault,
    PortOwner,
)
from kvtierd.plan.series import chip_family

NPU_SMI_TIMEOUT_SECONDS = 10.0
FILES_TIMEOUT_SECONDS = 5.0
_NPU_SMI_HOME = "/usr/local/bin/npu-smi"  # where the driver package puts it, for services with a short PATH
_CARD_OWNED = "-8020"  # DCMI's "resource occupied"
_PCI = "/sys/bus/pci/devices"
_HUAWEI = "0x19e5"
_ACCELERATOR_CLASS = "0x1200"  # without the programming interface
# PCI device id -> the chip's name, which chip_family must know.
_CHIPS = {"0xd802": "910B", "0xd803": "910_93", "0xd806": "950"}


async def take_inventory(
    view: HostView,
    *,
    python: Sequence[str],
    users: Mapping[str, str] = {},
    packages: Sequence[str] = (),
    binary_homes: Sequence[str] = (DEFAULT_BINARY_HOME,),
    disks: Sequence[str] = (),
    state_dir: str = "",
    npu_smi_timeout_seconds: float = NPU_SMI_TIMEOUT_SECONDS,
    python_timeout_seconds: float = 5.0,
) -> Inventory:
    """Collects the host's memory, NPUs, network, driver and MemCache installations.

    Args:
        view: The host.
        packages: Distributions whose version is asked of each interpreter (engines).
        python: Interpreters to ask for MemCache's wheel, absolute paths.
        users: Interpreter -> the user of the unit that it belongs to.
        binary_homes: Directories where the run package may be; one that does not exist is skipped.
        disks: The disks of the SSD tier; no other is opened.
        state_dir: Where the ledger of prepared disks is.
        npu_smi_timeout_seconds: How long a hung ``npu-smi`` may hold up the inventory.
        python_timeout_seconds: The same for each interpreter.

    Returns:
        The inventory. Each thing that could not be found out is a line in ``problems``.

    Raises:
        HostError: the amount of memory is unknown (``host.meminfo``); nothing can be planned then.
    """
    problems: list[str] = []
    memory = await asyncio.to_thread(read_memory, view)
    no_nics: tuple[Nic, ...] = ()
    no_ports: tuple[PortOwner, ...] = ()
    no_installs: tuple[MemcacheInstall, ...] = ()
    no_ascend = AscendFindings(install=AscendInstall())
    # Each reader reports a failure in its result or in problems. One that raised would cancel all the others.
    async with asyncio.TaskGroup() as group:
        ascend_task = group.create_task(
            _read_with_timeout("driver and CANN", lambda: find_ascend(view), no_ascend, problems)
        )
        nics_task = group.create_task(
            _read_with_timeout("network interfaces", lambda: read_nics(view), no_nics, problems)
        )
        ports_task = group.create_task(
            _read_with_timeout("listening ports", lambda: read_ports(view), no_ports, problems)
        )
        packages_task = group.create_task(
            _read_with_timeout(
                "run packages", lambda: _find_run_packages(view, binary_homes), no_installs, problems
            )
        )
        npus_task = group.create_task(read_npus(view, timeout_seconds=npu_smi_timeout_seconds))
        disk_tasks = [group.create_task(_inspect_disk(view, name, state_dir)) for name in disks]
        wheel_tasks = [
            group.create_task(
                probe_interpreter(
                    view,
                    path,
                    packages=packages,
                    timeout_seconds=python_timeout_seconds,
                    user=users.get(path),
                )
            )
            for path in dict.fromkeys(python)
        ]
    ascend = ascend_task.result()
    npus, npu_problems, npu_processes, npu_smi_fault = npus_task.result()
    wheels = [task.result() for task in wheel_tasks]
    installs = (*wheels, *packages_task.result())
    is_a3 = any(chip_family(npu.name) == "A3" for npu in npus)
    fabric_bytes = await asyncio.to_thread(read_fabric_bytes, view) if is_a3 else None
    return Inventory(
        hostname=view.text("/proc/sys/kernel/hostname") or socket.gethostname(),
        machine=view.machine,
        kernel=view.text("/proc/sys/kernel/osrelease") or (os.uname().release if view.live else ""),
        memory_total_bytes=memory.total_bytes,
        memory_available_bytes=memory.available_bytes,
        kernel_page_size_bytes=memory.kernel_page_size_bytes,
        default_hugepage_size_bytes=memory.default_hugepage_size_bytes,
        hugepages=memory.hugepages,
        numa_nodes=memory.numa_nodes,
        npus=npus,
        npu_processes=npu_processes,
        npu_problems=npu_problems,
        npu_smi_fault=npu_smi_fault,
        nics=nics_task.result(),
        ports_in_use=ports_task.result(),
        ascend=ascend.install,
        memcache=installs,
        shm_total_bytes=memory.shm_total_bytes,
        fabric_memory_bytes=fabric_bytes,
        disks=tuple(task.result() for task in disk_tasks),
        problems=(
            *memory.problems,
            *ascend.problems,
            *npu_problems,
            *(install.problem for install in installs if install.problem),
            *problems,
        ),
    )


class NpuReading(NamedTuple):
    """The dies and their processes, what could not be found out, and how ``npu-smi info`` failed, if it did."""

    npus: tuple[Npu, ...]
    problems: tuple[str, ...]
    processes: tuple[NpuProcess, ...] = ()
    fault: NpuSmiFault | None = None


async def read_npus(view: HostView, *, timeout_seconds: float = NPU_SMI_TIMEOUT_SECONDS) -> NpuReading:
    """Reads the NPUs from ``npu-smi info`` and ``-m``; else from ``-l``, or else from /dev.

    A failing npu-smi shows in the result's ``problems`` and ``fault``, and raises no error.
    """
    program = "npu-smi"
    if view.live and shutil.which(program) is None:
        program = _NPU_SMI_HOME

    async def run_npu_smi_info(*words: str) -> CommandResult:
        return await run_outside(view, [program, "info", *words], timeout_seconds=timeout_seconds)

    # A driver that hangs costs one time limit.
    info, mapping = await asyncio.gather(run_npu_smi_info(), run_npu_smi_info("-m"))
    report = npu_smi.parse_info(info.stdout)
    problems = list(report.problems) if info.ok or report.npus else []
    if not info.ok:
        problems.insert(0, f"no NPU is listed: {info.describe()}" if info.error else info.describe())
    chips = npu_smi.parse_mapping(mapping.stdout) if mapping.ok else ()
    npus = npu_smi.apply_mapping(report.npus, chips) or npu_smi.npus_from_mapping(chips)
    npu_smi_answers = info.code is not None
    if not npus and npu_smi_answers:
        listing = await run_npu_smi_info("-l")
        if listing.ok:
            npus = npu_smi.parse_list(listing.stdout)
    npus = _with_physical_ids(view, npus) or _npus_from_device_files(view)
    fault: NpuSmiFault | None = info.fault
    if _CARD_OWNED in info.stdout + info.stderr and not report.npus:
        fault = "card-owned"
        problems.append(
            f"npu-smi ends with {_CARD_OWNED} when another container or mount namespace owns one of the cards:"
            " stop that one (/proc/uda/namespace_node names it), or run on the host"
        )
    if npus and not report.npus:
        problems.append(
            "units start without a check of the NPUs' health and memory until npu-smi info works again"
            " (dmesg and kvtierctl doctor --only ascend tell more)"
        )
    npus = tuple(_with_numa_node(view, npu) for npu in with_owners(view, npus))
    return NpuReading(npus, tuple(problems), report.processes, fault)


def list_pci_accelerators(view: HostView) -> dict[str, str]:
    """Returns the device id of each of Huawei's accelerators on the PCI bus, by address."""
    device_ids = {}
    for address in view.names(_PCI):
        if view.text(f"{_PCI}/{address}/vendor") != _HUAWEI:
            continue
        device_class = view.text(f"{_PCI}/{address}/class") or ""
        if device_class.startswith(_ACCELERATOR_CLASS):
            device_ids[address.lower()] = view.text(f"{_PCI}/{address}/device") or ""
    return device_ids


def _davinci_device_numbers(view: HostView) -> list[int]:
    return sorted(int(m[1]) for name in view.names("/dev") if (m := re.fullmatch(r"davinci(\d+)", name)))


def _npus_from_device_files(view: HostView) -> tuple[Npu, ...]:
    """Returns a die for each ``/dev/davinciN``.

    The dies are named after the PCI bus only if all are there, since the series depends on their number.
    """
    numbers = _davinci_device_numbers(view)
    on_bus = list(list_pci_accelerators(view).values())
    name = _CHIPS.get(on_bus[0], "") if on_bus and len(on_bus) == len(numbers) else ""
    dies = 2 if chip_family(name) == "A3" else 1
    return tuple(
        Npu(device=index, card=number // dies, chip=number % dies, physical_id=number, name=name)
        for index, number in enumerate(numbers)
    )


def _with_physical_ids(view: HostView, npus: tuple[Npu, ...]) -> tuple[Npu, ...]:
    """Returns the dies with physical ids from /dev, if npu-smi printed none and /dev has as many dies.

    Logical ids count the dies in physical order.
    """
    numbers = _davinci_device_numbers(view)
    if len(numbers) != len(npus) or any(npu.physical_id is not None for npu in npus):
        return npus
    physical = dict(zip(sorted(npu.device for npu in npus), numbers, strict=True))
    return tuple(npu.model_copy(update={"physical_id": physical[npu.device]}) for npu in npus)


def _with_numa_node(view: HostView, npu: Npu) -> Npu:
    """Returns the die with the NUMA node of its PCI device, read from sysfs; unchanged if that is unknown."""
    if npu.bus_id is None:
        return npu
    node = view.integer(f"{_PCI}/{npu.bus_id.lower()}/numa_node")
    # -1 is the kernel's "not known".
    return npu if node is None or node < 0 else npu.model_copy(update={"numa_node": node})


async def _inspect_disk(view: HostView, name: str, state_dir: str) -> Disk:
    from kvtierd.host.disks import inspect_disk  # lazy: most nodes have no SSD tier

    return await inspect_disk(view, name, state_dir)


def _find_run_packages(view: HostView, homes: Sequence[str]) -> tuple[MemcacheInstall, ...]:
    installs = (probe_run_package(view, home) for home in dict.fromkeys(homes))
    return tuple(install for install in installs if install is not None)


async def _read_with_timeout[T](what: str, read: Callable[[], T], default: T, problems: list[str]) -> T:
    """Returns ``read()`` from a thread; on a timeout or ``OSError``, adds a problem and returns ``default``.

    Reads from a dead mount or a broken driver may never return.
    """
    try:
        # After a timeout the thread goes on and its result is dropped, so a reader must not change shared state.
        async with asyncio.timeout(FILES_TIMEOUT_SECONDS):
            return await asyncio.to_thread(read)
    except TimeoutError:
        problems.append(f"{what}: no answer within {FILES_TIMEOUT_SECONDS:.0f} s")
    except OSError as exc:
        problems.append(f"{what}: {exc.strerror or exc}")
    return default
