"""Recovers the epoch of a voter that has no epoch file. Pure.

A lost file looks the same as a first start. In both cases the voter neither votes nor campaigns until it has
learned the epoch from the others. Waiting alone is not enough: it covers lost promises but not lost epochs, and
an epoch used twice is no fencing token.

The voter asks twice, and waits for the longest promise in between. The wait begins with the first answers, not with
its own start: a new voter takes the place of a former one, whose promises could become leases for as long as the
others went by the former list. Only the second answers give the epoch.

Recovery ends in one of two ways:

- A quorum of *other* voters have their files. Every majority that granted an epoch together with this voter
  includes one of them, which persisted the epoch before replying, so their highest epoch is at least the highest
  ever used. They answer after the wait, when no earlier request can still become a lease.
- *All* others have replied and none has ever granted an epoch: the cluster is new. Its first master is elected only
  when every voter has a file, so that no waiting voter can miss an epoch.

If a majority lost their files, an operator must set the epoch (``kvtierctl voters recover``).
"""

from __future__ import annotations

from kvtierd.cluster.election.config import ElectorConfig
from kvtierd.cluster.election.messages import EpochAnswer


class EpochRecovery:
    """Collects the answers of the other voters."""

    def __init__(self, config: ElectorConfig) -> None:
        self._config = config
        self._epochs: dict[str, int | None] = {}
        self.promise_seconds = config.promise_seconds  # the longest that any voter reported

    def record_answer(self, answer: EpochAnswer) -> None:
        """Records a reply to one of this process's queries, replacing the sender's previous one.

        May increase ``promise_seconds``. A sender that is not another voter is ignored.
        """
        if answer.sender in self._config.others:
            self._epochs[answer.sender] = answer.epoch if answer.remembers else None
            self.promise_seconds = max(self.promise_seconds, answer.promise_seconds)

    def discard_answers(self) -> None:
        """Discards the replies so far, which came too early. ``promise_seconds`` stays."""
        self._epochs.clear()

    def epoch(self) -> int | None:
        """Returns an epoch at least as high as any ever used, or ``None`` while the answers do not suffice."""
        stored_epochs = [epoch for epoch in self._epochs.values() if epoch is not None]
        if len(stored_epochs) >= self._config.quorum:
            return max(stored_epochs)
        if len(self._epochs) == len(self._config.others) and not any(stored_epochs):
            return 0
        return None

    def are_all_files_present(self) -> bool:
        """Returns whether all other voters have answered that they have an epoch file."""
        return len(self._epochs) == len(self._config.others) and None not in self._epochs.values()

    def missing_voters(self) -> tuple[str, ...]:
        """Returns the other voters that have not answered or have no epoch file."""
        return tuple(voter for voter in self._config.others if self._epochs.get(voter) is None)
