"""Records what rollouts have changed on a host, and restores it.

kvtierd's own history is not enough: it switches no links, keeps only the last few settings, and does not know
which hosts a rollout has reached.
"""

from __future__ import annotations

import dataclasses
import json
import os
import stat
import tempfile
from pathlib import Path

FORMAT = 1
KEPT_CHANGES = 5


class RolloutError(Exception):
    """Says why a step has failed, and what to do."""


@dataclasses.dataclass
class Change:
    """What one rollout has done to this host. A file is as ``read_file`` returns it."""

    rollout: float  # when the rollout began, by the clock of Ansible's machine
    old_files: dict[str, dict | None]
    old_links: dict[str, str]
    new_links: dict[str, str]
    old_pids: dict[str, int | None]  # of the engines that load the links
    old_settings_id: int | None  # in kvtierctl rollback --list; none unless they had proved good
    new_files: dict[str, dict | None] = dataclasses.field(default_factory=dict)
    reached_all_hosts: bool = False

    @property
    def is_sealed(self) -> bool:
        """Whether the rollout's own files are known. Until then, ``old_files`` holds all files of the settings."""
        return self.old_files.keys() == self.new_files.keys()


class Record:
    """The file SETTINGS.rollouts. Only its owner can read it, since settings may hold secrets.

    Attributes:
        marker: A copy of the settings file that exists while a change is unfinished.
        unfinished: The change that is under way, or was interrupted.
        changes: The finished changes, the oldest first.
        taken_back: The latest rollout that was taken back here.
    """

    def __init__(self, settings: Path) -> None:
        self._settings = settings
        self._path = Path(f"{settings}.rollouts")
        self.marker = Path(f"{settings}.before-rollout")
        self.unfinished: Change | None = None
        self.changes: list[Change] = []
        self.taken_back = 0.0
        if self._path.exists():
            self._load()

    @property
    def latest(self) -> Change | None:
        """The change that ``restore`` takes back."""
        if self.unfinished:
            return self.unfinished
        return self.changes[-1] if self.changes else None

    def begin(
        self,
        rollout: float,
        old_links: dict,
        new_links: dict,
        old_pids: dict,
        old_settings_id: int | None = None,
    ) -> None:
        files = self._read_settings()
        self.unfinished = Change(rollout, files, old_links, new_links, old_pids, old_settings_id)
        self._save()
        write_file(self.marker, files[str(self._settings)])

    def seal(self) -> None:
        """Notes the files that the unfinished change has written, so that later edits are not taken for its own."""
        change = self.unfinished
        if change.is_sealed:
            return
        change.new_files = self.changed_files()
        change.old_files = {path: change.old_files.get(path) for path in change.new_files}
        self._save()

    def finish(self) -> None:
        """Keeps the unfinished change, with only the files that it has changed."""
        self.seal()
        change = self.unfinished
        if change.new_files or change.new_links:
            self.changes = [*self.changes, change][-KEPT_CHANGES:]
        elif self.changes and not self.changes[-1].reached_all_hosts:
            # This run continues one that was stopped or limited, so both are taken back as one.
            self.changes[-1].rollout = change.rollout
        self._close()

    def mark_reached_all_hosts(self) -> None:
        for change in self.changes:
            change.reached_all_hosts = True
        self._save()

    def changed_files(self) -> dict[str, dict | None]:
        """The files that differ from before the latest change, as they are now."""
        old_files = self.latest.old_files
        paths = set(old_files)
        if not self.latest.is_sealed:
            paths |= set(self._read_settings())
        files = {path: read_file(Path(path)) for path in sorted(paths)}
        return {path: file for path, file in files.items() if _text(file) != _text(old_files.get(path))}

    def later_edits(self) -> list[str]:
        """Names the files of the latest change that somebody else has edited since."""
        change = self.latest
        if not change.is_sealed:
            return []
        edited = [
            path
            for path, file in self.changed_files().items()
            if _text(file) != _text(change.new_files[path])
        ]
        return [f"{path} was changed after the rollout" for path in edited]

    def obstacles(self) -> list[str]:
        """Why ``restore`` would lose somebody's edit, or leave an engine without weights."""
        change = self.latest
        if change is None:
            return []
        found = self.later_edits()
        for link, old_target in change.old_links.items():
            if read_link(link) not in {old_target, change.new_links[link]}:
                found.append(f"{link} was changed after the rollout")
            if not (Path(link).parent / old_target).exists():
                found.append(f"{link} pointed to {old_target}, which is gone")
        return found

    def restore(self) -> None:
        """Puts the old files and links back. A file that it replaces is kept as FILE.taken-back."""
        if edits := self.later_edits():
            raise RolloutError(
                f"Nothing was taken back: {'; '.join(edits)}. Undo that edit and run rollback.yml,"
                f" or remove {self.marker} to keep the host as it is."
            )
        for path, file in self.changed_files().items():
            if file is not None:
                write_file(Path(f"{path}.taken-back"), file)
            old_file = self.latest.old_files.get(path)
            if old_file is None:
                Path(path).unlink()
            else:
                write_file(Path(path).resolve(), old_file)
        switch_links(self.latest.old_links)

    def forget(self) -> None:
        """Drops the latest change, once the host runs without it."""
        change = self.unfinished or self.changes.pop()
        self.taken_back = max(self.taken_back, change.rollout)
        self._close()

    def _close(self) -> None:
        self.unfinished = None
        self._save()
        self.marker.unlink(missing_ok=True)

    def _read_settings(self) -> dict[str, dict | None]:
        paths = [self._settings, *self._settings.parent.glob("conf.d/[!.]*.toml")]
        return {str(path): read_file(path) for path in paths}

    def _load(self) -> None:
        try:
            stored = json.loads(self._path.read_text(encoding="utf-8"))
            if stored["format"] != FORMAT:
                raise ValueError(f"it has format {stored['format']}")
            self.changes = [Change(**fields) for fields in stored["changes"]]
            self.taken_back = stored["taken_back"]
            # An operator who has removed the marker keeps the host as it is.
            if stored["unfinished"] and self.marker.exists():
                self.unfinished = Change(**stored["unfinished"])
        except (ValueError, KeyError, TypeError) as error:
            raise RolloutError(
                f"{self._path} cannot be read: {error}. Remove it to go on without a way back from earlier rollouts."
            ) from error

    def _save(self) -> None:
        stored = {
            "format": FORMAT,
            "unfinished": self.unfinished,
            "changes": self.changes,
            "taken_back": self.taken_back,
        }
        text = json.dumps(stored, default=dataclasses.asdict, indent=1)
        write_file(self._path, {"text": text, "mode": 0o600, "uid": os.geteuid(), "gid": os.getegid()})


