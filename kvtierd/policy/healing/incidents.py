"""Tracks which caches may hold wrong blocks, and when a purge removes the last of them. Pure.

An engine that ignores a failed load computes with whatever its blocks held, keeps the result in L1 and saves it in the
pool. Every engine with the same keys may then load it. That opens an *incident*, and each of their runs is a *suspect*.

Emptying the caches one by one does not help. After a purge, a suspect saves its wrong blocks again; and an engine that
is emptied before the purge loads them again. So the order is:

1. Each node puts the pool in *quarantine*: its endpoint answers every request as a miss.
2. Each suspect is flushed, or its run ends. Decode engines come last, since prefill engines hand them KV directly.
3. When no node has a suspect, the master purges the pool. That heals the incident and ends the quarantine.

No wrong block returns, because a run that is no suspect holds none: it was emptied or started when nothing could give
it one, and it becomes a suspect as soon as something can. So with no suspect, only the pool has wrong blocks, and nobody
can write one during or after the purge. Without a quarantine the same rules hold, and leave no suspect only while all
those engines are stopped.

Nodes exchange incidents in heartbeats, so the master may act on an old report. A node therefore never takes back that
it has no suspects. It opens an incident with a higher number instead, which the purge for the earlier one does not heal.
So does a node that hears of a healing in which it had no part.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvtierd.cluster.peers.facts import MAX_INCIDENTS, Incident, NodeFacts


class EngineRun(NamedTuple):
    """A running engine that can get KV from others. ``weights`` is its identity, or "" if that is not known."""

    unit: str
    instance: str
    plugin: str
    weights: str
    role: str = "both"


def suspects_on_peer(peer: NodeFacts, incident: Incident) -> list[str]:
    """Returns the engines of another node that may still hold the incident's blocks.

    On a peer that does not track the incident, each running engine that may have its identity counts.
    """
    report = _find_peer_report(peer, incident)
    if report is not None:
        return sorted(report.suspects)
    # It has not heard of the incident yet, or its release knows of none.
    running = {keys.unit: keys.id_in_use for keys in peer.engine_keys if keys.id_in_use}
    members = {engine.unit for engine in peer.engines} & {rank.unit for rank in peer.ranks}
    units = members | running.keys()
    return sorted(unit for unit in units if _may_be_same_identity(running.get(unit, ""), incident.weights))


def is_tracking_incident(peer: NodeFacts, incident: Incident) -> bool:
    return _find_peer_report(peer, incident) is not None


def assume_ignored_load(plugin: str, weights: str, runs: Sequence[EngineRun]) -> Incident:
    """Returns the incident that an ignored load under these keys would open, without opening it."""
    incident = Incident(plugin, weights)
    return _with_suspects(incident, _runs_sharing_identity(incident, runs))


class Incidents:
    """One node's newest incident for each plugin and weights.

    Attributes:
        exposed: The units that could get wrong blocks at the last ``update``. Emptying them is of no use yet.
    """

    def __init__(self, stored: Iterable[Incident] = ()) -> None:
        self._by_identity = {incident.keys: incident for incident in stored}
        self.exposed: set[str] = set()

    @property
    def all(self) -> tuple[Incident, ...]:
        return tuple(self._by_identity.values())

    @property
    def open(self) -> list[Incident]:
        """The incidents that are not healed yet."""
        return [incident for incident in self.all if not incident.healed]

    def record_ignored_load(self, node: str, run: EngineRun, runs: Sequence[EngineRun]) -> bool:
        """Opens an incident for the run's ignored load, unless the run is a suspect. Returns whether it opened one.

        The suspects are those of ``runs`` that may share the run's identity.
        """
        known = self._by_identity.get((run.plugin, run.weights))
        if known is not None and known.suspects.get(run.unit) == run.instance:
            return False
        self.record_wrong_blocks(node, run, runs, f"{run.unit} on {node} has ignored a failed load")
        return True

    def record_wrong_blocks(self, node: str, run: EngineRun, runs: Sequence[EngineRun], cause: str) -> None:
        """Opens an incident for a run that may have saved wrong blocks.

        The suspects are those of ``runs`` that may share the run's identity.
        """
        self._open_with_next_number(node, Incident(run.plugin, run.weights, cause=cause), runs)

    def record_late_save(
        self, node: str, unit: str, plugins: Iterable[str], runs: Sequence[EngineRun]
    ) -> None:
        """Opens an incident for all keys of each plugin, since a late save can overwrite any block in the pool.

        An incident has one plugin, in the stored file and between nodes.
        """
        cause = f"a save of {unit} on {node} has outlasted its lease"
        for plugin in sorted(plugins):
            self._open_with_next_number(node, Incident(plugin, "", cause=cause), runs)

    def record_flush(self, unit: str, instance: str) -> None:
        """Removes a flushed run from all suspects. The unit must not have been ``exposed`` since the flush began."""
        for incident in self.open:
            if incident.suspects.get(unit) == instance:
                others = {name: run for name, run in incident.suspects.items() if name != unit}
                self._store(dataclasses.replace(incident, suspects=others))

    def record_purge(self, incident: Incident) -> None:
        """Marks the incident as healed. No node may have had a suspect of it since the purge began."""
        self._store(dataclasses.replace(incident, healed=True))

    def update(
        self, node: str, runs: Sequence[EngineRun], peers: Sequence[NodeFacts], *, pool_is_readable: bool
    ) -> None:
        """Merges the incidents that the peers report, and brings the suspects and ``exposed`` up to date.

        With ``pool_is_readable``, each run that may share an open incident's identity is a suspect. A missed healing,
        or a new suspect of an incident that had none, opens a new incident in the name of ``node``.
        """
        # Newest first, so that a healing which is already superseded is not taken for one that was missed.
        reports = [report for peer in peers for report in peer.incidents]
        for report in sorted(reports, key=lambda report: report.id, reverse=True):
            self._merge_peer_report(node, report, runs)
        self.exposed = set()
        for incident in self.open:
            self._update_suspects(node, incident, runs, peers, pool_is_readable)

    def _merge_peer_report(self, node: str, report: Incident, runs: Sequence[EngineRun]) -> None:
        """Adopts a peer's incident, with this node's suspects, if it is newer or heals the known incident.

        A healing that this node has missed opens a new incident.
        """
        known = self._by_identity.get(report.keys)
        if known is not None and report.id <= known.id:
            if report.id == known.id and report.healed and not known.healed:
                self._adopt_healed_incident(node, report, runs, missed=bool(known.suspects))
            return
        was_forgotten = len(self.all) >= MAX_INCIDENTS and all(report.id < other.id for other in self.all)
        if report.healed and was_forgotten:
            return
        was_open = known is not None and not known.healed
        if report.healed:
            self._adopt_healed_incident(
                node, report, runs, missed=was_open or bool(_runs_sharing_identity(report, runs))
            )
        elif known is not None and was_open:
            # What was emptied in the quarantine stays clean.
            self._store(dataclasses.replace(report, suspects=known.suspects, hands_over=known.hands_over))
        else:
            self._store(_with_suspects(report, _runs_sharing_identity(report, runs)))

    def _adopt_healed_incident(
        self, node: str, report: Incident, runs: Sequence[EngineRun], *, missed: bool
    ) -> None:
        """Stores a peer's healed incident, and opens a new incident if this node has ``missed`` the healing."""
        self._store(_with_suspects(report, ()))
        if missed:
            self._open_with_next_number(node, report, runs)

    def _update_suspects(
        self,
        node: str,
        incident: Incident,
        runs: Sequence[EngineRun],
        peers: Sequence[NodeFacts],
        pool_is_readable: bool,
    ) -> None:
        """Drops the incident's ended suspects, and adds the runs that can get wrong blocks, also to ``exposed``.

        An incident that had no suspects and gains some is opened again under a higher number.
        """
        sharing = _runs_sharing_identity(incident, runs)
        remaining = [run for run in sharing if incident.suspects.get(run.unit) == run.instance]
        hands_over_here = any(run.role == "prefill" for run in remaining)
        hands_over = hands_over_here or any(_may_hand_over(peer, incident) for peer in peers)
        exposed = [run for run in sharing if pool_is_readable or (hands_over and run.role == "decode")]
        self.exposed |= {run.unit for run in exposed}
        suspects = [*remaining, *exposed]
        if suspects and not incident.suspects:
            self._open_with_next_number(node, incident, suspects)  # the master may be purging already
        else:
            self._store(_with_suspects(incident, suspects))

    def _open_with_next_number(self, node: str, incident: Incident, runs: Sequence[EngineRun]) -> None:
        """Stores the incident as open under a new number. The runs that may share its identity are the suspects."""
        number = max((known.number for known in self.all), default=0) + 1
        newer = dataclasses.replace(incident, number=number, opened_by=node, healed=False)
        self._store(_with_suspects(newer, _runs_sharing_identity(incident, runs)))

    def _store(self, incident: Incident) -> None:
        """Stores the incident by plugin and identity. Beyond ``MAX_INCIDENTS``, drops the oldest, healed first."""
        self._by_identity[incident.keys] = incident
        if len(self._by_identity) > MAX_INCIDENTS:
            oldest = min(self.all, key=lambda known: (not known.healed, known.id))
            del self._by_identity[oldest.keys]


