"""Remembers what the proof of each engine's hits has found. ``kvtierd.engines.verify.watch`` makes the proofs."""

import enum
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pydantic import Field

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import HIT_PROOFS
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.plan.record import Record


class ProofVerdict(enum.StrEnum):
    """The state of an engine's proof, as the status and the metrics name it."""

    WAITING = "waiting"  # for the pool, for a second try, or for the head of a multi-host engine
    # Also before the engine is ready, so that no ready engine looks as if no proof were due.
    RUNNING = "running"
    RIGHT = "right"
    WRONG = "wrong"
    OVERRULED = "overruled"
    UNDECIDED = "undecided"
    NOT_NEEDED = "not-needed"


class ProofRecord(Record):
    """The proof of a unit's current or last run.

    Attributes:
        detail: The evidence, or why there is none.
        planned_digest: The settings for which a conviction or its overruling holds.
        probe_key: Lets a probe choose its tier. It outlasts restarts.
        was_open: Clients may have had hits from the pool, or saved to it.
        is_healed: The healing after a conviction has been begun, or was not needed.
        has_detach_failed: So the convicted engine is restarted instead.
        is_overruled: No proof takes the pool, until one finds the hits right.
        is_withheld: Its guard keeps clients from the pool, although a proof has ended.
        is_l1_wrong: The conviction is for answers that the pool has no part in.
        off_hits: Those that no later proof has made up for, over all its runs.
        failed_proofs: How many in a row have not cleared it.
        unfinished_proofs: How many runs in a row have ended during a proof.
        saved: The seed and length of the prompt that a right proof has left in the pool.
        foreign_evidence: By "UNIT on NODE", how the blocks of that engine differ; "" if they do not.
        probe_counts: What the proofs have added to the engine's counters; see ``ProofFilter``.
        counts_before_proof: Those counters when the proof under way began, if the engine has no guard.
    """

    verdict: ProofVerdict = ProofVerdict.RUNNING
    detail: str = ""
    at_unix_seconds: float = 0.0
    planned_digest: str = ""
    probe_key: str = Field(default="", repr=False)
    was_open: bool = False
    is_healed: bool = False
    has_detach_failed: bool = False
    is_overruled: bool = False
    is_withheld: bool = False
    is_l1_wrong: bool = False
    off_hits: int = 0
    failed_proofs: int = 0
    unfinished_proofs: int = 0
    saved: tuple[int, int] | None = None
    foreign_evidence: dict[str, str] = Field(default_factory=dict)
    probe_counts: dict[str, float] = Field(default_factory=dict)
    counts_before_proof: dict[str, float] | None = None

    @property
    def is_pending(self) -> bool:
        return self.verdict in {ProofVerdict.WAITING, ProofVerdict.RUNNING}

    @property
    def is_wrong(self) -> bool:
        return self.verdict is ProofVerdict.WRONG

    @property
    def is_open(self) -> bool:
        """Whether its proofs let clients have the pool."""
        return not (self.is_pending or self.is_wrong or self.is_withheld)

    @property
    def prompt_tokens(self) -> int:
        """What the proofs have sent to this run."""
        return int(self.probe_counts.get("l1_query_tokens", 0))


class _StoredProofs(Record):
    engines: dict[str, ProofRecord] = Field(default_factory=dict)


class HitProofs:
    """The records by unit."""

    def __init__(self, state_dir: Path, warn: Callable[[str], object] = lambda _: None) -> None:
        self._file = StateFile(state_dir / HIT_PROOFS.name, HIT_PROOFS, warn)
        self.records = dict(self._file.load(_StoredProofs.from_stored, _StoredProofs()).engines)
        self._saved = dict(self.records)

    def update(self, unit_id: str, **changes: Any) -> None:
        self.records[unit_id] = self.records[unit_id].model_copy(update=changes)

    def save(self) -> None:
        """Writes the records if they have changed. A failed write is not raised."""
        if self.records == self._saved:
            return
        with suppress_and_log("save the proofs of hits", StateError):  # the status reports a full directory
            self._file.write(_StoredProofs(engines=self.records).model_dump(mode="json"))
            self._saved = dict(self.records)

    def verdict_of(self, unit_id: str) -> ProofVerdict | None:
        return self.records[unit_id].verdict if unit_id in self.records else None

    def why_convicted(self, unit_id: str) -> str:
        """Returns the evidence against the unit's hits, or ""."""
        is_wrong = self.verdict_of(unit_id) is ProofVerdict.WRONG
        return self.records[unit_id].detail if is_wrong else ""

    def why_unproved(self, unit_id: str) -> str:
        """Returns why the unit's proofs have ended without giving its clients the pool, or "". Not for a conviction."""
        is_undecided = self.verdict_of(unit_id) is ProofVerdict.UNDECIDED
        return self.records[unit_id].detail if is_undecided and self.records[unit_id].is_withheld else ""
