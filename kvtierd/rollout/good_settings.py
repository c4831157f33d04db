"""The settings that proved good or were lately applied on this node, and which of them a rollback returns to. Pure."""

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Self

from pydantic import field_validator

from kvtierd.plan.record import Record
from kvtierd.settings import Settings
from kvtierd.settings.copies import FileCopy, contents_by_path

MAX_ENTRIES: Final = 10
MAX_RECENT: Final = 5
MAX_BAD: Final = 50
MAX_CONTENT_BYTES: Final = 8 * 1024 * 1024  # in base64, it must stay below ``state_file.MAX_BYTES``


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


class GoodSettings(Record):
    """Settings with which every unit was ready, except those that were down before and did not change.

    Attributes:
        id: Unique on this node. ``SettingsHistory`` sets it.
        digest: See ``settings_digest``.
        units: The digest of each unit's specification.
        engines: By unit.
    """

    id: int = 0
    at_unix_seconds: float
    digest: str
    files: tuple[FileCopy, ...]
    units: dict[str, str] = {}  # noqa: RUF012
    engines: dict[str, LoadedContents] = {}  # noqa: RUF012

    @field_validator("files")
    @classmethod
    def _require_main_file_first(cls, files: tuple[FileCopy, ...]) -> tuple[FileCopy, ...]:
        if not files or files[0].drop_in:
            raise ValueError("the main file is missing")
        return files


class RecentSettings(GoodSettings):
    """Settings that were applied, whether or not they have proved good. Their entry, if any, has the same id.

    Attributes:
        took_effect: Every unit that they changed has been ready with them.
    """

    took_effect: bool = False


