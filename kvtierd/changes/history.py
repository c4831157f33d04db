"""What this node remembers of changes: each engine's last good revision, and the attempts here and on its peers. Pure."""

from __future__ import annotations

import dataclasses

from pydantic import BaseModel, Field

from kvtierd.changes.revision import EngineChange, EngineRevision, change_between
from kvtierd.changes.rules import Experience, Stage
from kvtierd.cluster.peers.facts import Attempt

MAX_SERVED = 8  # revisions of an engine
MAX_HELD = 32
MAX_FAILED = 4  # attempts of an engine
MAX_REMOVED = 8  # engines
MAX_CAUSE_CHARS = 300


class EngineHistory(BaseModel):
    """One engine's revisions and attempts.

    Attributes:
        good, good_instance: The revision and the run that have last served.
        served: The ids of its last good revisions.
        starting, last_instance: The revision of a start that has not served yet, and the run before that start.
        runs_old: Its last start had ``good`` in place of a change that was held back.
        attempt: The attempt that asks or tries. ``begun``: the engine has stopped for it.
        failed: The attempts that have failed.
        held: See ``Experience``.
    """

    good: EngineRevision | None = None
    good_instance: str | None = None
    served: list[str] = Field(default_factory=list)
    starting: EngineRevision | None = None
    last_instance: str | None = None
    runs_old: bool = False
    attempt: Attempt | None = None
    begun: bool = False
    failed: list[Attempt] = Field(default_factory=list)
    held: dict[str, str] = Field(default_factory=dict)

    @property
    def attempts(self) -> list[Attempt]:
        return [*self.failed, self.attempt] if self.attempt else self.failed

    @property
    def is_first(self) -> bool:
        """Whether it has the turn or is down by a change. Others wait for it then, so it must not wait for them."""
        return any(attempt.stage in {Stage.TRYING, Stage.FAILED} for attempt in self.attempts)

    def change_to(self, revision: EngineRevision) -> EngineChange | None:
        """An engine that has never served has nothing to lose, so nothing is a change for it."""
        return change_between(self.good, revision) if self.good else None

    def experience(self, change: EngineChange) -> Experience:
        has_failed = any(attempt.change == change.fingerprint for attempt in self.failed)
        return Experience(self.held, has_served=change.revision in self.served, has_failed=has_failed)

    def waits_for(self, other: Attempt, change: EngineChange) -> None:
        """Notes which revision waits. Only one that comes after the other's failure can count as a correction."""
        if other.stage == Stage.TRYING or other.id not in self.held:
            self.held[other.id] = change.revision
            self.held = dict(list(self.held.items())[-MAX_HELD:])

    def starts(self, revision: EngineRevision, attempt: Attempt | None, last_instance: str | None) -> None:
        """Records a start. ``attempt`` is a new one for it, or ``None`` if it changes nothing."""
        if self.attempt and self.attempt.revision != revision.id:
            if self.begun:
                self.fails("it was not ready when it got other settings, weights or another image")
            self.attempt = None
        is_retry = any(
            (failed.stage, failed.revision) == (Stage.FAILED, revision.id) for failed in self.failed
        )
        if attempt and not is_retry:
            # The id stays, since others have noted it.
            self.attempt = dataclasses.replace(self.attempt or attempt, stage=Stage.TRYING)
        self.begun = self.attempt is not None
        self.starting = revision
        self.last_instance = last_instance
        self.runs_old = False

    def fails(self, cause: str) -> None:
        """Ends the open attempt as a failure."""
        if self.attempt is None:
            return
        printable = "".join(filter(str.isprintable, cause))[:MAX_CAUSE_CHARS]
        failure = dataclasses.replace(self.attempt, stage=Stage.FAILED, cause=printable)
        self.failed = [*self.failed, failure]
        if len(self.failed) > MAX_FAILED:
            del self.failed[1]  # the first is the one for which others most likely wait
        self.held = {}  # others wait for this engine now, so its next try must not wait for them
        self.attempt = None
        self.begun = False

    def serves(self, revision: EngineRevision, instance: str | None) -> None:
        """Records that a new run serves."""
        change = self.change_to(revision)
        self.failed = [attempt for attempt in self.failed if attempt.revision != revision.id]
        self._take_back(change.fingerprint if change else "")
        if self.begun:
            self.attempt = None
            self.begun = False
        if change:
            self.held = {}
        self.good = revision
        self.good_instance = instance
        earlier = [served for served in self.served if served != revision.id]
        self.served = [*earlier, revision.id][-MAX_SERVED:]
        self.starting = None

    def after_removal(self) -> EngineHistory:
        """What is left when the engine has been removed from the settings, which releases nobody."""
        if self.begun:
            self.fails("it was not ready when it was removed")
        self._take_back("")
        return EngineHistory(failed=self.failed)

    def _take_back(self, serves_with: str) -> None:
        self.failed = [
            dataclasses.replace(
                attempt, stage=Stage.TAKEN_BACK, serves_with=serves_with or attempt.serves_with
            )
            for attempt in self.failed
        ]


class ChangeHistory(BaseModel):
    """The content of ``changes.json``. ``peers`` has each other node's attempts as it has last reported them."""

    engines: dict[str, EngineHistory] = Field(default_factory=dict)
    peers: dict[str, tuple[Attempt, ...]] = Field(default_factory=dict)

    def of(self, unit: str) -> EngineHistory:
        if unit not in self.engines:
            self.engines[unit] = EngineHistory()
        return self.engines[unit]

    @property
    def own(self) -> tuple[Attempt, ...]:
        return tuple(attempt for engine in self.engines.values() for attempt in engine.attempts)

    def keep_only(self, units: set[str]) -> None:
        """Forgets other engines, except for the failed attempts of the last few."""
        removed = [unit for unit in self.engines if unit not in units]
        for unit in removed:
            self.engines[unit] = self.engines[unit].after_removal()
            if not self.engines[unit].failed or unit not in removed[-MAX_REMOVED:]:
                del self.engines[unit]

    def snapshot(self) -> object:
        """A value that differs after any change, and is cheap enough to compare in every round."""
        engines = {unit: vars(engine) | {"held": dict(engine.held)} for unit, engine in self.engines.items()}
        return engines, dict(self.peers)
