"""Gives imported engines the cards of their old containers, and the CPUs of their NUMA nodes."""

from __future__ import annotations

from collections.abc import Sequence

from kvtierd.importing.engine import EngineTable
from kvtierd.plan.inventory import Npu, NumaNode
from kvtierd.plan.model import NodePlan
from kvtierd.plan.runner.device_files import die_paths, driver_number, driver_numbers
from kvtierd.plan.validation.card_numbers import claimed_dies
from kvtierd.quantities import format_cpu_list, parse_cpu_list


def convert_to_logical_devices(engines: Sequence[EngineTable], npus: Sequence[Npu]) -> None:
    """Replaces the driver's numbers in ``devices`` with logical ones, if a container limited the dies.

    The numbers of device files are higher on a host that lacks a card.
    """
    logical = {driver_number(npu): npu.device for npu in npus}
    for engine in engines:
        if engine.dies is not None:
            engine.table["devices"] = [logical.get(number, number) for number in engine.table["devices"]]


def set_cpus_from_numa_nodes(engines: Sequence[EngineTable], nodes: Sequence[NumaNode]) -> None:
    """Sets ``cpus`` for each engine that was bound to NUMA nodes, or adds a remark if this host lacks one."""
    cpus_by_node = {node.node: node.cpus for node in nodes if node.cpus}
    for engine in engines:
        wanted = engine.found.numa_nodes
        if not cpus_by_node.keys() >= set(wanted):
            engine.remarks.append(
                f"this host does not have all of the NUMA nodes {format_cpu_list(wanted)};"
                " write their CPUs as cpus in [[engine]]"
            )
        elif wanted:
            cpus = parse_cpu_list(",".join(cpus_by_node[node] for node in wanted))
            engine.table["cpus"] = format_cpu_list(cpus)


def keep_spare_cards(engines: Sequence[EngineTable], plan: NodePlan, npus: Sequence[Npu]) -> bool:
    """Adds the unused cards of each old container to ``extra_devices``, so that the used ones keep their numbers.

    Only one container can have a card, so those that ``plan`` gives to another are left out, and a card that several
    engines could keep goes to the engine with the lowest cards. The engine gets a remark on kept and on lost cards.
    Returns whether any card was added.
    """
    taken = {number for unit in plan.units for number in claimed_dies(unit)}
    has_added = False
    # The engine with the lowest cards comes first, since only that one can keep its numbers.
    for engine in sorted(engines, key=lambda engine: max(engine.table["devices"], default=0)):
        spare = set(engine.dies or ()).difference(driver_numbers(engine.table["devices"], npus))
        if lost := spare & taken:
            engine.remarks.append(
                f"its container does not get {', '.join(die_paths(lost))}: each unit has its own container,"
                " and only one can open a card"
            )
        if kept := spare - taken:
            engine.table["extra_devices"] = [*die_paths(kept), *engine.table.get("extra_devices", ())]
            engine.remarks.append(
                "its container keeps cards that the engine does not use (extra_devices); no other unprivileged"
                " container can open them"
            )
            taken |= kept
            has_added = True
    return has_added
