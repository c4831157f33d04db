"""Tells the peers what this host runs, and reports where it differs from them. See docs/design/cluster-status.md."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.held_since import HeldSince
from kvtierd.base.problems import Problem
from kvtierd.base.tasks import Job
from kvtierd.cluster.peers.facts import NodeFacts, PlacedEngine
from kvtierd.cluster.peers.limits import MAX_LINE_CHARS, to_line
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.daemon import host_differences
from kvtierd.daemon.host_differences import MissingEngine
from kvtierd.gateway.workers import EngineEntry
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.state import Node
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.model import NodePlan
from kvtierd.plan.network.closed_ports import gateway_nodes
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
        self._gateway_name = ""
        self._key_digests: dict[str, str] = {}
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
        self._update_key_digests(peers)
        # In a large cluster the periodic heartbeats take minutes to reach every peer.
        if self._peers_to_tell and self.job.start(membership.network.send_heartbeats, self._peers_to_tell):
            self._peers_to_tell = set()
        self._compare(peers)

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        return dataclasses.replace(
            facts,
            placed_engines=self._engines,
            gateway_name=self._gateway_name,
            gateway_key_digests=self._key_digests,
        )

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

    def _update_key_digests(self, peers: Mapping[str, NodeFacts]) -> None:
        """Chooses the peers that get the digest of the gateway's API keys, and notes those for which it is new.

        A digest confirms guesses. So it goes only over mutual TLS, and only to peers that should have the same keys.
        """
        node = self._node
        network = node.membership.network
        gateway = node.settings.gateway
        digest = "" if network.settings.insecure else self._keys.digest_of_keys_in_force()
        name = gateway.name if gateway is not None and digest else ""
        if name != self._gateway_name:
            self._gateway_name = name
            self._peers_to_tell.update(network.links)
        namesakes = {peer for peer, facts in peers.items() if name and facts.gateway_name == name}
        # The settings must agree, since any peer could claim to run a gateway.
        receivers = namesakes.intersection(gateway_nodes(node.settings, node.name))
        self._peers_to_tell.update(peer for peer in receivers if self._key_digests.get(peer) != digest)
        self._key_digests = dict.fromkeys(receivers, digest)

    def _compare_keys(self, peers: Mapping[str, NodeFacts]) -> dict[str, bool]:
        """Returns by peer whether its gateway has the same keys, if each of the two nodes tells the other."""
        return {
            peer: their_digest == own_digest
            for peer, own_digest in self._key_digests.items()
            if (their_digest := peers[peer].gateway_key_digests.get(self._node.name))
        }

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
