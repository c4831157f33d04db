"""Refuses a plan that would break running units, or leave a cluster's gateways without any engine."""

from kvtierd.cluster.peers.facts import EngineKeys
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import PlanError
from kvtierd.node.applying.running import units_with_old_cluster
from kvtierd.node.gateway_keys import GatewayChange
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import META_ID, engine_id
from kvtierd.settings import Settings
from kvtierd.settings.replicas import find_accidental_renames


def refuse_breakage(node: Node, settings: Settings, plan: NodePlan, *, restart_changed: bool) -> None:
    """Raises ``PlanError`` if the plan would break running units, or leave a cluster's gateways without any engine.

    It would if it leaves out a running engine that the settings still place here, or a running gateway for a fault
    of its plugin. Without ``restart_changed``, it also would if it removes the running MetaService, or leaves the
    MetaService or endpoint running beside files that no longer fit.
    """
    running = {v.id for v in node.supervisor.views() if v.pid}
    for engine in settings.engine:
        unit = engine_id(engine.name)
        here = not engine.nodes or plan.node in engine.nodes
        if here and unit in running and plan.unit(unit) is None:
            raise PlanError(
                f"engine {engine.name!r} runs, but would not be in the new plan",
                why=plan.left_out.get(engine.name, ""),
                hint="the engine goes on as it is; fix its plugin (kvtierctl plugins), then kvtierctl reload",
                code="plan.engine-lost",
            )
    lost = [note.message for note in plan.notes if note.code.startswith("gateway.plugin-")]
    if lost and any(v.pid and v.kind == "gateway" for v in node.supervisor.views()):
        raise PlanError(
            "the gateway runs, but would not be in the new plan",
            why=lost[0],
            hint="it goes on as it is; check [gateway] plugin and kvtierctl plugins, then kvtierctl reload",
            code="plan.gateway-lost",
        )
    if plan.meta is None and META_ID in running and not restart_changed:
        raise PlanError(
            "these settings have no [pool], which stops the MetaService and drops all blocks of the pool",
            hint="kvtierctl apply does it; nothing has been changed",
            code="plan.needs-apply",
        )
    before = {u.id: u.digest for u in node.plan.units} if node.plan else {}
    running_digests = node.supervisor.running_digests()
    following = units_with_old_cluster(node, plan)
    moved = []
    for spec in plan.units:
        if spec.kind not in {"meta", "endpoint"} or spec.id not in running or spec.id in following:
            continue
        changed = before.get(spec.id, spec.digest) != spec.digest
        # After a downgrade, a unit differs from the stored plan and yet runs just as the new one says.
        if changed and not spec.accepts(running_digests.get(spec.id, "")):
            moved.append(spec.id)
    if moved and not restart_changed:
        raise PlanError(
            f"these settings need a restart of {' and '.join(moved)}",
            hint="kvtierctl apply does it; nothing has been changed",
            code="plan.needs-apply",
        )


def refuse_accidental_rename(node: Node, new: Settings, plan: NodePlan) -> None:
    """Raises ``PlanError`` if a running engine would be renamed only because its ``devices`` change their form.

    Only a change is refused, so a node always starts.
    """
    if not node.plan_state.is_accepted:
        return
    running = {view.id for view in node.supervisor.views() if view.pid}
    for before, after in find_accidental_renames(node.settings.engine, new.engine):
        if engine_id(before.name) not in running or plan.unit(engine_id(after.name)) is None:
            continue
        if after.origin is None:
            remedy = f"keep the outer brackets, as in devices = [{list(after.devices)}]"
        else:
            remedy = f"add base_device = {min(after.devices)} to [[engine]] {after.table_name}"
        raise PlanError(
            f"engine {before.name} would be restarted as {after.name}",
            why="a replica is named after its lowest device, unless that is base_device, by default 0",
            hint=f"to leave it running, {remedy}; to rename it, run kvtierctl stop {before.name} first;"
            " nothing has been changed",
            code="plan.replica-renamed",
        )


def is_gateway_stale(node: Node, plan: NodePlan) -> bool:
    """Returns whether a gateway runs with other settings than the plan's."""
    running = node.supervisor.running_digests()
    return any(u.kind == "gateway" and not u.accepts(running.get(u.id, u.digest)) for u in plan.units)


def raise_if_only_invalid_keys(gateway: GatewayChange, reply: pb.ReloadReply) -> None:
    """Raises ``PlanError`` if the gateway's replaced files are invalid, and an apply has nothing else to do.

    Beside other changes they are only a note, so that they hold up no repair of another unit.
    """
    units = (
        reply.stale_units,
        reply.new_units,
        reply.removed_units,
        reply.changed_down_units,
        reply.not_serving,
    )
    if gateway.refusals and not any((*units, reply.changed_settings, reply.changed_files)):
        refusal = gateway.refusals[0]
        raise PlanError(refusal.message, hint=refusal.hint, code="gateway.invalid-keys")


def refuse_gateway_without_engines(node: Node, new: Settings) -> None:
    """Raises ``PlanError`` if the new settings name a model for the gateway that no engine of the cluster would have.

    Passes outside a cluster, if a peer's models are unknown, or if there is no engine at all.

    Only a change is refused, so a node always starts, and settings that are in force can be applied again.

    The planner refuses that on a standalone node. In a cluster it cannot, since other nodes may have engines that this
    node's settings lack. A daemon that has heard from all of them can tell.
    """
    model = _model_without_engine(new)
    is_change = node.plan_state.is_accepted and model != _model_without_engine(node.settings)
    if model is None or not is_change or not node.membership.is_clustered:
        return
    peer_models = _models_of_peers(node)
    if peer_models is None or model in peer_models:
        return
    models = peer_models | {engine.model for engine in new.engine}
    if not models:
        return  # the engines are still to come
    raise PlanError(
        f"the gateway would have no engine: [gateway] model is {model!r}, and the engines of all nodes have"
        f" {', '.join(map(repr, sorted(models)))}",
        why="[gateway] model selects engines by the model in their [[engine]], not by the name that clients use",
        hint="correct [gateway] model or leave it out; if another node has an engine with this model, add that"
        " [[engine]] here with its nodes; nothing has been changed",
        code="plan.gateway-empty",
    )


def _model_without_engine(settings: Settings) -> str | None:
    """Returns ``[gateway] model`` if it is set and no engine of these settings has it."""
    model = settings.gateway.model if settings.gateway else None
    return None if any(engine.model == model for engine in settings.engine) else model


def _models_of_peers(node: Node) -> set[str] | None:
    """Returns the models of the other nodes' engines, or ``None`` unless all are known.

    Heartbeats name no models. An engine is taken to be the one of the same name in the settings in force, unless it
    reports weights that the engine of that name here does not have.
    """
    membership = node.membership
    facts = membership.peer_facts(node.settings.policy.stale)
    models_by_unit = {engine_id(engine.name): engine.model for engine in node.settings.engine}
    own_weights = {keys.unit: _weights_id(keys) for keys in membership.network.facts().engine_keys}
    models = set()
    for peer in node.settings.cluster.nodes:
        if peer.name == membership.name:
            continue
        if peer.name not in facts:
            return None
        for keys in facts[peer.name].engine_keys:
            has_other_weights = _weights_id(keys) not in {"", own_weights.get(keys.unit, _weights_id(keys))}
            if keys.unit not in models_by_unit or has_other_weights:
                return None
            models.add(models_by_unit[keys.unit])
    return models


def _weights_id(keys: EngineKeys) -> str:
    """Returns the id of the engine's weights in use, else the stated id; "" if its node knows neither."""
    return keys.id_in_use or keys.stated
