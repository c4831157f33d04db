"""Computes a node's actions from its leadership state, the master's view and its local units. Pure.

The daemon calls the stateless ``reconcile`` in every loop iteration and after every change, and executes the
actions in order. The rules:

- A MetaService runs only on the master, under its lease: the guard's deadline is set before it starts.
- A deposed master kills it at once. That only saves time; the guard kills it in any case.
- The target of a switchover starts its MetaService early, under a permit from the master that the guard enforces
  like a lease. No endpoint relays to it until it has a higher epoch.
- The role "unknown" starts and stops nothing: not knowing the master is no reason to take the tier down.
- An endpoint is never pointed at a lower epoch, and would refuse that itself.
- An endpoint that holds its clients back is opened only for the MetaService instance that the master has opened.
"""

from __future__ import annotations

import dataclasses

from kvtierd.cluster.leadership import ClusterView, LeadershipState

START_MARGIN_SECONDS = 0.5  # a MetaService is not started into a lease that is about to end


@dataclasses.dataclass(frozen=True, slots=True)
class MetaSample:
    """The MetaService's unit on this node. ``ready``: it answers."""

    running: bool = False
    ready: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class EndpointSample:
    """What the local endpoint says.

    Attributes:
        epoch: The highest it has been told or has seen.
        target: The node whose MetaService it relays to; "" for none.
        mode: "serve", "quiesce", "recover".
        admission: "all" or "survivors".
        instance_id: Instance id of the MetaService it reaches; "" for none.
    """

    epoch: int = 0
    target: str = ""
    mode: str = "serve"
    admission: str = "all"
    instance_id: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class ClientsTarget:
    """Where clients without an endpoint were directed last on this node: to ``master``, under this epoch; "" for nowhere."""

    epoch: int = 0
    master: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class ReconcileInput:
    """A snapshot of everything that ``reconcile`` depends on.

    Attributes:
        now_seconds: CLOCK_BOOTTIME.
        node: This node.
        leadership: What its coordinator says.
        view: The newest view that another master has published; ``None`` for none.
        meta: The MetaService here.
        endpoint: The endpoint here; ``None`` when there is none or it does not answer.
        clients: Where clients here were directed; ``None`` where they have an endpoint.
        tier_state: What this node reports about its tier.
        tier_serving: It has opened the tier to everybody.
        armed_until_seconds: The guard's present deadline.
        handing_over: This node is about to give mastership up: its MetaService has been stopped and stays so.
        permit_until_seconds: Until then a MetaService may run here for a switchover to this node, though it is not the
            master yet. Nobody uses it: every endpoint relays to the master's.
    """

    now_seconds: float
    node: str
    leadership: LeadershipState
    view: ClusterView | None = None
    meta: MetaSample = MetaSample()
    endpoint: EndpointSample | None = None
    clients: ClientsTarget | None = None
    tier_state: str = "down"
    tier_serving: bool = False
    armed_until_seconds: float = 0.0
    handing_over: bool = False
    permit_until_seconds: float = 0.0


@dataclasses.dataclass(frozen=True, slots=True)
class ArmGuard:
    """The MetaService may run until then."""

    until_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class KillMeta:
    """Kill the MetaService with SIGKILL."""

    why: str


@dataclasses.dataclass(frozen=True, slots=True)
class WantMeta:
    """The MetaService is wanted here."""


@dataclasses.dataclass(frozen=True, slots=True)
class SuspendMeta:
    """Keep the MetaService stopped on this node."""

    why: str


@dataclasses.dataclass(frozen=True, slots=True)
class PointEndpoint:
    """The local endpoint relays to this node's MetaService (this node: its own)."""

    epoch: int
    node: str


@dataclasses.dataclass(frozen=True, slots=True)
class PointClients:
    """Clients without an endpoint are redirected to this node's MetaService: by their files, by the host name."""

    epoch: int
    node: str


@dataclasses.dataclass(frozen=True, slots=True)
class OpenEndpoint:
    """Serve requests and admit all clients: the survivors have reconnected and the pool is clean."""


@dataclasses.dataclass(frozen=True, slots=True)
class Publish:
    """Publish the master's view to the peers."""

    epoch: int
    tier_state: str
    served_life: str


ReconcileAction = (
    ArmGuard | KillMeta | WantMeta | SuspendMeta | PointEndpoint | PointClients | OpenEndpoint | Publish
)


def reconcile(seen: ReconcileInput) -> tuple[ReconcileAction, ...]:
    """Returns the actions that bring this node in line with the cluster's master, in the order to run them."""
    if _is_master(seen):
        return tuple(_master_actions(seen))
    return tuple(_follower_actions(seen))


def _is_master(seen: ReconcileInput) -> bool:
    return seen.leadership.role == "master" and seen.now_seconds < seen.leadership.until_seconds


