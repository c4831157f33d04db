"""The numbered entries of a node's history, and which of them a way back may return to. Pure."""

import enum
import hashlib
import json
from collections.abc import Mapping
from typing import Final, NamedTuple, Self

from pydantic import field_validator

from kvtierd.base.frozen import computed_once
from kvtierd.plan.record import Record
from kvtierd.settings import Settings
from kvtierd.settings.copies import FileCopy
from kvtierd.settings.difference import SettingDifference, SettingValue, diff_setting_values

KEPT_ENTRIES: Final = 20
KEPT_GOOD: Final = 10
MAX_BAD: Final = 50
MAX_CONTENT_BYTES: Final = 8 * 1024 * 1024  # in base64, it must stay below ``state_file.MAX_BYTES``
UNREADABLE: Final = "unreadable"  # in place of the id of weights or of an image


class Source(enum.StrEnum):
    """What has brought an entry."""

    START = "start"
    APPLY = "apply"
    RELOAD = "reload"
    ROLLBACK = "rollback"
    REVISION = "revision"
    WITHDRAWAL = "withdrawal"
    FALLBACK = "fallback"  # a boot with an invalid file
    WEIGHTS = "weights"  # an engine has started with other weights or another image, under the same settings
    FILE = "file"  # a revision or a playbook has replaced it; it may never have been in force
    UNKNOWN = "unknown"  # up to 0.7.0, that was not recorded


class EntryOutcome(enum.StrEnum):
    """How an entry has fared."""

    UNAPPLIED = "unapplied"  # a unit still awaits the restart that only an apply brings
    APPLIED = "applied"
    READY = "ready"  # every unit that it has changed was ready with it
    GOOD = "good"  # all units were, but for those that were down before and have not changed
    BAD = "bad"


class Origin(NamedTuple):
    """Where the settings that are being applied come from. ``relinked`` engines restart for a link that was switched."""

    source: Source
    revision: int = 0
    relinked: frozenset[str] = frozenset()


class LoadedContents(Record):
    """What the names in an engine's settings stood for at its start.

    Attributes:
        paths: Where each path of its weights led.
        images: The id of its image, by the image's name.
        weights_id: Changes with the content of its weights; "" if it is not known.
    """

    paths: dict[str, str] = {}  # noqa: RUF012
    images: dict[str, str] = {}  # noqa: RUF012
    weights_id: str = ""

    def differs_from(self, other: LoadedContents) -> bool:
        """Returns whether weights or image are known to differ. What could not be read is no difference."""
        known = other.paths | other.images
        has_moved = any(known.get(name, now) != now for name, now in (self.paths | self.images).items())
        return has_moved or len({self.weights_id, other.weights_id} - {"", UNREADABLE}) > 1


class SettingsSnapshot(Record):
    """Settings with their secrets masked, which can be compared and shown but not restored."""

    values: dict[str, SettingValue]
    served_names: dict[str, tuple[str, ...]] = {}  # noqa: RUF012 - by unit


class Entry(Record):
    """Settings that the node was given.

    Attributes:
        revision: The number of the revision that has brought it, or whose withdrawal has.
        digest: See ``settings_digest``; "" if it is not known.
        files: The main file and its drop-ins; none if they are not kept.
        units, engines: The digest of each unit's specification, and what each engine has loaded.
        differences, changed_units: What it has changed.
        old_runs: The runs of engines that must end before its new weights are tried.
        snapshot: Kept while the entry is in force, or has ``stale_units``.
        stale_units: The digests of the units that went on running with it when it was replaced.
        replaced_by, replaced_links: The id of the revision that has replaced its main file, and where the links that
            this revision names had led.
    """

    id: int = 0
    at_unix_seconds: float
    source: Source = Source.UNKNOWN
    revision: int = 0
    outcome: EntryOutcome = EntryOutcome.APPLIED
    good_unix_seconds: float = 0.0
    digest: str = ""
    files: tuple[FileCopy, ...] = ()
    units: dict[str, str] = {}  # noqa: RUF012
    engines: dict[str, LoadedContents] = {}  # noqa: RUF012
    differences: tuple[SettingDifference, ...] = ()
    changed_units: tuple[str, ...] = ()
    old_runs: tuple[str, ...] = ()
    snapshot: SettingsSnapshot | None = None
    stale_units: dict[str, str] = {}  # noqa: RUF012
    replaced_by: str = ""
    replaced_links: dict[str, str] = {}  # noqa: RUF012

    @field_validator("files")
    @classmethod
    def _require_main_file_first(cls, files: tuple[FileCopy, ...]) -> tuple[FileCopy, ...]:
        if files and files[0].drop_in:
            raise ValueError("the main file is missing")
        return files

    @property
    def has_worked(self) -> bool:
        return self.outcome in {EntryOutcome.READY, EntryOutcome.GOOD}

    def find_other_contents(self, engines: Mapping[str, LoadedContents]) -> list[str]:
        """Returns those of the engines that had other weights or another image in this entry."""
        return [unit for unit, own in self.engines.items() if own.differs_from(engines.get(unit, own))]

    def is_same_as(self, other: Entry) -> bool:
        """Returns whether both have the same settings, weights and images."""
        return self.digest == other.digest and not self.find_other_contents(other.engines)

    def units_still_running(self, running: Mapping[str, str]) -> dict[str, str]:
        """Returns those of ``stale_units`` that still run with these digests."""
        return {unit: digest for unit, digest in self.stale_units.items() if running.get(unit) == digest}


