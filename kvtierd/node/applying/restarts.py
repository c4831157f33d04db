"""Queues the restarts that a new plan needs."""

from collections.abc import Collection

from kvtierd.node.applying.candidate import CandidatePlan
from kvtierd.node.applying.running import EDITED, running_digests_for
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan

# Must list every ``UnitKind`` of ``plan.model``: ``queue_changed_restarts`` looks each unit's kind up here.
STOP_ORDER = ("engine", "gateway", "door", "pool", "meta", "endpoint")


def queue_changed_restarts(node: Node, plan: NodePlan, edited: Collection[str] = ()) -> None:
    """Queues a restart of each unit that runs, or was last started, with other settings than the plan's.

    The ``edited`` units count too. Restarts are urgent for members that the new pool cannot join, and for an
    engine whose new group needs its memory.

    The restart of a unit whose change was reverted is withdrawn while it waits, for its turn or for requests.
    """
    # A start may be under way with the old settings, or leave the new ones out while another engine tries them.
    digests = node.supervisor.digests_of_down_units()
    digests |= {unit: {digest} for unit, digest in running_digests_for(node, plan).items()}
    digests |= {unit: {EDITED} for unit in edited if digests.get(unit)}
    # One cause for the whole plan: the other pool holders are then spared if the first does not serve again.
    cause = " ".join(u.digest for u in plan.units)
    together = node.incompatible_members(plan)  # one at a time, the first could not join again
    awaited = find_awaited_members(node, plan)
    # A restart under way may just have brought the change. It fulfils a second request, which was not reverted.
    restarting = {
        r.unit for r in node.restarts.pending() if r.state == "running" and r.requester == "settings"
    }
    # The MetaService is quiesced through the endpoint, so that goes last.
    for unit in sorted(plan.units, key=lambda u: STOP_ORDER.index(u.kind)):
        if unit.id in together:
            reason = "the pool is set up anew"
            node.queue_restart(Restart(unit.id, "settings", reason, urgent=True, ignores_halt=True))
        elif not all(map(unit.accepts, digests.get(unit.id, ()))):
            must_go = unit.id in awaited
            reason = "its settings changed"
            node.queue_restart(
                Restart(unit.id, "settings", reason, cause, urgent=must_go, ignores_halt=must_go)
            )
        elif unit.id not in restarting:
            node.restarts.withdraw(unit.id, "settings", "the change was reverted")
        else:
            node.restarts.call_off_drain(unit.id, "settings", "the change was reverted")


def find_awaited_members(node: Node, plan: NodePlan) -> list[str]:
    """Returns the providers that must restart at once, since their new group needs some of their memory."""
    return [unit for unit in node.oversized_members(plan) if _is_group_waiting_for(node, unit, plan)]


def _is_group_waiting_for(node: Node, unit_id: str, plan: NodePlan) -> bool:
    """Returns whether the engine's group has other units, all new, which need the engine to give memory back."""
    # ``oversized_members`` returns only units of this plan.
    group = next(unit.group for unit in plan.units if unit.id == unit_id)
    others = [node.view(u.id) for u in plan.units if group and u.group == group and u.id != unit_id]
    return bool(others) and all(view is None or view.instance is None for view in others)


def handle_ssd_changes(node: Node, new: CandidatePlan) -> None:
    """Adds events for disks that go off or on, and queues an urgent restart of a holder whose disk has another use."""
    owners = {d.name: d.unit for d in node.plan.ssd.active} if node.plan and node.plan.ssd else {}
    for disk in new.plan.ssd.disks if new.plan.ssd else ():
        was_off = disk.name in node.adjusted.ssd_off
        if was_off and not disk.off:
            node.events.add("info", "ssd.on", f"the SSD {disk.name} is used again", unit=disk.unit)
        elif disk.off and not was_off:
            node.events.add("error", "ssd.off", f"the pool runs without the SSD {disk.name}: {disk.off}")
            inspected = new.inventory.disk(disk.name)
            owner = owners.get(disk.name, "")
            if (inspected.holds or inspected.used_by) and owner in node.supervisor.running_digests():
                node.queue_restart(Restart(owner, "settings", disk.off, urgent=True, ignores_halt=True))
