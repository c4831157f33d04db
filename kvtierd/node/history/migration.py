"""Converts the five files in which releases up to 0.7.0 kept a node's history. Every id stays.

The playbooks' file is only read, since a user's copy of them goes on writing it.
"""

import base64
import functools
import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from kvtierd.base.migrations import migrate_changes, migrate_hidden_values
from kvtierd.base.state_file import StateFile, StateFormat, as_stored
from kvtierd.base.state_formats import PLAN
from kvtierd.node.history.entries import Entry, EntryOutcome, SettingsHistory, Source
from kvtierd.settings.copies import FileCopy

type Content = dict[str, Any]

_LOST = "that part of the history is lost"
GOOD_SETTINGS = StateFormat("good-settings.json", holds="settings to return to", when_lost=_LOST)
APPLIED_SETTINGS = StateFormat("applied-settings.json", holds="the last changes", when_lost=_LOST)
REVISIONS = StateFormat("revisions.json", holds="the cluster's revisions", when_lost=_LOST)
CHANGES = StateFormat(
    "changes.json",
    holds="what each unit has served and failed with",
    when_lost=_LOST,
    migrations=(migrate_changes, migrate_hidden_values),
)
PLAYBOOK_ROLLOUTS = StateFormat("*.rollouts", holds="what playbooks have replaced", when_lost=_LOST)
EARLIER_FILES = (GOOD_SETTINGS, APPLIED_SETTINGS, REVISIONS, CHANGES)  # in the state directory


class Reader(Protocol):
    """Returns a file as converted by ``parse``; ``None`` if it is missing or cannot be used."""

    def __call__[T](self, file: StateFile, parse: Callable[[Content], T], /) -> T | None: ...


def add_earlier_files(
    present: SettingsHistory, state_dir: Path, settings_file: Path, read: Reader
) -> tuple[SettingsHistory, dict[str, Content]]:
    """Returns the history with the entries of those files, and the other parts of ``history.json`` that they give.

    ``present`` has entries if the node has gone back to 0.7.0 since. The files are newer then.
    """
    files = {kind: StateFile(state_dir / kind.name, kind) for kind in EARLIER_FILES}
    history = read(files[GOOD_SETTINGS], _convert_good_settings) or SettingsHistory()
    history = read(files[APPLIED_SETTINGS], functools.partial(_add_changes, history)) or history
    history, revisions = read(files[REVISIONS], functools.partial(_add_replaced_files, history)) or (
        history,
        None,
    )
    rollouts = StateFile(f"{settings_file}.rollouts", PLAYBOOK_ROLLOUTS)
    history = read(rollouts, functools.partial(_add_rollouts, history, settings_file)) or history
    parts = {"revisions": revisions, "units": read(files[CHANGES], as_stored)}
    return _join(present, history), {name: part for name, part in parts.items() if part is not None}


def drop_outdated_values(history: SettingsHistory, state_dir: Path) -> SettingsHistory:
    """Returns the history without the values in force, if the stored plan's release did not record them.

    Those up to 0.3.0 did not, so the values are left over from before a downgrade. Up to 0.2.0, ``made_by`` is empty.
    """
    made_by = StateFile(state_dir / PLAN.name, PLAN).load(lambda plan: str(plan.get("made_by", "")), None)
    is_outdated = made_by is not None and (not made_by or made_by.startswith("kvtierd 0.3."))
    return history.with_in_force(snapshot=None) if is_outdated and history.in_force.snapshot else history


def _convert_good_settings(stored: Content) -> SettingsHistory:
    """Settings that proved good and were lately applied were in two lists, under one id."""
    by_id = {
        each["id"]: each | {"outcome": EntryOutcome.GOOD, "good_unix_seconds": each["at_unix_seconds"]}
        for each in stored.get("entries", ())
    }
    for each in stored.get("recent", ()):
        outcome = EntryOutcome.READY if each.get("took_effect") else EntryOutcome.APPLIED
        outcome = EntryOutcome.BAD if each["digest"] in stored.get("bad", ()) else outcome
        applied_time = {"at_unix_seconds": each["at_unix_seconds"]}
        by_id[each["id"]] = each | {"outcome": outcome} | by_id.get(each["id"], {}) | applied_time
    in_force = stored.get("in_force", "")
    entries = sorted(by_id.values(), key=lambda each: each["at_unix_seconds"])
    history = SettingsHistory.from_stored(stored | {"entries": entries})
    if in_force in {"", history.in_force.digest}:
        return history
    # They were only reloaded. The daemon adds their files when it reads them.
    reloaded = Entry(
        at_unix_seconds=history.in_force.at_unix_seconds, digest=in_force, outcome=EntryOutcome.UNAPPLIED
    )
    return _insert(history, len(entries), reloaded)


