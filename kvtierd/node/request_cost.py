"""Predicts which requests of clients fail while a new plan is applied. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from kvtierd.base.wording import listed
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.plan.changes import Changes
from kvtierd.plan.model import NodePlan, Worker
from kvtierd.units.in_place import can_restart_in_place


def failing_requests(
    before: NodePlan | None,
    after: NodePlan,
    changes: Changes,
    together: Sequence[str],
    workers_in: Sequence[pb.GatewayWorker],
) -> list[str]:
    """A sentence for each kind of request that fails; none if clients notice nothing.

    Args:
        before: The plan in force.
        after: The new plan.
        changes: Their difference.
        together: The members of the pool that stop at the same time, since none of the new pool can join them.
        workers_in: The engines of all nodes that the gateway routes to now.
    """
    if before is None:
        return []
    restarted = {*changes.stale_units, *together}
    removed = set(changes.removed_units)
    engines = [unit.id for unit in before.units if unit.kind == "engine" and unit.id in restarted | removed]
    workers = before.gateway.workers if before.gateway else {}
    sentences = _gateway_outage(before, after, restarted)
    if at_once := [unit for unit in engines if unit in together]:
        sentences.append(
            f"members of the new pool cannot join the old one, so {listed(at_once)} must stop at once:"
            " this node serves nothing until an engine is ready again"
        )
    if direct := [unit for unit in engines if unit not in workers and unit not in together]:
        sentences.append(
            f"those that clients send to {listed(direct)} while down, since no gateway routes around that"
        )
    for unit in (unit for unit in engines if unit in workers and unit not in together):
        # A restart waits for the others, one at a time, and for new ones. A removal waits for nothing.
        leaving = {(before.node, other) for other in (unit, *removed, *together)}
        others = [(w.model, w.role) for w in workers_in if (w.node, w.unit) not in leaving]
        if unit not in removed and after.gateway is not None:
            others += [_kind(w) for other, w in after.gateway.workers.items() if other in changes.new_units]
        if _kind(workers[unit]) not in others:
            model = workers[unit].served_name or workers[unit].model
            until = "another one is ready" if unit in removed else "it is ready again"
            sentences.append(f"those for {model}, until {until}: no other engine takes over from {unit}")
    return sentences


def _kind(worker: Worker) -> tuple[str, str]:
    return worker.served_name, worker.role


def _gateway_outage(before: NodePlan, after: NodePlan, restarted: set[str]) -> list[str]:
    old = next((unit for unit in before.units if unit.kind == "gateway"), None)
    if old is None:
        return []
    new = after.unit(old.id)
    if new is None or new.ports[:1] != old.ports[:1]:
        return [f"all that come to port {old.ports[0]}, where no gateway will listen any more"]
    if old.id in restarted and not can_restart_in_place(old, new):
        return [f"all that come while {old.id} restarts, since this change closes its port"]
    return []
