"""Plans an engine's CPU affinity, memory limit and priority."""

from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import Resources
from kvtierd.plan.remarks import Remarks
from kvtierd.quantities import format_cpu_list, parse_cpu_list
from kvtierd.settings import EngineSettings


def engine_resources(engine: EngineSettings, inventory: Inventory, remarks: Remarks) -> Resources:
    """Resolves the engine's resource settings for this host.

    Adds a refusal for a CPU that the host lacks, and a note for ``nice`` in a container.

    ``cpus = "auto"`` sets no limit: engines bind their own workers, and use the NUMA nodes without cards too.
    ``cpus = "numa"`` selects the NUMA nodes of the engine's cards, unless one is unknown or the engine has all cards.
    """
    if engine.nice and engine.runner == "docker":
        remarks.note(
            "engine.nice-ignored", f"engine {engine.name}: nice has no effect, since docker sets no priority"
        )
    return Resources(
        cpus=_resolve_cpu_list(engine, inventory, remarks),
        nice=engine.nice,
        memory_max_bytes=engine.memory_max,
    )


def _resolve_cpu_list(engine: EngineSettings, inventory: Inventory, remarks: Remarks) -> str:
    """Returns the engine's CPU list, or "" for no limit. Adds a refusal for a CPU that the host lacks."""
    if engine.cpus in {"auto", "all"}:
        return ""
    lists = {n.node: n.cpus for n in inventory.numa_nodes if n.cpus}
    if engine.cpus == "numa":
        return _cpus_near_devices(engine.devices, inventory, lists)
    wanted = parse_cpu_list(engine.cpus)
    present = {cpu for text in lists.values() for cpu in parse_cpu_list(text)}
    absent = sorted(set(wanted) - present) if present else []
    if absent:
        remarks.refuse(
            "engine.no-cpu",
            f"engine {engine.name}: CPU {absent[0]} does not exist on this host (it has {format_cpu_list(present)})",
            "correct the engine's cpus",
        )
    return format_cpu_list(wanted)


def _cpus_near_devices(
    devices: tuple[int, ...], inventory: Inventory, cpus_by_numa_node: dict[int, str]
) -> str:
    """Returns the CPU list of these dies' NUMA nodes; "" if one is unknown, or they cover all dies or nodes."""
    node_of = {npu.device: npu.numa_node for npu in inventory.npus}
    nodes = {node_of.get(device) for device in devices}
    on_part_of_the_host = nodes < cpus_by_numa_node.keys()  # also false if a die's NUMA node is unknown
    has_all_dies = node_of.keys() <= set(devices)
    if not nodes or not on_part_of_the_host or has_all_dies:
        return ""
    return format_cpu_list(
        cpu for node in nodes if node is not None for cpu in parse_cpu_list(cpus_by_numa_node[node])
    )
