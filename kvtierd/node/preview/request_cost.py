"""Predicts which requests of clients fail while a new plan is applied. Pure."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from kvtierd.base.wording import join_names, state_sentence
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.plan.changes.compare import PlanChanges
from kvtierd.plan.model import NodePlan, Worker
from kvtierd.plan.units import DOOR_ID
from kvtierd.units.in_place import can_restart_in_place


class ServedNameChange(NamedTuple):
    """The served names that an engine loses, and all that it has afterwards."""

    lost: tuple[str, ...]
    new: tuple[str, ...]


def renamed_engines(
    before: Mapping[str, tuple[str, ...]], after: Mapping[str, tuple[str, ...]]
) -> dict[str, ServedNameChange]:
    """Returns the lost and new names of each engine that loses a served name, by unit.

    Each argument has the names by unit; an empty tuple means that they are not known.
    """
    renamed = {}
    for unit, names in after.items():
        lost = tuple(name for name in before.get(unit, ()) if name not in names)
        if names and lost:
            renamed[unit] = ServedNameChange(lost, names)
    return renamed


def describe_absent_replicas(
    node: str, stopping: Collection[str], workers: Sequence[pb.GatewayWorker]
) -> list[str]:
    """Returns sentences on the engines that do not serve now and share model and role with a stopping engine.

    ``stopping`` has unit ids on ``node``. Only a stopping engine that serves now counts.
    """
    own = [worker for worker in workers if worker.node == node and worker.unit in stopping]
    sentences = []
    for model, role in sorted({(worker.model, worker.role) for worker in own if worker.state == "in"}):
        alike = [worker for worker in workers if (worker.model, worker.role) == (model, role)]
        absent = [worker for worker in alike if worker.state != "in"]
        if not absent:
            continue
        kind = "engines" if role == "both" else f"{role} engines"
        verb = "does" if len(absent) == 1 else "do"
        sentences.append(
            f"{len(absent)} of the {len(alike)} {kind} of {model or 'its model'} {verb} not serve now"
        )
        sentences += [state_sentence(f"{w.unit} on {w.node}", w.state, w.reason) for w in absent if w.unit]
    return sentences


def describe_failing_requests(
    before: NodePlan | None,
    after: NodePlan,
    changes: PlanChanges,
    together: Sequence[str],
    all_workers: Sequence[pb.GatewayWorker],
    *,
    renamed: Mapping[str, ServedNameChange],
) -> list[str]:
    """Returns a sentence for each kind of request that the change makes fail; none if clients notice nothing.

    Args:
        before: The plan in force.
        after: The new plan.
        changes: Their difference.
        together: The members of the pool that stop at the same time, since none of the new pool can join them.
        all_workers: The engines of all nodes, as the gateways see them now.
        renamed: The engines that lose a served name, by unit.
    """
    if before is None:
        return []
    restarted = {*changes.stale_units, *together}
    removed = set(changes.removed_units)
    engines = [unit.id for unit in before.units if unit.kind == "engine" and unit.id in restarted | removed]
    workers = before.gateway.workers if before.gateway else {}
    sentences = _describe_gateway_outage(before, after, restarted)
    if DOOR_ID in restarted and not _keeps_ports_open(before, after, DOOR_ID):
        sentences.append(
            f"some that other nodes' gateways send here while {DOOR_ID} restarts, since it closes its port"
        )
    if at_once := [unit for unit in engines if unit in together]:
        sentences.append(
            f"members of the new pool cannot join the old one, so {join_names(at_once)} must stop at once:"
            " this node serves nothing until an engine is ready again"
        )
    if direct := [unit for unit in engines if unit not in workers and unit not in together]:
        sentences.append(
            f"those that clients send to {join_names(direct)} while down, since no gateway routes around that"
        )
    workers_in = [worker for worker in all_workers if worker.state == "in"]
    running_kinds = {w.unit: (w.model, w.role) for w in workers_in if w.node == before.node}
    for unit in (unit for unit in engines if unit in workers and unit not in together):
        # After a reload, the plan in force has a name that the engine does not serve yet.
        name, role = running_kinds.get(unit, _served_name_and_role(workers[unit]))
        if unit in renamed and name in renamed[unit].lost:
            continue  # they fail for longer than its restart, which is said below
        # A restart waits for the others, one at a time, and for new ones. A removal waits for nothing.
        leaving = {(before.node, other) for other in (unit, *removed, *together)}
        others = [(w.model, w.role) for w in workers_in if (w.node, w.unit) not in leaving]
        if unit not in removed and after.gateway is not None:
            others += [
                _served_name_and_role(w)
                for other, w in after.gateway.workers.items()
                if other in changes.new_units
            ]
        if (name, role) not in others:
            model = name or workers[unit].model
            until = "another one is ready" if unit in removed else "it is ready again"
            sentences.append(f"those for {model}, until {until}: no other engine takes over from {unit}")
    for unit, renaming in renamed.items():
        staying = [w for w in workers_in if w.node != before.node or w.unit not in {*renamed, *removed}]
        is_served_elsewhere = unit in workers and any(w.model in renaming.lost for w in staying)
        when = "once no other engine has that name" if is_served_elsewhere else "from then on"
        sentences.append(
            f"those for {join_names(renaming.lost)}, {when}: the served name of {unit} changes to {join_names(renaming.new)}"
        )
    return sentences


def _served_name_and_role(worker: Worker) -> tuple[str, str]:
    return worker.served_name, worker.role


def _describe_gateway_outage(before: NodePlan, after: NodePlan, restarted: set[str]) -> list[str]:
    """Returns one sentence if the change closes the gateway's port, for good or during a restart; else none.

    ``gateway_access`` describes a gateway that moves to another port.
    """
    old = next((unit for unit in before.units if unit.kind == "gateway"), None)
    if old is None:
        return []
    new = after.unit(old.id)
    if new is None:
        return [f"all that come to port {old.ports[0]}, where no gateway will listen any more"]
    if new.ports[:1] != old.ports[:1]:
        return []
    if old.id in restarted and not _keeps_ports_open(before, after, old.id):
        return [f"all that come while {old.id} restarts, since this change closes its port"]
    return []


def _keeps_ports_open(before: NodePlan, after: NodePlan, unit: str) -> bool:
    """Returns whether the unit can restart in place. That keeps all sockets, that of the metrics too."""
    old = before.unit(unit)
    new = after.unit(unit)
    if old is None or new is None:
        return False
    keeps_sockets = _addresses_and_ports(before, unit) == _addresses_and_ports(after, unit)
    return keeps_sockets and can_restart_in_place(old, new)


def _addresses_and_ports(plan: NodePlan, unit: str) -> set[tuple[str, int]]:
    return {(use.address, use.port) for use in plan.ports if use.unit == unit}
