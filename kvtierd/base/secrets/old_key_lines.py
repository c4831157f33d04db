"""Finds the lines of the gateway's key file that an upgrade must not turn into keys."""

import contextlib
import json
from pathlib import Path

from kvtierd.base.secrets.client_keys import MAX_FILE_BYTES, OldLines, read_client_keys
from kvtierd.base.secrets.files import read_private_file

RELAY_FILE = "relay.json"  # beside the list of workers
MAX_RELAY_FILE_BYTES = 16 * 1024**2
_UNREADABLE = (OSError, ValueError, LookupError, TypeError)


def find_old_lines(state_dir: Path) -> OldLines:
    """Returns those on record. Where a gateway has run without that record, they are the file's present lines.

    A daemon must call this before it plans, since a new gateway's files would look like those of an old one.
    """
    directory = state_dir / "gateway"
    with contextlib.suppress(*_UNREADABLE):
        recorded = json.loads(read_private_file(str(directory / RELAY_FILE), MAX_RELAY_FILE_BYTES))
        return OldLines(**recorded["old_lines"])
    with contextlib.suppress(*_UNREADABLE):
        if key_file := json.loads((directory / "smg.json").read_bytes())["api_key_file"]:
            return OldLines.of(read_private_file(key_file, MAX_FILE_BYTES))
    return OldLines()


def read_last_client_key(state_dir: Path, key_file: str) -> str:
    """Returns a key of this node's gateway, if possible one for all models. Raises ``OSError`` or ``ValueError``."""
    keys = read_client_keys(key_file, find_old_lines(state_dir)).keys
    return ([each for each in keys if not each.models] or keys)[-1].key
