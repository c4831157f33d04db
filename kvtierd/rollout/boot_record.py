"""Keeps ``boot.json``, from which a starting daemon learns whether it may fall back to earlier settings."""

from pathlib import Path

from kvtierd.base.clock import kernel_boot_id
from kvtierd.base.files import LOCK_NAME
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import BOOT
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.plan.record import Record


class _StoredBoot(Record):
    """The content of ``boot.json``, which each daemon writes.

    ``has_fallen_back``: a daemon has fallen back, and no settings from the file were accepted since.
    """

    boot_id: str
    has_fallen_back: bool


class BootRecord:
    """What the daemons of this boot have done. Only the holder of the runtime directory's lock writes it."""

    def __init__(self, runtime: Path) -> None:
        self._runtime = runtime
        self._file = StateFile(runtime / BOOT.name, BOOT)

    def allows_fallback(self) -> bool:
        """Returns whether no daemon has started since the boot, or a fallback is still in force."""
        return self._has_fallen_back() or not self.has_started_since_boot()

    def has_started_since_boot(self) -> bool:
        stored = self._load()
        if stored is None:
            return (self._runtime / LOCK_NAME).exists()  # the record is lost, but a daemon leaves this too
        # The runtime directory may be on a disk, and outlast a reboot.
        return stored.boot_id == kernel_boot_id()

    def record_start(self, *, falls_back: bool) -> None:
        """Records a daemon's start. A valid file does not end a fallback yet, since its plan may be refused."""
        self._save(has_fallen_back=falls_back or self._has_fallen_back())

    def end_fallback(self) -> None:
        """Records that the daemon has accepted the settings in the file."""
        if self._has_fallen_back():
            self._save(has_fallen_back=False)

    def _has_fallen_back(self) -> bool:
        """Returns whether the file records a fallback of the current boot that is still in force."""
        stored = self._load()
        return stored is not None and stored.has_fallen_back and stored.boot_id == kernel_boot_id()

    def _load(self) -> _StoredBoot | None:
        return self._file.load(_StoredBoot.from_stored, None)

    def _save(self, *, has_fallen_back: bool) -> None:
        """Writes the flag and the current boot id to the file. A failed write is ignored."""
        stored = _StoredBoot(boot_id=kernel_boot_id(), has_fallen_back=has_fallen_back)
        # The status reports a full directory.
        with suppress_and_log("save the record of this boot", StateError):
            self._file.write(stored.model_dump(mode="json"))
