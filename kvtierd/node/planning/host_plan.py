"""Plans for the local host, taking into account the processes and hugepages that kvtierd already owns."""

import asyncio
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.host.network import filter_still_listening
from kvtierd.host.view import HostView
from kvtierd.node.host_setup import count_owned_pages, load_stored_plan
from kvtierd.node.planning.container_check import container_problems, with_container_problems
from kvtierd.node.planning.inputs import inventory_of_this_host, make_toolchain
from kvtierd.node.stores.adjustments import adjustments_file, read_adjustments
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import Ceilings, NodePlan, Note, PoolPlan
from kvtierd.plan.planner import make_plan
from kvtierd.plan.validation.cards import tolerate_known_card_refusals
from kvtierd.plugins import PluginSet
from kvtierd.settings import Settings
from kvtierd.units.ownership.owned_pids import are_units_hidden, owned_pids

HIDDEN_UNITS: Final = Note(
    code="host.hidden-units",
    message="whether ports, cards and hugepages are free is unknown: only root can tell kvtierd's units from other programs",
)


class HostUse(NamedTuple):
    """The inventory to plan with, the processes and hugepages in it that are kvtierd's, and what stays unknown."""

    inventory: Inventory
    owned_pids: frozenset[int] = frozenset()
    owned_pages: int = 0
    notes: tuple[Note, ...] = ()

    def add_notes(self, plan: NodePlan) -> NodePlan:
        return plan.model_copy(update={"notes": (*plan.notes, *self.notes)}) if self.notes else plan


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
    """Takes this host's inventory and plans for it; returns both. Changes nothing but the inventory's caches.

    Docker's problems are added to the plan's refusals, which are not raised.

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
    use = await find_host_use(settings, inventory)
    inventory = use.inventory
    plan = await asyncio.to_thread(
        lambda: make_plan(
            settings,
            inventory,
            plugins.bounded,
            make_toolchain(settings),
            gateways=plugins.gateways,
            node=node,
            master=master,
            owned_pids=use.owned_pids,
            owned_pages=use.owned_pages,
            adjustments=adjusted,
            running=running,
            ceilings=ceilings,
            resize=resize,
            earlier=earlier or load_stored_plan(settings, lambda _: None),
        )
    )
    plan = with_container_problems(use.add_notes(plan), of_docker)
    return await asyncio.to_thread(waive_refusals_in_force, plan, settings, inventory), inventory


def waive_refusals_in_force(plan: NodePlan, settings: Settings, inventory: Inventory) -> NodePlan:
    """Returns the plan without the card refusals of what this host already runs under its stored plan."""
    if not plan.refusals:
        return plan
    return tolerate_known_card_refusals(plan, load_stored_plan(settings, lambda _: None), inventory.npus)


async def find_host_use(settings: Settings, inventory: Inventory) -> HostUse:
    """Finds out which of the inventory's processes and hugepages are kvtierd's own."""
    runtime = Path(settings.paths.runtime)
    if await asyncio.to_thread(are_units_hidden, runtime):
        return _assume_all_is_owned(inventory)
    pages = await count_owned_pages(settings, inventory.default_hugepage_size_bytes)
    pids = await asyncio.to_thread(owned_pids, runtime)
    return HostUse(await _without_ended_listeners(inventory), pids, pages)


def _assume_all_is_owned(inventory: Inventory) -> HostUse:
    """Returns a use in which nothing that may belong to a hidden unit stands in the plan's way.

    A listener whose process can be seen is the caller's own, and stays.
    """
    free_npus = (npu.model_copy(update={"owner": None, "hbm_used_bytes": None}) for npu in inventory.npus)
    without_users = {
        "ports_in_use": tuple(owner for owner in inventory.ports_in_use if owner.pid is not None),
        "npus": tuple(free_npus),
        "npu_processes": (),
    }
    pages = max((pool.total_pages for pool in inventory.hugepages), default=0)
    return HostUse(inventory.model_copy(update=without_users), owned_pages=pages, notes=(HIDDEN_UNITS,))


async def _without_ended_listeners(inventory: Inventory) -> Inventory:
    """Returns the inventory without the listeners that have ended since. Call it after ``owned_pids``.

    A unit that has stopped in between is no longer among the owned processes, so its ports would count as taken.
    """
    if not inventory.ports_in_use:
        return inventory
    ports = await asyncio.to_thread(filter_still_listening, inventory.ports_in_use)
    return inventory.model_copy(update={"ports_in_use": ports})
