"""Refuses a change after which ``[gateway] model`` would leave a cluster's gateways without any engine.

The planner refuses that on a standalone node. In a cluster it cannot, since other nodes may have engines that this
node's settings lack. A daemon that has heard from all of them can tell.
"""

from __future__ import annotations

from kvtierd.cluster.peers.facts import EngineKeys
from kvtierd.errors import PlanError
from kvtierd.node.state import Node
from kvtierd.plan.units import engine_id
from kvtierd.settings import Settings


def refuse_gateway_without_engines(node: Node, new: Settings) -> None:
    """Raises ``PlanError`` if the new settings name a model for the gateway that no engine of the cluster would have.

    Passes outside a cluster, if a peer's models are unknown, or if there is no engine at all.

    Only a change is refused, so a node always starts, and settings that are in force can be applied again.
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