def _may_be_same_identity(weights: str, other: str) -> bool:
    """Returns whether two identities are equal or either is unknown ("")."""
    return weights == other or "" in {weights, other}


def _runs_sharing_identity(incident: Incident, runs: Sequence[EngineRun]) -> list[EngineRun]:
    """Returns the runs that have the incident's plugin and may have its identity."""
    of_plugin = [run for run in runs if run.plugin == incident.plugin]
    return [run for run in of_plugin if _may_be_same_identity(run.weights, incident.weights)]


def _with_suspects(incident: Incident, runs: Sequence[EngineRun]) -> Incident:
    """Returns a copy of the incident with these runs as suspects, and ``hands_over`` if any is a prefill run."""
    return dataclasses.replace(
        incident,
        suspects={run.unit: run.instance for run in runs},
        hands_over=any(run.role == "prefill" for run in runs),
    )


def _find_peer_report(peer: NodeFacts, incident: Incident) -> Incident | None:
    """Returns the peer's own record of this incident; ``None`` if the peer does not track it."""
    return next((r for r in peer.incidents if (r.keys, r.id) == (incident.keys, incident.id)), None)


def _may_hand_over(peer: NodeFacts, incident: Incident) -> bool:
    """Returns whether a suspect on the peer may hand wrong KV to a decode engine.

    On a peer that does not track the incident, a suspect of any role counts.
    """
    report = _find_peer_report(peer, incident)
    return bool(suspects_on_peer(peer, incident)) if report is None else report.hands_over
