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

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvtierd.cluster.peers.facts import MAX_INCIDENTS, Incident, NodeFacts


class EngineRun(NamedTuple):
    """A running engine that can get KV from others. ``weights`` is the id in its keys, or "" if that is not known."""

    unit: str
    instance: str
    plugin: str
    weights: str
    role: str = "both"


def remaining_on(peer: NodeFacts, incident: Incident) -> list[str]:
    """The engines of another node that may still hold the incident's blocks."""
    report = _report_of(peer, incident)
    if report is not None:
        return sorted(report.suspects)
    # It has not heard of the incident yet, or its release knows of none.
    running = {keys.unit: keys.in_use for keys in peer.engine_keys if keys.in_use}
    members = {engine.unit for engine in peer.engines} & {rank.unit for rank in peer.ranks}
    units = members | running.keys()
    return sorted(unit for unit in units if _may_be_equal(running.get(unit, ""), incident.weights))


def takes_part(peer: NodeFacts, incident: Incident) -> bool:
    """Whether another node tracks the incident."""
    return _report_of(peer, incident) is not None


def assume_ignored_load(plugin: str, weights: str, runs: Sequence[EngineRun]) -> Incident:
    """Returns the incident that an ignored load under these keys would open, without opening it."""
    incident = Incident(plugin, weights)
    return _with_suspects(incident, _sharing(incident, runs))


class Incidents:
    """One node's newest incident for each plugin and weights.

    Attributes:
        exposed: The units that could get wrong blocks at the last ``update``. Emptying them is of no use yet.
    """

    def __init__(self, stored: Iterable[Incident] = ()) -> None:
        self._by_keys = {incident.keys: incident for incident in stored}
        self.exposed: set[str] = set()

    @property
    def all(self) -> tuple[Incident, ...]:
        return tuple(self._by_keys.values())

    @property
    def open(self) -> list[Incident]:
        return [incident for incident in self.all if not incident.healed]

    def load_ignored(self, node: str, run: EngineRun, runs: Sequence[EngineRun]) -> bool:
        """Records that the run has ignored a failed load. Returns whether that opens an incident."""
        known = self._by_keys.get((run.plugin, run.weights))
        if known is not None and known.suspects.get(run.unit) == run.instance:
            return False
        cause = f"{run.unit} on {node} has ignored a failed load"
        self._reopen(node, Incident(run.plugin, run.weights, cause=cause), runs)
        return True

    def weights_changed(self, node: str, run: EngineRun, runs: Sequence[EngineRun]) -> None:
        """Records that a run may have saved blocks of other weights than its keys name."""
        cause = f"{run.unit} on {node} may have loaded other weights than its keys named"
        self._reopen(node, Incident(run.plugin, run.weights, cause=cause), runs)

    def emptied(self, unit: str, instance: str) -> None:
        """Records a flush. The unit must not have been ``exposed`` since the flush began."""
        for incident in self.open:
            if incident.suspects.get(unit) == instance:
                others = {name: run for name, run in incident.suspects.items() if name != unit}
                self._put(dataclasses.replace(incident, suspects=others))

    def purged(self, incident: Incident) -> None:
        """Records a purge. No node may have had a suspect of this incident since the purge began."""
        self._put(dataclasses.replace(incident, healed=True))

    def update(
        self, node: str, runs: Sequence[EngineRun], peers: Sequence[NodeFacts], *, pool_is_readable: bool
    ) -> None:
        """Takes over what the peers report, and brings the suspects up to date."""
        # Newest first, so that a healing which is already superseded is not taken for one that was missed.
        reports = [report for peer in peers for report in peer.incidents]
        for report in sorted(reports, key=lambda report: report.id, reverse=True):
            self._learn(node, report, runs)
        self.exposed = set()
        for incident in self.open:
            self._update_suspects(node, incident, runs, peers, pool_is_readable)

    def _learn(self, node: str, report: Incident, runs: Sequence[EngineRun]) -> None:
        known = self._by_keys.get(report.keys)
        if known is not None and report.id <= known.id:
            if report.id == known.id and report.healed and not known.healed:
                self._take_healing(node, report, runs, missed=bool(known.suspects))
            return
        was_forgotten = len(self.all) >= MAX_INCIDENTS and all(report.id < other.id for other in self.all)
        if report.healed and was_forgotten:
            return
        was_open = known is not None and not known.healed
        if report.healed:
            self._take_healing(node, report, runs, missed=was_open or bool(_sharing(report, runs)))
        elif known is not None and was_open:
            # What was emptied in the quarantine stays clean.
            self._put(dataclasses.replace(report, suspects=known.suspects, hands_over=known.hands_over))
        else:
            self._put(_with_suspects(report, _sharing(report, runs)))

    def _take_healing(self, node: str, report: Incident, runs: Sequence[EngineRun], *, missed: bool) -> None:
        self._put(_with_suspects(report, ()))
        if missed:
            self._reopen(node, report, runs)

    def _update_suspects(
        self,
        node: str,
        incident: Incident,
        runs: Sequence[EngineRun],
        peers: Sequence[NodeFacts],
        pool_is_readable: bool,
    ) -> None:
        sharing = _sharing(incident, runs)
        remaining = [run for run in sharing if incident.suspects.get(run.unit) == run.instance]
        hands_over_here = any(run.role == "prefill" for run in remaining)
        hands_over = hands_over_here or any(_may_hand_over(peer, incident) for peer in peers)
        exposed = [run for run in sharing if pool_is_readable or (hands_over and run.role == "decode")]
        self.exposed |= {run.unit for run in exposed}
        suspects = [*remaining, *exposed]
        if suspects and not incident.suspects:
            self._reopen(node, incident, suspects)  # the master may be purging already
        else:
            self._put(_with_suspects(incident, suspects))

    def _reopen(self, node: str, incident: Incident, runs: Sequence[EngineRun]) -> None:
        number = max((known.number for known in self.all), default=0) + 1
        newer = dataclasses.replace(incident, number=number, opened_by=node, healed=False)
        self._put(_with_suspects(newer, _sharing(incident, runs)))

    def _put(self, incident: Incident) -> None:
        self._by_keys[incident.keys] = incident
        if len(self._by_keys) > MAX_INCIDENTS:
            oldest = min(self.all, key=lambda known: (not known.healed, known.id))
            del self._by_keys[oldest.keys]


def _may_be_equal(weights: str, other: str) -> bool:
    return weights == other or "" in {weights, other}


def _sharing(incident: Incident, runs: Sequence[EngineRun]) -> list[EngineRun]:
    """The runs that may have the incident's keys."""
    of_plugin = [run for run in runs if run.plugin == incident.plugin]
    return [run for run in of_plugin if _may_be_equal(run.weights, incident.weights)]


def _with_suspects(incident: Incident, runs: Sequence[EngineRun]) -> Incident:
    return dataclasses.replace(
        incident,
        suspects={run.unit: run.instance for run in runs},
        hands_over=any(run.role == "prefill" for run in runs),
    )


def _report_of(peer: NodeFacts, incident: Incident) -> Incident | None:
    return next((r for r in peer.incidents if (r.keys, r.id) == (incident.keys, incident.id)), None)


def _may_hand_over(peer: NodeFacts, incident: Incident) -> bool:
    report = _report_of(peer, incident)
    return bool(remaining_on(peer, incident)) if report is None else report.hands_over
