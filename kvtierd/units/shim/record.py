"""Reads and writes a shim's record, and defines the layout of the unit's runtime directory.

``UNIT/lock``         held (flock) as long as a shim supervises the unit; whoever holds it owns the rest
``UNIT/record.json``  who runs, since when, and how it ended; replaced atomically
``UNIT/control.sock`` the shim's socket (0600), newline JSON
``UNIT/output.fifo``  what the unit writes to
``UNIT/shim.err``     the shim's own stderr, normally empty

Record: ``version, unit_id, instance, pid, start_ticks, boot_id, shim_pid, shim_start_ticks, started_unix_seconds,
spec_digest, log_inode, log_offset, stop_signal, stop_timeout_seconds, watch, secret_files, seen, note, exit,
last_lines``. ``secret_files`` are paths: no secret is ever in a record.
``exit`` is ``null`` or ``{code, signal, at_unix_seconds, requested}``; code and signal are both ``null`` when nobody
saw the end.
Fields are only ever added: shims keep running through an upgrade.

Imports little on purpose, like all of the shim.
"""

from kvtierd.base import files
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import SHIM_RECORD
from kvtierd.errors import StateError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

RECORD = "record.json"
LOCK = "lock"
SOCKET = "control.sock"
FIFO = "output.fifo"
ERRORS = "shim.err"


def write_record(directory: str, record: dict[str, Any]) -> None:
    """Replaces the record atomically. Raises OSError (disk full, read-only)."""
    try:
        StateFile(f"{directory}/{RECORD}", SHIM_RECORD).write(record)
    except StateError as error:
        raise (error.__cause__ or error) from None


def read_record(directory: str) -> dict[str, Any] | None:
    """Returns the record, or ``None`` if it is missing or invalid."""
    return StateFile(f"{directory}/{RECORD}", SHIM_RECORD).load(_validate_record, None)


def _validate_record(record: dict[str, Any]) -> dict[str, Any]:
    """Returns the record. Raises ``KeyError`` if a required field is missing."""
    for name in ("unit_id", "instance", "pid", "start_ticks", "boot_id", "exit"):
        if name not in record:
            raise KeyError(name)
    return record


def try_lock(directory: str) -> int:
    """Takes the unit's lock without waiting, and returns its descriptor, or -1 if another process holds it."""
    return files.try_lock(f"{directory}/{LOCK}")
