"""Predicts which engines behind the gateway may finish their long answers before a new plan stops them. Pure."""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from kvtierd.base.wording import join_names
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.restart_queue import DRAIN_SECONDS
from kvtierd.plan.changes.compare import PlanChanges
from kvtierd.plan.model import NodePlan


class DrainForecast(NamedTuple):
    """A sentence for each reason why running requests may be cut off, and whether some engine is waited for longer."""

    cut_requests: Sequence[str] = ()
    has_long_drain: bool = False


def predict_drains(
    before: NodePlan | None,
    after: NodePlan,
    changes: PlanChanges,
    all_workers: Sequence[pb.GatewayWorker],
    *,
    urgent: Collection[str],
    why_short: Callable[[str], str | None],
) -> DrainForecast:
    """Returns how the drains go of the engines that a gateway routes to now, and that the change stops.

    Args:
        all_workers: The engines of all nodes, as the gateways see them now.
        urgent: The engines that a change of the pool restarts at once.
        why_short: Returns why an engine's state allows no long wait, else ``None``.
    """
    if before is None or before.gateway is None:
        return DrainForecast()
    old_workers = before.gateway.workers
    new_workers = after.gateway.workers if after.gateway is not None else {}
    routed = [worker for worker in all_workers if worker.state == "in"]

    def has_stand_in(worker: pb.GatewayWorker) -> bool:
        leaving = {(before.node, unit) for unit in (worker.unit, *changes.removed_units)}
        others = [(other.model, other.role) for other in routed if (other.node, other.unit) not in leaving]
        others += [
            (new.served_name, new.role) for unit, new in new_workers.items() if unit in changes.new_units
        ]
        return (worker.model, worker.role) in others

    def why_cut(worker: pb.GatewayWorker) -> str | None:
        old = old_workers.get(worker.unit)
        new = new_workers.get(worker.unit)
        if worker.unit in changes.removed_units:
            return "a removal waits no longer"
        if worker.unit in urgent:
            return "the change of the pool waits no longer"
        if new is None or not has_stand_in(worker):
            return "no other engine serves meanwhile"
        if new.served_name != worker.model:
            return "the last engine of a served name waits no longer"
        if new.role != "both" and old is not None and old.model != new.model:
            return "prefill and decode engines get new weights together"
        return why_short(worker.unit)

    stopping = {*changes.stale_units, *changes.removed_units}
    units_by_reason: dict[str | None, list[str]] = {}
    for worker in routed:
        if worker.node == before.node and worker.unit in stopping:
            units_by_reason.setdefault(why_cut(worker), []).append(worker.unit)
    sentences = [_describe_cut(join_names(units), why) for why, units in units_by_reason.items() if why]
    return DrainForecast(sentences, has_long_drain=None in units_by_reason)


def shorten_drains_for_rollback(reply: pb.ReloadReply) -> None:
    """Turns the cost of an apply into that of a rollback to the same settings, which waits for no long answer."""
    if reply.HasField("long_drain_seconds"):
        reply.ClearField("long_drain_seconds")
        reply.cut_requests.append(_describe_cut("an engine that restarts", "a rollback waits no longer"))


def _describe_cut(engines: str, why: str) -> str:
    return f"those that still run on {engines} after {DRAIN_SECONDS:g} s: {why}"
