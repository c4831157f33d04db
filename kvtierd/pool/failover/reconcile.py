"""Computes a node's actions from its leadership state, the master's view and its local units. Pure.

The daemon calls the stateless ``reconcile`` in every loop iteration and after every change, and executes the
actions in order. The rules:

- A MetaService runs only on the master, under its lease: the guard's deadline is set before it starts.
- A deposed master kills it at once. That only saves time; the guard kills it in any case.
- The target of a switchover starts its MetaService early, under a permit from the master that the guard enforces
  like a lease. No endpoint relays to it until it has a higher epoch.
- The role "unknown" starts and stops nothing: not knowing the master is no reason to take the pool down.
- An endpoint is never pointed at a lower epoch, and would refuse that itself.
- An endpoint that is closed to clients is opened only for the MetaService instance that the master has opened.
"""

import dataclasses

from kvtierd.cluster.leadership import ClusterView, LeadershipState

START_MARGIN_SECONDS = 0.5  # a MetaService is not started into a lease that is about to end


@dataclasses.dataclass(frozen=True, slots=True)
class MetaSample:
    """The MetaService's unit on this node. ``ready``: it answers."""

    running: bool = False
    ready: bool = False
    down_after_crash: bool = False  # it has crashed, and the endpoint has reached none since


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
        pool_state: The pool's state as this node's controller reports it.
        pool_serving: This node has opened the pool to all clients.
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
    pool_state: str = "down"
    pool_serving: bool = False
    armed_until_seconds: float = 0.0
    handing_over: bool = False
    permit_until_seconds: float = 0.0

    @property
    def clients_connect_directly(self) -> bool:
        """Whether no endpoint is planned here. ``endpoint`` is also ``None`` while one does not answer."""
        return self.clients is not None


@dataclasses.dataclass(frozen=True, slots=True)
class ArmGuard:
    """Set the guard's deadline: the MetaService may run until ``until_seconds``."""

    until_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class KillMeta:
    """Kill the MetaService with SIGKILL."""

    why: str


@dataclasses.dataclass(frozen=True, slots=True)
class WantMeta:
    """Let the MetaService run on this node."""


@dataclasses.dataclass(frozen=True, slots=True)
class SuspendMeta:
    """Keep the MetaService stopped on this node."""

    why: str


@dataclasses.dataclass(frozen=True, slots=True)
class PointEndpoint:
    """Have the local endpoint relay to the MetaService of ``node``, which may be this node."""

    epoch: int
    node: str


@dataclasses.dataclass(frozen=True, slots=True)
class PointClients:
    """Redirect the clients without an endpoint to the MetaService of ``node``, by their files or the host name."""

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
    # The instance id of the MetaService that is open to all clients; "" while none is.
    served_life: str


ReconcileAction = (
    ArmGuard | KillMeta | WantMeta | SuspendMeta | PointEndpoint | PointClients | OpenEndpoint | Publish
)


def reconcile(inputs: ReconcileInput) -> tuple[ReconcileAction, ...]:
    """Returns the actions that bring this node in line with the cluster's master, in the order to run them."""
    if _is_master(inputs):
        return tuple(_master_actions(inputs))
    return tuple(_follower_actions(inputs))


def _is_master(inputs: ReconcileInput) -> bool:
    """Returns whether this node has the master's role and its lease has not ended."""
    return inputs.leadership.role == "master" and inputs.now_seconds < inputs.leadership.until_seconds


def _master_actions(inputs: ReconcileInput) -> list[ReconcileAction]:
    """Returns the master's due actions: arm the guard, run the MetaService, point endpoint and clients, publish."""
    leadership = inputs.leadership
    endpoint = inputs.endpoint
    actions: list[ReconcileAction] = []
    if leadership.until_seconds != inputs.armed_until_seconds:
        actions.append(ArmGuard(leadership.until_seconds))
    wait_seconds = leadership.serve_after_seconds - inputs.now_seconds
    lease_ends_soon = leadership.until_seconds - inputs.now_seconds < START_MARGIN_SECONDS
    if inputs.handing_over:
        actions.append(SuspendMeta("mastership is being handed over"))
    elif inputs.meta.running or (wait_seconds <= 0 and not lease_ends_soon):
        actions.append(WantMeta())
    elif wait_seconds > 0:
        actions.append(SuspendMeta(f"waiting for the previous master to stop: {wait_seconds:.1f}s more"))
    # Otherwise the lease is too near its end for a start: the unit is left as it is for this round.
    if endpoint is not None and wait_seconds <= 0 and not inputs.handing_over:
        # Wait until the previous MetaService has stopped, or it would report the moved ranks as lost to those that
        # remain. An equal epoch means that the endpoint has restarted.
        is_later_epoch = leadership.epoch > endpoint.epoch
        if is_later_epoch or (leadership.epoch == endpoint.epoch and endpoint.target != inputs.node):
            actions.append(PointEndpoint(leadership.epoch, inputs.node))
    if not inputs.handing_over:
        actions += _redirect_actions(inputs, leadership.epoch, inputs.node)
    actions.append(Publish(leadership.epoch, _pool_state_to_publish(inputs), _served_instance_id(inputs)))
    return actions


