"""Checks of the machine, the operating system and the kernel."""

import re

from kvtierd.base.wording import pluralize
from kvtierd.checks import (
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.doctor.host_files import container_mark
from kvtierd.host.memory import parse_meminfo
from kvtierd.plan.network.closed_ports import has_door
from kvtierd.quantities import GIB, format_size
from kvtierd.settings.gateway import DEFAULT_DOOR_PORT

GROUP = Group("platform")
SMALL_SHM_BYTES = 4 * GIB
LOW_MEMORY_SHARE = 0.05


@GROUP.check(
    "machine",
    title="Processor architecture",
    why="memcache-hybrid and memfabric-hybrid exist for aarch64 and x86_64 with glibc 2.28 or later, and for nothing else.",
    fix="run kvtierd on an aarch64 or x86_64 host",
)
def check_architecture(context: CheckContext) -> Outcome:
    """The host is aarch64 or x86_64.

    Fails otherwise.
    """
    name = context.view.machine
    return ok(name) if name in {"aarch64", "x86_64"} else fail(f"the machine is {name}")


@GROUP.check(
    "page-size",
    title="Kernel page size",
    why="Kernels with 64 KiB pages (some aarch64 builds of openEuler and RHEL) have hugepages of 512 MiB by default: a"
    " host that has run for long may grant few of them.",
    fix="let kvtierd-hugepages.service reserve them at boot, or boot a kernel with 4 KiB pages",
)
async def check_page_size(context: CheckContext) -> Outcome:
    """The kernel uses 4 KiB pages.

    Warns otherwise.
    """
    inventory = await context.inventory()
    page = inventory.kernel_page_size_bytes
    huge = inventory.default_hugepage_size_bytes
    summary = f"pages of {format_size(page)}, hugepages of {format_size(huge) if huge else 'unknown size'} by default"
    return ok(summary) if page == 4096 else warn(summary)


@GROUP.check(
    "cgroup",
    title="cgroup version",
    why="With cgroup v2 a unit's processes are killed at once (cgroup.kill) and share a memory limit. With v1 systemd"
    " kills them one by one, so a worker that forks meanwhile can survive and keep its card.",
    fix="boot with systemd.unified_cgroup_hierarchy=1",
)
def check_cgroup(context: CheckContext) -> Outcome:
    """The host uses cgroup v2.

    Notes version 1. Unknown if /sys/fs/cgroup is not mounted.
    """
    view = context.view
    if view.exists("/sys/fs/cgroup/cgroup.controllers"):
        return ok("version 2")
    if view.names("/sys/fs/cgroup"):
        return note("version 1, or both")
    return unknown("/sys/fs/cgroup is not mounted")


@GROUP.check(
    "memory",
    title="Available host memory",
    why="When memory runs out, the kernel kills the largest process, usually an engine.",
    fix="find what holds it (ps aux --sort -rss); lower [pool] dram or the engines' l2",
)
def check_memory(context: CheckContext) -> Outcome:
    """``MemAvailable``, which excludes hugepages, is at least 5% of ``MemTotal``.

    Warns otherwise. Unknown if either value is missing.
    """
    values = parse_meminfo(context.read("/proc/meminfo"))
    total = values.get("MemTotal")
    free = values.get("MemAvailable")
    if not total or free is None:
        return unknown("/proc/meminfo does not say how much memory is available")
    summary = f"{format_size(free)} of {format_size(total)} are available"
    return warn(summary) if free < total * LOW_MEMORY_SHARE else ok(summary)


@GROUP.check(
    "numa",
    title="NUMA topology",
    why="A node without memory makes hugepages uneven; a card whose node is unknown cannot be given CPUs near it.",
    fix="check numactl -H and the firmware's memory settings; for a card without a node, check the driver or the"
    " virtual machine's topology",
)
async def check_numa(context: CheckContext) -> Outcome:
    """Every NUMA node has memory, and each card's node is known.

    Warns of a node with CPUs but no memory. With several nodes, notes a card whose node is not known. Unknown if no
    node is listed.
    """
    inventory = await context.inventory()
    nodes = inventory.numa_nodes
    bad = [warn(f"node {n.node} has no memory") for n in nodes if n.memory_total_bytes == 0 and n.cpus]
    lost = [str(npu.device) for npu in inventory.npus if npu.numa_node is None]
    if lost and len(nodes) > 1:
        bad.append(note(f"the NUMA node of device {', '.join(lost)} is unknown"))
    return worst(bad, pluralize(len(nodes), "node")) if nodes else unknown("the kernel lists no NUMA nodes")


@GROUP.check(
    "overcommit",
    title="Memory overcommit and mapping limit",
    why="With vm.overcommit_memory = 2 the large mappings of engines and of MemCache's pool are refused (ENOMEM) although"
    " memory is free; with too few mappings allowed, loading a model fails half way.",
    fix="sysctl vm.overcommit_memory=0 vm.max_map_count=262144, and the same in /etc/sysctl.d",
)
def check_overcommit(context: CheckContext) -> Outcome:
    """``vm.overcommit_memory`` is not 2, and ``vm.max_map_count`` is at least 65530.

    Warns otherwise. Unknown if either value is unreadable.
    """
    mode = context.view.integer("/proc/sys/vm/overcommit_memory")
    maps = context.view.integer("/proc/sys/vm/max_map_count")
    if mode is None or maps is None:
        return unknown("/proc/sys/vm cannot be read")
    summary = f"vm.overcommit_memory = {mode}, vm.max_map_count = {maps}"
    return warn(summary) if mode == 2 or maps < 65530 else ok(summary)


@GROUP.check(
    "shm",
    title="Size of /dev/shm",
    why="Engines pass tensors between their processes there, and protocol host_shm keeps the pool there. Docker gives a"
    " container 64 MiB unless told otherwise: long prompts then crash the engine.",
    fix="docker run --shm-size 32g (or --ipc=host); on a host: mount -o remount,size=50% /dev/shm",
)
async def check_shm(context: CheckContext) -> Outcome:
    """/dev/shm has at least 4 GiB.

    Warns otherwise, except in emulation. Unknown if the size is unreadable.
    """
    size = (await context.inventory()).shm_total_bytes
    if size is None:
        return unknown("the size of /dev/shm cannot be read")
    settings = context.settings
    needs = settings is None or settings.node.series != "emulated"
    return warn(f"{format_size(size)}") if size < SMALL_SHM_BYTES and needs else ok(format_size(size))


@GROUP.check(
    "selinux",
    title="SELinux mode",
    why="In enforcing mode SELinux can deny access to hugepages, device files and engine sockets, and reports it only"
    " in the audit log.",
    fix="run doctor as root, so that systemd.commands is tried. ausearch -m avc -ts recent lists denials, some only"
    " after semodule -DB; audit2allow turns them into a policy module",
)
def check_selinux(context: CheckContext) -> Outcome:
    """SELinux is not enforcing. Its policy is not read.

    Enforcing mode gives only a note.
    """
    mode = context.view.integer("/sys/fs/selinux/enforce")
    if mode is None:
        return ok("disabled")
    return note("enforcing") if mode == 1 else ok("permissive")


@GROUP.check(
    "time",
    title="Time synchronisation",
    why="Elections do not depend on the clock, but certificates do, and events of several nodes are put in order by it.",
    fix="systemctl enable --now chronyd (or systemd-timesyncd)",
)
async def check_time_sync(context: CheckContext) -> Outcome:
    """timedatectl or systemd-timesyncd reports a synchronised clock.

    Warns if timedatectl denies that. Unknown if neither gives an answer.
    """
    result = await context.run("timedatectl", "show", "--property=NTPSynchronized", "--value")
    output = result.stdout.strip() if result.ok else ""
    if output in {"yes", "no"}:
        return ok("synchronised") if output == "yes" else warn("not synchronised")
    if context.view.exists("/run/systemd/timesync/synchronized"):
        return ok("synchronised by systemd-timesyncd")
    return unknown(result.describe() or f"timedatectl said {output!r}")


@GROUP.check(
    "firewall",
    title="Firewall rules",
    why="Dropped packets make every call time out: elections are late and switchovers fail, and no log shows the"
    " cause.",
    fix="firewall-cmd --permanent --add-port=5500-5502/tcp && firewall-cmd --reload, or the like in nftables, between the peers",
)
async def check_firewall(context: CheckContext) -> Outcome:
    """If nftables drops input by default, its rules mention the cluster's ports.

    Warns otherwise. Unknown if ``nft`` fails. Does not apply without a cluster.
    """
    settings = context.settings
    if settings is None or settings.cluster.mode == "standalone":
        return absent("no peers")
    ports = [settings.cluster.port, settings.cluster.endpoint_port]
    if settings.gateway is not None and (plan := await context.plan()) and has_door(settings, plan.node):
        ports.append(settings.gateway.door_port or DEFAULT_DOOR_PORT)
    result = await context.run("nft", "list", "ruleset")
    if not result.ok:
        return unknown(result.describe())
    rules = result.stdout
    closed = re.search(r"hook input priority[^;]*; policy (drop|reject)", rules) or re.search(
        r"chain \S*INPUT\S* \{[^}]*\breject with\b", rules, flags=re.IGNORECASE
    )
    if not closed:
        return ok("nothing filters by default")
    numbers = [range(int(a), int(b or a) + 1) for a, b in re.findall(r"\b(\d{1,5})(?:-(\d{1,5}))?\b", rules)]
    missing = [str(port) for port in ports if not any(port in r for r in numbers)]
    if missing:
        return warn(f"the firewall drops by default and names no port {', '.join(missing)}")
    return ok(f"the firewall names {', '.join(map(str, ports))}")


@GROUP.check(
    "container",
    title="Host or container",
    why="A container sees the driver, hccn.conf, hugepages and host processes only if they are mounted. Missing"
    " mounts cause unknown cards, a wrong first token, or cards held by no visible process.",
    fix="run kvtierd on the host and the engines by runner = docker; or mount /etc/ascend_install.info, /usr/local/Ascend/driver,"
    " /etc/hccn.conf, /usr/local/bin/npu-smi, /dev/davinci* and /dev/hugepages",
)
def check_not_in_container(context: CheckContext) -> Outcome:
    """kvtierd runs outside Docker and Podman containers.

    A container gives only a note.
    """
    mark = container_mark(context.view)
    return ok("no container was detected") if mark is None else note(f"this is a container ({mark})")