def _master_actions(seen: ReconcileInput) -> list[ReconcileAction]:
    leadership = seen.leadership
    endpoint = seen.endpoint
    found: list[ReconcileAction] = []
    if leadership.until_seconds != seen.armed_until_seconds:
        found.append(ArmGuard(leadership.until_seconds))
    early = leadership.serve_after_seconds - seen.now_seconds
    ends = leadership.until_seconds - seen.now_seconds < START_MARGIN_SECONDS
    if seen.handing_over:
        found.append(SuspendMeta("mastership is being handed over"))
    elif seen.meta.running or (early <= 0 and not ends):
        found.append(WantMeta())
    elif early > 0:
        found.append(SuspendMeta(f"waiting for the previous master to stop: {early:.1f}s more"))
    if endpoint is not None and early <= 0 and not seen.handing_over:
        # Wait until the previous MetaService has stopped, or it would report the moved ranks as lost to those that
        # remain. An equal epoch means that the endpoint has restarted.
        later = leadership.epoch > endpoint.epoch
        if later or (leadership.epoch == endpoint.epoch and endpoint.target != seen.node):
            found.append(PointEndpoint(leadership.epoch, seen.node))
    if not seen.handing_over:
        found += _redirect_clients(seen, leadership.epoch, seen.node)
    found.append(Publish(leadership.epoch, _tier_state(seen), _served_instance_id(seen)))
    return found


def _redirect_clients(seen: ReconcileInput, epoch: int, master: str) -> list[ReconcileAction]:
    """Redirects clients, never to a lower epoch. No delay is needed: a client stays until its MetaService ends."""
    clients = seen.clients
    if clients is None or epoch < clients.epoch or (epoch, master) == (clients.epoch, clients.master):
        return []
    return [PointClients(epoch, master)]


def _tier_state(seen: ReconcileInput) -> str:
    """The tier state to publish. A MetaService is up once it answers, so that clients can reconnect early."""
    endpoint = seen.endpoint
    if seen.now_seconds < seen.leadership.serve_after_seconds and not seen.meta.running:
        return "down"  # the tier state may be left from an earlier term of this node
    if seen.clients is not None:
        up = seen.meta.ready and seen.tier_state == "down" and not seen.handing_over
        return "meta_up" if up else seen.tier_state
    pointed = endpoint is not None and (endpoint.epoch, endpoint.target) == (seen.leadership.epoch, seen.node)
    answers = pointed and endpoint is not None and (endpoint.instance_id or seen.meta.ready)
    return "meta_up" if answers and seen.tier_state == "down" and not seen.handing_over else seen.tier_state


def _served_instance_id(seen: ReconcileInput) -> str:
    """The instance id of the MetaService that is open to all clients, or ""."""
    endpoint = seen.endpoint
    if seen.clients is not None:
        return f"epoch {seen.leadership.epoch}" if seen.tier_serving and seen.meta.running else ""
    opened = (
        seen.tier_serving
        and endpoint is not None
        and endpoint.epoch == seen.leadership.epoch
        and endpoint.mode == "serve"
        and endpoint.admission == "all"
    )
    return endpoint.instance_id if opened and endpoint is not None else ""


def _follower_actions(seen: ReconcileInput) -> list[ReconcileAction]:
    leadership = seen.leadership
    view = seen.view
    endpoint = seen.endpoint
    found: list[ReconcileAction] = []
    known = leadership.role != "unknown"
    if known and seen.now_seconds < seen.permit_until_seconds:
        if seen.permit_until_seconds != seen.armed_until_seconds:
            found.append(ArmGuard(seen.permit_until_seconds))
        found.append(WantMeta())
    else:
        if seen.meta.running and known:
            found.append(KillMeta(_why_not_here(seen)))
        if known or not seen.meta.running:
            found.append(SuspendMeta(_why_not_here(seen)))
    if view is None or view.master == seen.node:
        return found
    found += _redirect_clients(seen, view.epoch, view.master)
    if endpoint is None:
        return found
    later = view.epoch > endpoint.epoch
    if later or (view.epoch == endpoint.epoch and endpoint.target != view.master):
        if view.tier_state != "down":  # then the MetaService before it has certainly ended
            found.append(PointEndpoint(view.epoch, view.master))
    elif (
        view.epoch == endpoint.epoch
        and (endpoint.mode == "recover" or endpoint.admission == "survivors")
        and view.served_life == endpoint.instance_id != ""
    ):
        found.append(OpenEndpoint())
    return found


def _why_not_here(seen: ReconcileInput) -> str:
    leadership = seen.leadership
    view = seen.view
    if leadership.role == "master":
        return "its lease has ended"
    if leadership.role == "unknown":
        return (
            f"who is the master is not known: {leadership.why}"
            if leadership.why
            else "no master is known yet"
        )
    master = view.master if view is not None and view.epoch >= leadership.epoch else leadership.master
    return f"standby: {master} is the master" if master else f"standby: there is no master ({leadership.why})"
