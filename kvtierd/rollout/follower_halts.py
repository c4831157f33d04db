"""Tells the head of a multi-host engine that the change of its follower on this node is halted.

When a head takes a change, all parts take their planned revisions. Each host has its own settings, so the head may
have a correction while a follower still has the values that failed.
"""

from __future__ import annotations

import dataclasses

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.node.state import Node
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.decision import why_halted
from kvtierd.rollout.revision import Contents, Revision, may_be_in_contents
from kvtierd.rollout.revision_reader import READ_AGAIN_SECONDS, with_contents


class FollowerHalts:
    """Judges the planned revisions of this node's followers, also of those that nobody has asked to restart."""

    def __init__(self, node: Node, attempts: AttemptTracker, identities: IdentityStore) -> None:
        self._node = node
        self._attempts = attempts
        self._identities = identities
        self._contents: dict[str, Contents] = {}
        self._read_job = Job("check what the followers of engines would start with")
        self._next_read_seconds = 0.0

    def run_round(self) -> None:
        """Starts a read of the followers' weights, images and ``config`` files if a failure may concern them.

        A read starts processes, and a failure that was taken back stays open for good.
        """
        revisions = {
            unit: planned
            for unit, planned in self._find_revisions_to_judge().items()
            if any(may_be_in_contents(failure.values, planned) for failure in self._attempts.open_failures())
        }
        self._contents = {unit: contents for unit, contents in self._contents.items() if unit in revisions}
        if revisions and monotonic_seconds() >= self._next_read_seconds:
            self._read_job.start(self._read_contents, revisions)

    def cancel(self) -> None:
        self._read_job.cancel()

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        """Returns the heartbeat's facts with the reason for each halted follower added.

        The halts are judged now, so that a head hears of a failure and of its effect together. A follower whose pending
        restart ignores halts is left out.
        """
        forced_units = {restart.unit for restart in self._node.restarts.pending() if restart.ignores_halt}
        halts = {}
        for unit, planned in self._find_revisions_to_judge().items():
            record = self._attempts.record.get_or_empty(unit)
            if record.good is None or unit in forced_units:
                continue
            contents = self._contents.get(unit, record.good.contents)
            change = record.change_to(planned.model_copy(update={"contents": contents}))
            successor = self._node.successors.get(unit, "")
            rollout = self._attempts.collect_inputs(unit, change, successor=successor)
            # Whether the engine may try again what it has failed with is for its head to judge.
            if why := why_halted(dataclasses.replace(rollout, is_applied=True)):
                halts[unit] = why
        return dataclasses.replace(facts, follower_halts=halts)

    def _find_revisions_to_judge(self) -> dict[str, Revision]:
        """Returns each follower's planned revision, by the name that it runs under; none if nothing has failed."""
        attempts = self._attempts
        if not attempts.open_failures():
            return {}
        revisions = {}
        for unit in attempts.record.engines:
            planned_unit = self._node.successors.get(unit, unit)
            if attempts.is_follower(planned_unit) and (planned := attempts.planned_revision(planned_unit)):
                revisions[unit] = planned
        return revisions

    async def _read_contents(self, revisions: dict[str, Revision]) -> None:
        """Reads and caches the contents of each revision, and sets the time of the next read."""
        self._next_read_seconds = monotonic_seconds() + READ_AGAIN_SECONDS
        for unit, planned in revisions.items():
            revision = await with_contents(planned, self._identities)
            self._contents[unit] = revision.contents