class SettingsHistory(Record):
    """All that a node knows of its settings.

    Attributes:
        settings_file: Whose history it is. It is only compared: nothing is written to a path from this record.
        entries: The oldest first. The last is in force.
        bad: The digests of the settings whose last verdict was "bad".
        returned_to: The entry that the last change was taken back to, until the next change; else 0.
        voters: Those that the daemon goes by.
        already_down: The units that went down under good settings, and have not been ready since.
    """

    settings_file: str = ""
    entries: tuple[Entry, ...] = ()
    last_id: int = 0
    bad: tuple[str, ...] = ()
    returned_to: int = 0
    voters: tuple[str, ...] = ()
    already_down: tuple[str, ...] = ()

    @property
    def in_force(self) -> Entry:
        """What a daemon has last accepted; an empty entry with the id 0 if that is not known."""
        return self.entries[-1] if self.entries else Entry(at_unix_seconds=0)

    def entry(self, entry_id: int) -> Entry | None:
        """Returns the entry with this id, if it can be returned to."""
        return next((entry for entry in self.entries if entry.id == entry_id and entry.files), None)

    @property
    def applied(self) -> list[Entry]:
        """The entries that units have got. The next ``apply`` changes the units from the last of them."""
        return [
            entry for entry in self.entries if entry.files and entry.outcome is not EntryOutcome.UNAPPLIED
        ]

    @property
    @computed_once
    def good(self) -> list[Entry]:
        """The entries that proved good, in the order in which they last did. The first of equal ones stands for all."""
        distinct: list[Entry] = []
        for entry in (each for each in self.applied if each.outcome is EntryOutcome.GOOD):
            first = next(filter(entry.is_same_as, distinct), entry)
            renewed = entry.model_copy(update={"id": first.id})
            distinct = [*(each for each in distinct if each is not first), renewed]
        return distinct

    @property
    def good_in_force(self) -> Entry | None:
        """The good entry that has the settings in force, if any."""
        return next(filter(self.in_force.is_same_as, self.good), None)

    @property
    def rollback_targets(self) -> list[Entry]:
        """The entries whose own change has worked, the newest last. Of equal neighbours, the newer is left."""
        worked = [entry for entry in self.applied if entry.has_worked]
        neighbours = zip(worked, [*worked[1:], None], strict=False)
        return [entry for entry, later in neighbours if later is None or not entry.is_same_as(later)]

    def with_values(self, **values: object) -> Self:
        return self.model_copy(update=values)

    def with_in_force(self, **values: object) -> Self:
        """Returns a copy in which the entry in force has these values."""
        return self.with_values(entries=(*self.entries[:-1], self.in_force.model_copy(update=values)))

    def with_accepted(self, new: Entry, stale: Mapping[str, str]) -> Self:
        """Returns the history after the daemon has accepted ``new``, which becomes an entry unless it is in force.

        ``stale`` has the digests of the running units that do not have the new settings yet.
        """
        old = self.in_force
        is_new_revision = bool(new.revision) and (new.source, new.revision) != (old.source, old.revision)
        if new.digest == old.digest and not (is_new_revision or new.old_runs or new.engines):
            return self.with_in_force(snapshot=new.snapshot, files=new.files or old.files)._pruned(stale)
        differences = []
        if old.snapshot and new.snapshot:
            differences = diff_setting_values(old.snapshot.values, new.snapshot.values)
        known_units = {unit for entry in self.entries for unit in entry.units_still_running(stale)}
        newly_stale = {unit: digest for unit, digest in stale.items() if unit not in known_units}
        earlier = self.with_in_force(stale_units=newly_stale) if differences else self
        outcome = EntryOutcome.BAD if new.digest in self.bad else new.outcome
        numbered = {"id": self.last_id + 1, "differences": tuple(differences), "outcome": outcome}
        return self.with_values(
            entries=(*earlier.entries, new.model_copy(update=numbered)),
            last_id=self.last_id + 1,
            returned_to=self._find_returned_to(new.digest),
        )._pruned(stale)

    def _find_returned_to(self, digest: str) -> int:
        """Returns the entry that settings with this digest take the last change back to, also by hand; else 0."""
        candidates = [self.entry(self.returned_to)]
        if self.good_in_force is None:
            candidates += reversed(self.rollback_targets)
        return next((entry.id for entry in candidates if entry and entry.digest == digest), 0)

    def with_replaced(self, replaced: Entry) -> Self:
        """Returns a copy that knows what a revision replaces: the entry in force if that has the same main file."""
        if [copy.content for copy in self.in_force.files[:1]] == [replaced.files[0].content]:
            return self.with_in_force(
                replaced_by=replaced.replaced_by, replaced_links=replaced.replaced_links
            )
        numbered = replaced.model_copy(update={"id": self.last_id + 1})
        entries = (*self.entries[:-1], numbered, *self.entries[-1:])
        return self.with_values(entries=entries, last_id=numbered.id)

    def _pruned(self, stale: Mapping[str, str]) -> Self:
        """Returns a copy without the old entries that nothing needs, and with no more files than fit the limit."""
        good = self.good[-KEPT_GOOD:]
        replaced = [entry for entry in self.entries if entry.replaced_by][-KEPT_ENTRIES:]
        newest_good = [entry for entry in self.applied if entry.outcome is EntryOutcome.GOOD][-1:]
        needed = [self.in_force, *newest_good]
        kept_ids = {entry.id for entry in (*self.entries[-KEPT_ENTRIES:], *good, *replaced, *needed)}
        free_bytes = MAX_CONTENT_BYTES - sum(map(_count_bytes, needed))
        entries = []
        for entry in reversed(self.entries):
            running = entry.units_still_running(stale)
            if not (running or entry.id in kept_ids or entry.id == self.returned_to):
                continue
            free_bytes -= 0 if entry in needed else _count_bytes(entry)
            parts = {
                "stale_units": running,
                "snapshot": entry.snapshot if running or entry is self.in_force else None,
                "files": entry.files if free_bytes >= 0 or entry in needed else (),
            }
            entries.append(entry.model_copy(update=parts))
        return self.with_values(entries=tuple(reversed(entries)))

    def with_good(self, unix_seconds: float) -> Self:
        """Returns the history after all units were ready with the entry in force. One that was judged bad stays so."""
        if self.in_force.outcome in {EntryOutcome.BAD, EntryOutcome.GOOD}:
            return self
        target = self.entry(self.returned_to)
        returned_to = self.returned_to if target and target.is_same_as(self.in_force) else 0
        proved = self.with_in_force(outcome=EntryOutcome.GOOD, good_unix_seconds=unix_seconds)
        return proved.with_values(returned_to=returned_to)

    def without_proof_since(self, unix_seconds: float) -> Self:
        """Returns the history without the proof of the settings in force, if that came at or after this time.

        Clients were turned away from then on, so the settings were only ready, and not good. The only good settings and
        the target of a rollback stay.
        """
        entry = self.in_force
        is_known_good = bool(self.returned_to) or len(self.good) == 1
        if entry.outcome is not EntryOutcome.GOOD or is_known_good or entry.good_unix_seconds < unix_seconds:
            return self
        equals = [each for each in self.entries if each.has_worked and each.is_same_as(entry)]
        return self._with_outcome(equals, EntryOutcome.READY)

    def with_verdict(self, entry_id: int, *, is_bad: bool) -> Self:
        """Returns the history with the verdict of ``apply --wait``, which also holds for earlier equal settings."""
        entry = self.in_force
        if entry_id != entry.id:
            return self  # somebody has applied other settings meanwhile, and the verdict is not about those
        bad = tuple(digest for digest in self.bad if digest != entry.digest)
        if not is_bad:
            judged_bad = [entry] if entry.outcome is EntryOutcome.BAD else []
            return self._with_outcome(judged_bad, EntryOutcome.APPLIED).with_values(bad=bad)
        # These settings may have counted as good when a unit went down by them.
        history = self.with_values(already_down=())
        has_new_weights = bool(entry.old_runs) or entry.source is Source.WEIGHTS
        if has_new_weights and not entry.differences:
            return history.with_in_force(outcome=EntryOutcome.BAD)
        equals = [each for each in self.entries if each.digest == entry.digest]
        return history._with_outcome(equals, EntryOutcome.BAD).with_values(
            bad=(*bad, entry.digest)[-MAX_BAD:]
        )

    def _with_outcome(self, judged: list[Entry], outcome: EntryOutcome) -> Self:
        changed = {entry.id: entry.model_copy(update={"outcome": outcome}) for entry in judged}
        return self.with_values(entries=tuple(changed.get(entry.id, entry) for entry in self.entries))


def _count_bytes(entry: Entry) -> int:
    return sum(len(copy.content) for copy in entry.files)


def settings_digest(settings: Settings) -> str:
    """Returns a SHA-256 of the set values, which ignores comments and layout. Keep it as private as the settings."""
    values = json.dumps(settings.model_dump(exclude_unset=True), sort_keys=True, default=str)
    return hashlib.sha256(values.encode()).hexdigest()


def voters_of(settings: Settings) -> tuple[str, ...]:
    """Returns the voters' names, sorted; empty in a mode without elections."""
    return tuple(sorted(settings.cluster.voters)) if settings.cluster.mode == "lease" else ()
