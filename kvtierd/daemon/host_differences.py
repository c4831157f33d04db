"""Finds where one host differs from its peers in gateway keys, weights or engines. Pure.

Each host judges only itself, so a difference is reported once, and by the host that needs attention.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import join_names, unit_name
from kvtierd.cluster.peers.facts import NodeFacts, PlacedEngine

KEYS_DIFFER = ProblemKind("cluster.keys-differ", "The gateway has other API keys than those of its peers.")
WEIGHTS_DIFFER = ProblemKind("cluster.weights-differ", "A model runs with other weights than on the peers.")
ENGINE_MISSING = ProblemKind("cluster.engine-missing", "The host lacks an engine that a peer expects there.")

_RESTART_STAGES = frozenset({"asks", "trying", "restarting"})


class MissingEngine(NamedTuple):
    """An engine that the settings of the peers ``expected_by`` place on this host."""

    engine: PlacedEngine
    expected_by: list[str]


def is_change_under_way(nodes: Iterable[NodeFacts]) -> bool:
    """Returns whether a unit of one of these nodes restarts, or waits for its turn."""
    return any(attempt.stage in _RESTART_STAGES for facts in nodes for attempt in facts.attempts)


def find_missing_engines(
    node: str, own_units: Collection[str], peers: Mapping[str, NodeFacts]
) -> list[MissingEngine]:
    """Returns the engines whose ``nodes`` name this node on a peer, and that are not among ``own_units``."""
    missing: dict[str, MissingEngine] = {}
    for peer, facts in peers.items():
        for engine in facts.placed_engines:
            if node not in engine.nodes or engine.unit in own_units:
                continue
            known = missing.get(engine.unit, MissingEngine(engine, []))
            # Only a peer that runs the engine knows its served name.
            described = known.engine if known.engine.served_name else engine
            missing[engine.unit] = MissingEngine(described, [*known.expected_by, peer])
    return list(missing.values())


def describe_missing_engine(missing: MissingEngine) -> Problem:
    name = unit_name(missing.engine.unit)
    return ENGINE_MISSING(
        f"this host lacks {name}, which is expected here by {join_names(missing.expected_by)}",
        hint='apply the same [[engine]] here, or take this host out of its "nodes" there',
        subject=name,
    )


def key_differences(is_same_by_peer: Mapping[str, bool]) -> Iterator[Problem]:
    """Yields a problem unless most gateways have this one's keys."""
    if others := _differing_unless_outnumbered(is_same_by_peer):
        yield KEYS_DIFFER(
            f"the gateway has other API keys than on {join_names(others)}",
            hint="give all the same [gateway] api_key_file, and run kvtierctl apply where it has changed",
        )


def weight_differences(own: Sequence[PlacedEngine], peers: Mapping[str, NodeFacts]) -> Iterator[Problem]:
    """Yields a problem for each served name unless most hosts that run it have this host's weights."""
    by_peer = {peer: _weights_by_name(facts.placed_engines) for peer, facts in peers.items()}
    for name, weights in _weights_by_name(own).items():
        is_same_by_peer = {
            peer: not weights.isdisjoint(theirs[name]) for peer, theirs in by_peer.items() if name in theirs
        }
        if others := _differing_unless_outnumbered(is_same_by_peer):
            yield WEIGHTS_DIFFER(
                f"{name} runs with other weights than on {join_names(others)}",
                hint="give all the same files and model; kvtierctl status on each host says how it loads them",
                subject=name,
            )


def _weights_by_name(engines: Iterable[PlacedEngine]) -> dict[str, set[str]]:
    """Returns the digests of the running weights by served name. Unknown weights are left out."""
    weights: dict[str, set[str]] = {}
    for engine in engines:
        if engine.served_name and engine.weights_digest:
            weights.setdefault(engine.served_name, set()).add(engine.weights_digest)
    return weights


def _differing_unless_outnumbered(is_same_by_peer: Mapping[str, bool]) -> list[str]:
    """Returns the peers that differ; none if this host and its equals are the majority. In a tie both sides speak."""
    differing = [peer for peer, is_same in is_same_by_peer.items() if not is_same]
    equals = 1 + len(is_same_by_peer) - len(differing)
    return [] if equals > len(differing) else differing