class SettingsHistory(Record):
    """The content of ``good-settings.json``.

    Attributes:
        settings_file: Whose history it is. It is only compared: nothing is written to a path from this record.
        entries: In the order in which they last proved good.
        in_force: The digest of the settings that the daemon last accepted.
        change: Counts the changes of ``in_force``, so that a verdict can say which one it is about.
        bad: The digests of the settings whose last verdict was "bad".
        returned_to: The entry that the last change was taken back to, until the next change; else 0.
        voters: Those that the daemon goes by.
        weights_ids: By unit, ``LoadedContents.weights_id`` of its last start, even if that has failed.
        recent: The last settings that were applied, the newest last. Settings that were only reloaded are not
            among them while a unit waits for its restart.
        already_down: The units that went down under good settings, and have not been ready since.
    """

    settings_file: str = ""
    entries: tuple[GoodSettings, ...] = ()
    last_id: int = 0
    in_force: str = ""
    change: int = 0
    bad: tuple[str, ...] = ()
    returned_to: int = 0
    voters: tuple[str, ...] = ()
    weights_ids: dict[str, str] = {}  # noqa: RUF012
    recent: tuple[RecentSettings, ...] = ()
    already_down: tuple[str, ...] = ()

    def entry(self, entry_id: int) -> GoodSettings | None:
        """Returns the settings with this id, or ``None``. Those that have not proved good are ``RecentSettings``."""
        return next((entry for entry in (*self.entries, *self.recent) if entry.id == entry_id), None)

    @property
    def last_applied(self) -> GoodSettings | None:
        """The settings from which the next ``apply`` changes the units."""
        candidates = self.recent or self.entries
        return candidates[-1] if candidates else None

    @property
    def rollback_targets(self) -> list[GoodSettings]:
        """The settings that a plain rollback may return to, the newest last: all whose own change has worked."""
        recent_digests = {settings.digest for settings in self.recent}
        milestones = [entry for entry in self.entries if entry.digest not in recent_digests]
        for settings in self.recent:
            if entries := [entry for entry in self.entries if entry.digest == settings.digest]:
                milestones += entries
            elif settings.took_effect and settings.digest not in self.bad:
                milestones.append(settings)
        return milestones

    @property
    def entry_in_force(self) -> GoodSettings | None:
        """The newest entry of the settings in force; ``None`` if they have not proved good."""
        return next((entry for entry in reversed(self.entries) if entry.digest == self.in_force), None)

    def with_in_force(self, digest: str) -> Self:
        """Returns the history after the daemon has accepted the settings with this digest.

        A new digest counts as a change, and updates ``returned_to``.
        """
        if digest == self.in_force:
            return self
        history = self.model_copy(update={"in_force": digest, "change": self.change + 1})
        known = next((each for each in reversed(self.rollback_targets) if each.digest == digest), None)
        target = self.entry(self.returned_to)
        if target is not None and target.digest == digest:
            return history
        if self.entry_in_force is None and known is not None:
            return history.with_returned_to(known.id)  # a failed change was taken back by hand
        return history.with_returned_to(0)

    def with_returned_to(self, entry_id: int) -> Self:
        """Returns a copy that notes a rollback to this entry; 0 means no rollback."""
        return self.model_copy(update={"returned_to": entry_id})

    def with_applied(self, new: RecentSettings) -> Self:
        """Returns a copy with ``new`` as the newest recent settings. Known settings keep their id.

        Call it after the settings in force have been applied, or their units have changed state.
        """
        last = self.recent[-1] if self.recent else None
        if last is not None and last.digest == new.digest:
            new = new.model_copy(update={"at_unix_seconds": last.at_unix_seconds})
        earlier = next((settings for settings in self.recent if settings.digest == new.digest), None)
        known = self.entry_in_force or earlier
        took_effect = new.took_effect or (earlier is not None and earlier.took_effect)
        new_id = known.id if known else self.last_id + 1
        new = new.model_copy(update={"id": new_id, "took_effect": took_effect})
        recent = [*(settings for settings in self.recent if settings is not earlier), new][-MAX_RECENT:]
        history = self.model_copy(update={"recent": tuple(recent), "last_id": max(self.last_id, new_id)})
        return history.within_size_limit()

    def within_size_limit(self) -> Self:
        """Returns a copy without the oldest settings, so that the files' contents fit the size limit.

        The newest entry is the last to go.
        """
        entries = list(self.entries)
        recent = list(self.recent)
        while (
            sum(len(copy.content) for each in (*entries, *recent) for copy in each.files) > MAX_CONTENT_BYTES
        ):
            if len(recent) > max(0, len(entries) - 1):
                del recent[0]
            else:
                del entries[0]
        return self.model_copy(update={"entries": tuple(entries), "recent": tuple(recent)})

    def _unused_id(self, digest: str) -> int:
        """Returns the id for a new entry: the one under which these settings were applied, unless an entry has it."""
        used_ids = {entry.id for entry in self.entries}
        for settings in self.recent:
            if settings.digest == digest and settings.id not in used_ids:
                return settings.id
        return self.last_id + 1

    def with_good(self, new: GoodSettings) -> Self:
        """Returns the history with ``new`` as the newest good entry, unless these settings were judged bad.

        Call it after every unit was ready with them. Known settings keep their id.
        """
        if new.digest in self.bad:
            return self
        known = next((e for e in self.entries if (e.digest, e.engines) == (new.digest, new.engines)), None)
        new = new.model_copy(update={"id": known.id if known else self._unused_id(new.digest)})
        is_newest = known is not None and known is self.entries[-1]
        if is_newest:
            new = new.model_copy(update={"at_unix_seconds": self.entries[-1].at_unix_seconds})
        entries = [*(entry for entry in self.entries if entry is not known), new][-MAX_ENTRIES:]
        returned_to = self.returned_to if is_newest or new.id == self.returned_to else 0
        last_id = max(self.last_id, new.id)
        history = self.model_copy(
            update={"entries": tuple(entries), "last_id": last_id, "returned_to": returned_to}
        )
        return history.within_size_limit()

    def without_proof_since(self, unix_seconds: float) -> Self:
        """Returns the history without the entry in force, if that entry proved good at or after this time.

        Clients were turned away from then on, so the settings were only ready, and not good. The oldest entry and the
        target of a rollback stay.
        """
        entry = self.entry_in_force
        is_known_good = entry is None or entry.id == self.returned_to or entry is self.entries[0]
        if entry is None or is_known_good or entry.at_unix_seconds < unix_seconds:
            return self
        return self.model_copy(update={"entries": tuple(e for e in self.entries if e is not entry)})

    def with_verdict(self, change: int, *, is_bad: bool) -> Self:
        """Returns the history with the settings in force marked as bad or not, as ``apply --wait`` judges.

        Bad settings lose their good entries. A verdict on any change but the latest is ignored.
        """
        if change != self.change:
            return self  # somebody has applied other settings meanwhile, and the verdict is not about those
        bad = tuple(digest for digest in self.bad if digest != self.in_force)
        if not is_bad:
            return self.model_copy(update={"bad": bad})
        entries = tuple(entry for entry in self.entries if entry.digest != self.in_force)
        bad = (*bad, self.in_force)[-MAX_BAD:]
        # These settings may have counted as good when a unit went down by them.
        return self.model_copy(update={"bad": bad, "entries": entries, "already_down": ()})

    def entry_before_last_change(
        self, main_file: Path, present: Mapping[Path, bytes | None]
    ) -> GoodSettings | None:
        """Returns the entry that takes the last change back, or ``None``. ``present`` is the files' content now.

        An edit that was never applied counts as the last change, so the result may be the entry in force.
        """
        milestones = self.rollback_targets
        if not milestones:
            return None
        newest = milestones[-1]
        if newest.digest != self.in_force:
            return newest
        previous = milestones[-2] if len(milestones) > 1 else None
        versions = [contents_by_path(main_file, entry.files) for entry in milestones[-2:]]
        # A file that is back at its previous version is no new edit: a node that shares it has restored it.
        for path in {*present, *versions[-1]}:
            if all(present.get(path, "absent") != version.get(path, "absent") for version in versions):
                return newest
        return previous


def settings_digest(settings: Settings) -> str:
    """Returns a SHA-256 of the set values, which ignores comments and layout. Keep it as private as the settings."""
    values = json.dumps(settings.model_dump(exclude_unset=True), sort_keys=True, default=str)
    return hashlib.sha256(values.encode()).hexdigest()


def voters_of(settings: Settings) -> tuple[str, ...]:
    """Returns the voters' names, sorted; empty in a mode without elections."""
    return tuple(sorted(settings.cluster.voters)) if settings.cluster.mode == "lease" else ()