def read_file(path: Path) -> dict | None:
    """The file's text, mode, uid and gid; ``None`` if it does not exist."""
    if not path.exists():
        return None
    status = path.stat()
    text = path.read_bytes().decode(errors="surrogateescape")
    return {"text": text, "mode": stat.S_IMODE(status.st_mode), "uid": status.st_uid, "gid": status.st_gid}


def write_file(path: Path, file: dict) -> None:
    """Replaces the file in one step, so that a full disk or a kill leaves the old one."""
    with tempfile.TemporaryDirectory(prefix=".rollout-", dir=path.parent) as directory:
        new = Path(directory, "new")
        with new.open("wb") as stream:
            stream.write(file["text"].encode(errors="surrogateescape"))
            stream.flush()
            os.fsync(stream.fileno())
        os.chown(new, file["uid"], file["gid"])
        new.chmod(file["mode"])
        new.replace(path)


def read_link(link: str) -> str | None:
    return os.readlink(link) if Path(link).is_symlink() else None


def switch_links(targets: dict[str, str]) -> None:
    """Replaces each link in one step, so that an engine that starts never misses it."""
    for link, target in targets.items():
        with tempfile.TemporaryDirectory(prefix=".rollout-", dir=Path(link).parent) as directory:
            new = Path(directory, "new")
            new.symlink_to(target)
            new.replace(link)


def _text(file: dict | None) -> str | None:
    return file["text"] if file else None
