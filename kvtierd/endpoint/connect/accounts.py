"""Decides whether a local process may use the pool: by its account, and by whether it is one of kvtierd's.

The account is a boundary. The look at the process only prevents accidents, since root can pass for anything.
"""

import dataclasses
import itertools
import json
import re
from pathlib import Path

from kvtierd.base.processes import SHIM_NAME, SLICE, Stat, ancestors

ACCOUNTS_FILE_NAME = "accounts.json"  # beside the endpoint's control socket
HOW_TO_ADMIT = "to admit it, add its user to [meta] client_users"
_OWN_SCRIPTS = {"kvtierd", "kvtierctl"}
_OWN_MODULES = {"kvtierd.daemon", "kvtierd.cli"}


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
    except OSError, ValueError, LookupError, TypeError:
        return None


def is_clearly_foreign(pid: int, conf_directory: str) -> bool:
    """Returns whether the process is in no service or container of a unit, and descends from no program of kvtierd."""
    try:
        if f"/{SLICE}/" in _read_process_file(pid, "cgroup") or _has_mounted(pid, conf_directory):
            return False
        lineage = ancestors(pid)
        is_whole = bool(lineage) and not lineage[-1].ppid  # or an ancestor is hidden
        return is_whole and not any(map(_runs_own_program, lineage))
    except OSError:  # one of the processes has just ended
        return False


def _has_mounted(pid: int, directory: str) -> bool:
    # The kernel writes these characters of a mount point in octal.
    escaped = re.sub(r"[ \t\n\\]", lambda found: f"\\{ord(found[0]):03o}", str(Path(directory)))
    return any(line.split(" ")[4] == escaped for line in _read_process_file(pid, "mountinfo").splitlines())


def _runs_own_program(process: Stat) -> bool:
    """Returns whether the process is a shim, or a Python whose script or module is kvtierd or kvtierctl."""
    if process.comm == SHIM_NAME:
        return True
    interpreter, *arguments = _read_process_file(process.pid, "cmdline").split("\0")
    if "python" not in Path(interpreter).name:
        return False
    for option, word in itertools.pairwise(["", *arguments]):
        if not word.startswith("-"):
            return word in _OWN_MODULES if option == "-m" else Path(word).name in _OWN_SCRIPTS
    return False


def _read_process_file(pid: int, name: str) -> str:
    return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