def _add_changes(history: SettingsHistory, stored: Content) -> SettingsHistory:
    """A change belongs to the entry that was recorded between it and the next. One without gets an entry without files."""
    changes = stored.get("changes", [])
    if not history.entries and (changes or stored.get("in_force")):
        history = _insert(history, 0, Entry(at_unix_seconds=0))  # the one in force
    ends = [*(change["at_unix_seconds"] for change in changes[1:]), float("inf")]
    for change, end_seconds in zip(changes, ends, strict=False):
        changed = Entry.from_stored(change | {"units": {}, "changed_units": change["units"]})
        earlier = [entry for entry in history.entries[:-1] if entry.at_unix_seconds < changed.at_unix_seconds]
        is_in_force = change is changes[-1]
        position = len(history.entries[:-1]) if is_in_force else len(earlier)
        candidates = history.entries[position : None if is_in_force else -1]
        if candidates and candidates[0].at_unix_seconds < end_seconds:
            fields = ("at_unix_seconds", "differences", "changed_units")
            history = _update(history, position, {name: getattr(changed, name) for name in fields})
        else:
            history = _insert(history, position, changed)
    for replaced in stored.get("replaced", ()):
        stale = {"snapshot": replaced["revision"], "stale_units": replaced["digests"]}
        entry = Entry.from_stored(stale | {"at_unix_seconds": history.in_force.at_unix_seconds})
        runs = [
            n
            for n, each in enumerate(history.entries[:-1])
            if each.units.items() >= entry.stale_units.items()
        ]
        if runs and history.entries[runs[-1]].snapshot is None:
            history = _update(history, runs[-1], {name: getattr(entry, name) for name in stale})
        else:
            history = _insert(history, -1, entry)
    in_force = Entry.from_stored({"at_unix_seconds": 0, "snapshot": stored.get("in_force")})
    return history.with_in_force(snapshot=in_force.snapshot) if in_force.snapshot else history


def _add_replaced_files(history: SettingsHistory, stored: Content) -> tuple[SettingsHistory, Content]:
    """Each revision kept the text of the main file that it had replaced."""
    for revision in stored.get("entries", ()):
        if (text := revision.pop("replaced_text", None)) is None:
            continue
        revision_id = hashlib.sha256(revision["signed"]["payload"].encode()).hexdigest()[:16]
        unmarked = [n for n, entry in enumerate(history.entries) if entry.files and not entry.replaced_by]
        if same := [n for n in unmarked if history.entries[n].files[0].content == text.encode()]:
            history = _update(history, same[0], {"replaced_by": revision_id})
            continue
        files = _with_file(_newest_files(history), "", {"text": text})
        replaced = _make_file_entry(revision.get("settled_unix_seconds") or 0, files, replaced_by=revision_id)
        history = _insert_by_time(history, replaced)
    return history, stored


def _add_rollouts(history: SettingsHistory, settings_file: Path, stored: Content) -> SettingsHistory:
    """Each rollout kept only the files and links that it had changed. The entry has what rollback.yml would restore."""
    files = _newest_files(history)
    links: dict[str, str] = {}
    units: list[str] = []
    for change in reversed([*stored["changes"], *filter(None, [stored["unfinished"]])]):
        for path, file in change["old_files"].items():
            files = _with_file(files, "" if Path(path) == settings_file else Path(path).name, file)
        links |= {link: str((Path(link).parent / to).resolve()) for link, to in change["old_links"].items()}
        units += change["old_pids"]
        engines = {unit: {"paths": links} for unit in units}
        if files and not files[0].drop_in:
            history = _insert_by_time(history, _make_file_entry(change["rollout"], files, engines=engines))
    return history


def _newest_files(history: SettingsHistory) -> tuple[FileCopy, ...]:
    return history.applied[-1].files if history.applied else ()


def _with_file(files: tuple[FileCopy, ...], drop_in: str, file: Content | None) -> tuple[FileCopy, ...]:
    """Returns the files with this one replaced, or removed. Unknown rights are those of the one replaced, or private."""
    by_name = {copy.drop_in: copy for copy in files}
    old = by_name.pop(drop_in, None)
    if file is not None:
        rights = old.model_dump(mode="json") if old else {"mode": 0o600, "uid": 0, "gid": 0}
        content = base64.b64encode(file["text"].encode(errors="surrogateescape"))
        by_name[drop_in] = FileCopy.model_validate(rights | file | {"drop_in": drop_in, "content": content})
    return tuple(by_name[name] for name in sorted(by_name))


def _make_file_entry(at_unix_seconds: float, files: tuple[FileCopy, ...], **values: object) -> Entry:
    fixed = {"at_unix_seconds": at_unix_seconds, "source": Source.FILE, "outcome": EntryOutcome.UNAPPLIED}
    return Entry.from_stored(fixed | values).model_copy(update={"files": files})


def _insert_by_time(history: SettingsHistory, new: Entry) -> SettingsHistory:
    earlier = [entry for entry in history.entries[:-1] if entry.at_unix_seconds < new.at_unix_seconds]
    return _insert(history, len(earlier), new)


def _insert(history: SettingsHistory, position: int, new: Entry) -> SettingsHistory:
    entries = list(history.entries)
    entries.insert(position, new.model_copy(update={"id": history.last_id + 1}))
    return history.with_values(entries=tuple(entries), last_id=history.last_id + 1)


def _update(history: SettingsHistory, position: int, values: Content) -> SettingsHistory:
    entries = list(history.entries)
    entries[position] = entries[position].model_copy(update=values)
    return history.with_values(entries=tuple(entries))


def _join(present: SettingsHistory, later: SettingsHistory) -> SettingsHistory:
    """Returns both, the later entries with ids above the others. An interrupted conversion adds nothing twice."""
    known = {(entry.at_unix_seconds, entry.digest) for entry in present.entries}
    new = [entry for entry in later.entries if (entry.at_unix_seconds, entry.digest) not in known]
    if not new:
        return present
    offset = present.last_id
    return later.with_values(
        entries=(*present.entries, *(entry.model_copy(update={"id": entry.id + offset}) for entry in new)),
        last_id=later.last_id + offset,
        returned_to=later.returned_to and later.returned_to + offset,
    )
