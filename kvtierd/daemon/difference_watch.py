"""Tells the peers what this host runs, and reports where it differs from them. See docs/design/cluster-status.md."""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.held_since import HeldSince
from kvtierd.base.problems import Problem
from kvtierd.base.tasks import Job
from kvtierd.cluster.peers.facts import KeyFacts, NodeFacts, PlacedEngine
from kvtierd.cluster.peers.key_match import EXPONENT_BITS, KeyMatch
from kvtierd.cluster.peers.limits import MAX_LINE_CHARS, to_line
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.daemon import host_differences
from kvtierd.daemon.host_differences import MissingEngine
from kvtierd.gateway.workers import EngineEntry
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.state import Node
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import engine_id

# A difference that stays the same for this long is no step of a change that goes from host to host.
SETTLED_SECONDS = 300.0


class DifferenceWatch:
    """Compares this host with the facts in its peers' heartbeats.

    Args:
        running_engines: Returns what this node's engines were started with.
    """

    def __init__(
        self,
        node: Node,
        keys: GatewayKeys,
        running_engines: Callable[[], Sequence[NodeSummary.RunningEngine]],
    ) -> None:
        self.job = Job("tell the peers what this host runs")
        self._node = node
        self._keys = keys
        self._running_engines = running_engines
        self._engines: tuple[PlacedEngine, ...] = ()
        self._match: KeyMatch | None = None
        self._peers_to_tell: set[str] = set()
        self._missing: list[MissingEngine] = []
        self._differences: list[Problem] = []
        self._held: HeldSince[Problem] = HeldSince()

    def run_round(self, plan: NodePlan) -> None:
        """Renews this host's facts, sends those that have changed, and compares them with the peers'."""
        membership = self._node.membership
        if not membership.is_clustered:
            return
        peers = membership.comparable_peer_facts()
        self._update_engines(plan)
        self._update_key_match(peers)
        # In a large cluster the periodic heartbeats take minutes to reach every peer.
        if self._peers_to_tell and self.job.start(membership.network.send_heartbeats, self._peers_to_tell):
            self._peers_to_tell = set()
        self._compare(peers)

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        match = self._match
        keys = None if match is None else KeyFacts(self._gateway_name, match.offer, match.answers())
        return dataclasses.replace(facts, placed_engines=self._engines, gateway_keys=keys)

    def problems(self) -> list[Problem]:
        """Returns the differences that have settled. Only these reach the metrics, and so the alerts."""
        return self._held.lasting(SETTLED_SECONDS, monotonic_seconds())

    def notes(self) -> list[str]:
        """Returns the differences that have not settled yet."""
        settled = self.problems()
        return [difference.text for difference in self._differences if difference not in settled]

    def present_problems(self) -> list[Problem]:
        """Returns all differences, however young, unless units are restarting somewhere."""
        return list(self._held)

    def change_notes(self) -> list[str]:
        """Returns the differences while units are restarting somewhere. The cluster has its own note on weights."""
        passing = [difference for difference in self._differences if difference not in self._held]
        return [each.message for each in passing if each.code != host_differences.WEIGHTS_DIFFER.code]

    def missing_entries(self) -> tuple[EngineEntry, ...]:
        """Returns an entry for each engine that this host lacks, so that it is counted among those of its model."""
        reason = f"it is not in the settings of {self._node.name}"
        return tuple(
            EngineEntry(engine.unit, reason=reason, served_name=engine.served_name, role=engine.role)
            for engine, _ in self._missing
            if engine.served_name and not engine.spans_hosts
        )

    @property
    def _gateway_name(self) -> str:
        gateway = self._node.settings.gateway
        return gateway.name if gateway is not None else ""

    def _update_engines(self, plan: NodePlan) -> None:
        engines = tuple(self._list_engines(plan))
        if engines != self._engines:
            self._engines = engines
            self._peers_to_tell.update(self._node.membership.network.links)

    def _list_engines(self, plan: NodePlan) -> Iterator[PlacedEngine]:
        """Yields the engines of the settings, also those of other nodes."""
        running = {engine.unit: engine for engine in self._running_engines()}
        for engine in self._node.settings.engine:
            placed = PlacedEngine(engine_id(engine.name), engine.nodes, role=engine.role)
            spec = plan.unit(placed.unit)
            is_here = not engine.nodes or plan.node in engine.nodes
            if is_here and spec is not None and spec.setup is not None:
                spans_hosts = bool(self._node.spanned_nodes(spec))
                placed = placed._replace(
                    served_name=to_line(spec.setup.model, MAX_LINE_CHARS), spans_hosts=spans_hosts
                )
            if is_here and (run := running.get(placed.unit)) is not None:
                # Weights without files to sample have no digest, but the operator may have named them.
                keys = self._node.supervisor.running_spec(spec).kv_keys if spec is not None else None
                runs_by_id = bool(keys.stated) if keys is not None else run.weights == engine.weights_id
                digest = short_hash(run.weights) if runs_by_id else run.weights_digest
                placed = placed._replace(served_name=run.model, weights_digest=digest)
            yield placed

    def _update_key_match(self, peers: Mapping[str, NodeFacts]) -> None:
        """Makes a new offer when the gateway's keys have changed, and answers the peers' new offers."""
        membership = self._node.membership
        secret = self._keys.secret_of_keys_in_force()
        if secret != (self._match.secret if self._match is not None else None):
            exponent = secrets.randbits(EXPONENT_BITS)
            self._match = None if secret is None else KeyMatch(membership.name, secret, exponent)
            self._peers_to_tell.update(membership.network.links)
        if self._match is not None:
            offers = {peer: keys.offer for peer, keys in self._keys_of_namesakes(peers).items()}
            self._peers_to_tell.update(self._match.answer_offers(offers, monotonic_seconds()))

    def _keys_of_namesakes(self, peers: Mapping[str, NodeFacts]) -> dict[str, KeyFacts]:
        """Returns the key facts of the peers whose gateway has the name of this one. Others may have other keys."""
        return {
            peer: facts.gateway_keys
            for peer, facts in peers.items()
            if facts.gateway_keys is not None and facts.gateway_keys.gateway == self._gateway_name
        }

    def _compare_keys(self, peers: Mapping[str, NodeFacts]) -> dict[str, bool]:
        """Returns by peer whether its gateway has the same keys; only for finished exchanges."""
        if self._match is None:
            return {}
        results = {
            peer: self._match.is_same(peer, keys) for peer, keys in self._keys_of_namesakes(peers).items()
        }
        return {peer: is_same for peer, is_same in results.items() if is_same is not None}

    def _compare(self, peers: Mapping[str, NodeFacts]) -> None:
        node = self._node
        own_units = {each.unit for each in self._engines if not each.nodes or node.name in each.nodes}
        self._missing = host_differences.find_missing_engines(node.name, own_units, peers)
        self._differences = list(host_differences.key_differences(self._compare_keys(peers)))
        allows_mixed_weights = node.settings.gateway is not None and node.settings.gateway.mixed_weights
        if not allows_mixed_weights:
            self._differences += host_differences.weight_differences(self._engines, peers)
        self._differences += map(host_differences.describe_missing_engine, self._missing)
        is_passing = bool(self._differences) and host_differences.is_change_under_way(
            [node.membership.network.facts(), *peers.values()]
        )
        # A record names the peers that differ, so its time begins anew with each host that a change reaches.
        self._held.observe([] if is_passing else self._differences, monotonic_seconds())