def _redirect_actions(inputs: ReconcileInput, epoch: int, master: str) -> list[ReconcileAction]:
    """Returns a ``PointClients`` action if direct clients point at an earlier epoch, or at another master in this one.

    No delay is needed: a client stays until its MetaService ends.
    """
    clients = inputs.clients
    if clients is None or epoch < clients.epoch or (epoch, master) == (clients.epoch, clients.master):
        return []
    return [PointClients(epoch, master)]


def _pool_state_to_publish(inputs: ReconcileInput) -> str:
    """Returns the pool's state for the peers.

    A MetaService counts as up once it answers, so that clients can reconnect early.
    """
    endpoint = inputs.endpoint
    if inputs.now_seconds < inputs.leadership.serve_after_seconds and not inputs.meta.running:
        return "down"  # the pool's state may be left from an earlier term of this node
    if inputs.clients_connect_directly:
        meta_answers = inputs.meta.ready
    elif endpoint is None:
        meta_answers = False
    else:
        points_here = endpoint.epoch == inputs.leadership.epoch and endpoint.target == inputs.node
        # The endpoint keeps the id of a MetaService that has died until it reaches the next one.
        is_reached = bool(endpoint.instance_id) and not inputs.meta.down_after_crash
        meta_answers = points_here and (is_reached or inputs.meta.ready)
    if meta_answers and inputs.pool_state == "down" and not inputs.handing_over:
        return "meta_up"
    return inputs.pool_state


def _served_instance_id(inputs: ReconcileInput) -> str:
    """Returns the instance id of the MetaService that is open to all clients, or ""."""
    endpoint = inputs.endpoint
    if inputs.clients_connect_directly:
        # No endpoint reports an instance id, so the epoch stands in: any text tells the peers that the pool is open.
        return f"epoch {inputs.leadership.epoch}" if inputs.pool_serving and inputs.meta.running else ""
    opened = (
        inputs.pool_serving
        and endpoint is not None
        and endpoint.epoch == inputs.leadership.epoch
        and endpoint.mode == "serve"
        and endpoint.admission == "all"
    )
    return endpoint.instance_id if opened and endpoint is not None else ""


def _follower_actions(inputs: ReconcileInput) -> list[ReconcileAction]:
    """Returns a follower's due actions: stop its MetaService, point clients and endpoint, open the endpoint.

    Under a switchover's permit, the MetaService runs instead. With the role "unknown", a running MetaService stays.
    """
    leadership = inputs.leadership
    view = inputs.view
    endpoint = inputs.endpoint
    actions: list[ReconcileAction] = []
    role_is_known = leadership.role != "unknown"
    if role_is_known and inputs.now_seconds < inputs.permit_until_seconds:
        if inputs.permit_until_seconds != inputs.armed_until_seconds:
            actions.append(ArmGuard(inputs.permit_until_seconds))
        actions.append(WantMeta())
    else:
        if inputs.meta.running and role_is_known:
            actions.append(KillMeta(_standby_reason(inputs)))
        if role_is_known or not inputs.meta.running:
            actions.append(SuspendMeta(_standby_reason(inputs)))
    if view is None or view.master == inputs.node:
        return actions
    actions += _redirect_actions(inputs, view.epoch, view.master)
    if endpoint is None:
        return actions
    is_later_epoch = view.epoch > endpoint.epoch
    if is_later_epoch or (view.epoch == endpoint.epoch and endpoint.target != view.master):
        if view.tier_state != "down":  # then the MetaService before it has certainly ended
            actions.append(PointEndpoint(view.epoch, view.master))
    elif (
        view.epoch == endpoint.epoch
        and (endpoint.mode == "recover" or endpoint.admission == "survivors")
        and endpoint.instance_id
        and endpoint.instance_id == view.served_life
    ):
        actions.append(OpenEndpoint())
    return actions


def _standby_reason(inputs: ReconcileInput) -> str:
    """Returns why no MetaService may run on this node."""
    leadership = inputs.leadership
    view = inputs.view
    if leadership.role == "master":
        return "its lease has ended"
    if leadership.role == "unknown":
        return (
            f"who is the master is not known: {leadership.why}"
            if leadership.why
            else "no master is known yet"
        )
    master = leadership.master
    # A former master still has its own view until another node is elected.
    if view is not None and view.epoch >= leadership.epoch and view.master != inputs.node:
        master = view.master
    return f"{master} is the master" if master else f"there is no master ({leadership.why})"
