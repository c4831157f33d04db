"""Finds an engine's partners, and what they report of their weights.

Partners are the parts of a multi-host engine, and the prefill and decode engines of one model.
"""

import math

from kvtierd.cluster.peers.facts import EngineKeys
from kvtierd.engines.parts import FRESH_SECONDS
from kvtierd.node.state import Node
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.units import engine_id

KeysByNode = list[tuple[str, EngineKeys]]  # pairs of a node's name and the keys of one of its engines


class Partners:
    """Answers from the settings, this node's engines and the peers' heartbeats.

    Attributes:
        local_keys: The keys of this node's engines. ``IdentityController`` keeps them up to date.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.local_keys: tuple[EngineKeys, ...] = ()

    def keys_in_cluster(self, max_age_seconds: float = FRESH_SECONDS) -> KeysByNode:
        """Returns the keys of each engine of this node and of the peers that were heard from lately."""
        engines = [(self._node.name, keys) for keys in self.local_keys]
        for name, facts in self._node.membership.peer_facts(max_age_seconds).items():
            engines += [(name, keys) for keys in facts.engine_keys]
        return engines

    def units_of(self, spec: UnitSpec) -> set[tuple[str, str]]:
        """Returns (node, unit) for the engine's other parts, and for its model's other prefill and decode engines."""
        return self._other_parts(spec) | self._engines_of_model(spec, {"prefill", "decode"})

    def keys_of(self, spec: UnitSpec, max_age_seconds: float = FRESH_SECONDS) -> KeysByNode:
        """Returns the keys of each partner whose report is recent enough."""
        return self._find_keys(self.units_of(spec), max_age_seconds)

    def keys_of_parts(self, spec: UnitSpec) -> KeysByNode:
        """Returns the last reported keys of the engine's other parts, however old: they run on without their daemon."""
        return self._find_keys(self._other_parts(spec), math.inf)

    def keys_of_prefill(self, spec: UnitSpec) -> KeysByNode:
        """Returns the last reported keys of the engines that hand their KV to this one, however old."""
        is_decode = any(
            each.name == spec.name and each.role == "decode" for each in self._node.engine_settings()
        )
        return self._find_keys(self._engines_of_model(spec, {"prefill"}), math.inf) if is_decode else []

    def unheard_nodes(self, spec: UnitSpec) -> list[str]:
        """Returns the nodes of the engine's other parts from which this daemon has never heard."""
        nodes = {name for name, _ in self._other_parts(spec)}
        if not nodes or not self._node.membership.is_clustered:
            return []
        return sorted(nodes - self._node.membership.peer_facts(math.inf).keys())

    async def refresh_keys(self, spec: UnitSpec) -> None:
        """Sends heartbeats to the partners' nodes and waits for the answers, so that no decision rests on an old report."""
        partner_nodes = {name for name, _ in self.units_of(spec)}
        if partner_nodes and self._node.membership.is_clustered:
            await self._node.membership.network.send_heartbeats(partner_nodes)

    def _other_parts(self, spec: UnitSpec) -> set[tuple[str, str]]:
        return {(name, spec.id) for name in self._node.spanned_nodes(spec) if name != self._node.name}

    def _engines_of_model(self, spec: UnitSpec, roles: set[str]) -> set[tuple[str, str]]:
        """Returns (node, unit) for the other engines with these roles, if this one prefills or decodes their model."""
        prefill_and_decode = [engine for engine in self._node.engine_settings() if engine.role != "both"]
        if not prefill_and_decode:
            return set()
        all_nodes = [peer.name for peer in self._node.settings.cluster.nodes] or [self._node.name]
        models = {engine.name: (engine.plugin, engine.model) for engine in prefill_and_decode}
        units: set[tuple[str, str]] = set()
        for engine in prefill_and_decode:
            if engine.role in roles and models[engine.name] == models.get(spec.name):
                units |= {(name, engine_id(engine.name)) for name in engine.nodes or all_nodes}
        return units - {(self._node.name, spec.id)}

    def _find_keys(self, units: set[tuple[str, str]], max_age_seconds: float) -> KeysByNode:
        if not units:
            return []
        return [
            (name, keys) for name, keys in self.keys_in_cluster(max_age_seconds) if (name, keys.unit) in units
        ]
