"""Checks that the cards and the memory of a trial are free. Pure."""

from typing import Final

from kvtierd.base.wording import join_names
from kvtierd.errors import HostError
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan
from kvtierd.plan.validation.cards import health_fault, owner_fault, start_faults
from kvtierd.quantities import MIB, format_size
from kvtierd.settings import Settings

PROCESS_BYTES: Final = 128 * MIB  # an allowance for each rank and the MetaService, beside the pool


def check_cards(settings: Settings, plan: NodePlan, inventory: Inventory) -> str:
    """Returns a line on the trial's cards. Raises ``HostError`` unless all are known to be healthy and idle.

    In emulation, returns "emulated" without a check.

    Neither device-share nor ``wait_for_cards = false`` lets a trial join somebody on a card.
    """
    if plan.emulated:
        return "emulated"
    if inventory.npu_smi_fault:
        raise HostError(
            "it is not known whether the cards are in use",
            why="; ".join(inventory.npu_problems),
            hint="make npu-smi info work; kvtierctl doctor --only ascend helps",
            code="trial.cards-unknown",
        )
    devices = sorted({device for unit in plan.units for device in unit.devices})
    npus = [npu.model_copy(update={"shared": False}) for npu in inventory.npus]
    wanted = [npu for npu in npus if npu.device in devices]
    if unhealthy := list(filter(None, map(health_fault, wanted))):
        raise HostError(
            "; ".join(unhealthy), hint="repair the card, or plan other devices", code="trial.card-unhealthy"
        )
    nobody: frozenset[int] = frozenset()
    faults = [fault for npu in wanted if (fault := owner_fault(npu, nobody))]
    for unit in plan.units:
        as_engine = unit.model_copy(update={"kind": "engine"})  # a holder would tolerate other processes
        faults += start_faults(as_engine, settings, npus, inventory.npu_processes, nobody, nobody)
    if faults:
        raise HostError(
            "a planned card is in use, and the trial leaves it alone",
            why="; ".join(dict.fromkeys(faults)),
            hint="stop what uses the card, or write free devices into the settings",
            code="trial.card-in-use",
        )
    return (
        f"idle and healthy: {join_names([str(device) for device in devices], at_most=16) or 'none is needed'}"
    )


def check_free_memory(settings: Settings, plan: NodePlan, inventory: Inventory) -> str:
    """Returns a line on the needed and available memory.

    Raises ``HostError`` if less than ``[pool] host_free`` would stay.
    """
    pool_bytes = plan.pool.capacity_bytes
    if plan.hugepages.pages:
        page_bytes = plan.hugepages.page_size_bytes
        pools = [pool for pool in inventory.hugepages if pool.page_size_bytes == page_bytes]
        idle_pages = sum(pool.free_pages - pool.reserved_pages for pool in pools)
        pool_bytes = max(0, plan.hugepages.pages - idle_pages) * page_bytes
    processes = plan.pool.providers + plan.pool.clients + 1
    needed_bytes = pool_bytes + processes * PROCESS_BYTES
    available_bytes = inventory.memory_available_bytes
    sizes = f"the trial needs {format_size(needed_bytes)}, and {format_size(available_bytes)} are available"
    if available_bytes - needed_bytes < settings.pool.host_free:
        raise HostError(
            f"there is too little free memory: {sizes}",
            why=f"{format_size(settings.pool.host_free)} must stay free for the host ([pool] host_free)",
            hint="end what uses the memory, or lower [pool] dram or host_free",
            code="trial.memory",
        )
    return sizes
