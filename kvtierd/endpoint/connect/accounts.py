"""Decides whether a local process may use the pool: by its account, and by whether it is one of kvtierd's.

The account is a boundary. The look at the process only prevents accidents, since root can pass for anything.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterator
from pathlib import Path

ACCOUNTS_FILE_NAME = "accounts.json"  # beside the endpoint's control socket
HOW_TO_ADMIT = "to admit it, add its user to [meta] client_users"
_OWN_SLICE = "/kvtierd.slice/"
_OWN_PROGRAM = re.compile(r"(.*/)?(kvtierd|kvtierctl)|kvtierd\.(daemon|cli)")
_SHIM_NAME = "kvtierd-shim"
_WORDS_UP_TO_PROGRAM = 4  # as in python -P -m kvtierd.daemon


@dataclasses.dataclass(frozen=True, slots=True)
class PoolAccounts:
    """Who may use the pool, as the daemon last wrote it.

    Attributes:
        uids: kvtierd's accounts, whose processes must be units or verbs.
        client_uids: Those of ``[meta] client_users``, with any process.
        conf_directory: The container of each unit that uses the pool has it mounted.
        is_incomplete: A unit's container is starting, and its account may not be known yet.
    """

    uids: tuple[int, ...]
    client_uids: tuple[int, ...]
    conf_directory: str
    is_incomplete: bool = False

    def encode(self) -> bytes:
        return json.dumps(dataclasses.asdict(self)).encode()


def read_accounts(path: Path) -> PoolAccounts | None:
    """Returns the file's content; ``None`` without a usable file, as in a trial, which has no daemon."""
    try:
        values = json.loads(path.read_bytes())
        return PoolAccounts(**{field.name: values[field.name] for field in dataclasses.fields(PoolAccounts)})
    except (OSError, ValueError, LookupError, TypeError):
        return None


def is_clearly_foreign(pid: int, conf_directory: str) -> bool:
    """Returns whether the process is in no service or container of a unit, and descends from no program of kvtierd."""
    try:
        if _OWN_SLICE in _read_process_file(pid, "cgroup") or _has_mounted(pid, conf_directory):
            return False
        return not any(map(_runs_own_program, _lineage(pid)))
    except OSError:  # an ancestor has just ended, or is hidden
        return False


def _has_mounted(pid: int, directory: str) -> bool:
    # The kernel writes these characters of a mount point in octal.
    escaped = re.sub(r"[ \t\n\\]", lambda found: f"\\{ord(found[0]):03o}", str(Path(directory)))
    return any(line.split(" ")[4] == escaped for line in _read_process_file(pid, "mountinfo").splitlines())


def _lineage(pid: int) -> Iterator[int]:
    """Yields the process, its parent, and so on."""
    while pid:
        yield pid
        pid = int(_read_process_file(pid, "stat").rpartition(")")[2].split()[1])


def _runs_own_program(pid: int) -> bool:
    if _read_process_file(pid, "comm").strip() == _SHIM_NAME:
        return True
    words = _read_process_file(pid, "cmdline").split("\0")[:_WORDS_UP_TO_PROGRAM]
    return any(map(_OWN_PROGRAM.fullmatch, words))


def _read_process_file(pid: int, name: str) -> str:
    return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
