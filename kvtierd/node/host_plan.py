"""Plans for the local host, taking into account the processes and hugepages that kvtierd already owns."""

from __future__ import annotations

import asyncio
from pathlib import Path

from kvtierd.host.network import still_listening
from kvtierd.host.view import HostView
from kvtierd.node.adjusted import adjustments_file, read_adjustments
from kvtierd.node.assembly import inventory_of_this_host, plan_for
from kvtierd.node.carry_out import last_plan, owned_pages
from kvtierd.node.container_check import container_problems, with_container_problems
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.devices import accept_what_is_in_force
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import Ceilings, NodePlan, PoolPlan
from kvtierd.plugins import PluginSet
from kvtierd.settings import Settings
from kvtierd.units.owned import owned_pids


async def plan_this_host(
    settings: Settings,
    plugins: PluginSet,
    *,
    node: str | None = None,
    master: str | None = None,
    adjustments: Adjustments | None = None,
    running: PoolPlan | None = None,
    ceilings: Ceilings | None = None,
    resize: bool = False,
    earlier: NodePlan | None = None,
) -> tuple[NodePlan, Inventory]:
    """Takes this host's inventory and plans for it; returns both. Changes nothing.

    Args:
        settings: The settings.
        plugins: With the engines' drivers.
        node, master, running, ceilings, resize: As in ``make_plan``.
        adjustments: Policy changes; default: those stored in the state directory.
        earlier: The plan in force; default: the stored one.
    """
    adjusted = adjustments or read_adjustments(adjustments_file(Path(settings.paths.state)))
    inventory, of_docker = await asyncio.gather(
        inventory_of_this_host(settings, plugins), container_problems(settings, HostView())
    )
    pids, pages = await owned_pids_and_pages(settings, inventory)
    inventory = await without_ended_listeners(inventory)
    plan = await asyncio.to_thread(
        lambda: plan_for(
            settings,
            inventory,
            plugins,
            node=node,
            master=master,
            owned_pids=pids,
            owned_pages=pages,
            adjustments=adjusted,
            running=running,
            ceilings=ceilings,
            resize=resize,
            earlier=earlier or last_plan(settings, lambda _: None),
        )
    )
    plan = with_container_problems(plan, of_docker)
    return await asyncio.to_thread(beside_last_plan, plan, settings, inventory), inventory


def beside_last_plan(plan: NodePlan, settings: Settings, inventory: Inventory) -> NodePlan:
    """Withdraws the refusals that are about something which this host already runs under its last plan."""
    if not plan.refusals:
        return plan
    return accept_what_is_in_force(plan, last_plan(settings, lambda _: None), inventory.npus)


async def owned_pids_and_pages(settings: Settings, inventory: Inventory) -> tuple[frozenset[int], int]:
    """The pids of kvtierd's running units, and the number of hugepages it has reserved."""
    pages = await owned_pages(settings, inventory.default_hugepage_size_bytes)
    return await asyncio.to_thread(owned_pids, Path(settings.paths.runtime)), pages


async def without_ended_listeners(inventory: Inventory) -> Inventory:
    """Drops the listeners that have ended since the inventory was taken. Call it after ``owned_pids_and_pages``.

    A unit that has stopped in between is no longer among the owned processes, so its ports would count as taken.
    """
    if not inventory.ports_in_use:
        return inventory
    ports = await asyncio.to_thread(still_listening, inventory.ports_in_use)
    return inventory.model_copy(update={"ports_in_use": ports})
