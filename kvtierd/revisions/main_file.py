"""A host's main settings file as revisions see it: its digest, its replacement, and the permission for that."""

import contextlib
import hashlib
import json
import tomllib
from pathlib import Path

from kvtierd.base.accounts import SETTINGS_FILE_MODE, new_settings_owner
from kvtierd.base.files import write_atomic
from kvtierd.settings.copies import FileCopy

PERMISSION_FILE = "allow-revisions"
_PERMISSION_TEXT = """\
While this file exists, whoever has the key of the cluster's CA can replace the settings of this host
with kvtierctl apply --cluster, and so is root here. kvtierctl revisions deny removes it.
"""


def digest_of(text: str) -> str:
    """Returns a digest of the file's values, whatever its comments and layout; of its text if that is not TOML.

    It is made with the secrets, so it must never be shown.
    """
    try:
        values: object = tomllib.loads(text.removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError:
        values = text
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()[:32]


def removes_peer(text: str | None, name: str) -> bool:
    """Returns whether the signed text lists the cluster's peers, and not this one."""
    with contextlib.suppress(tomllib.TOMLDecodeError, LookupError, TypeError):
        peers = tomllib.loads((text or "").removeprefix("\ufeff"))["cluster"]["peers"]
        return name not in [peer["name"] for peer in peers]
    return False


def text_of(copy: FileCopy) -> str:
    return copy.content.decode(errors="replace")


def with_text(copy: FileCopy, text: str, *, is_private: bool) -> FileCopy:
    """Returns the file with another text, which no user can read who could not read the old or the new one."""
    changes: dict[str, object] = {"content": text.encode()}
    if is_private:
        changes |= {"mode": 0o600, "acl": b""}
    elif copy.mode & 0o007:
        uid, gid = new_settings_owner() or (copy.uid, copy.gid)
        changes |= {"mode": SETTINGS_FILE_MODE, "uid": uid, "gid": gid}
    return copy.model_copy(update=changes)


def are_revisions_allowed(main_file: Path) -> bool:
    return main_file.with_name(PERMISSION_FILE).exists()


def allow_revisions(main_file: Path) -> None:
    """Lets revisions replace this file. Raises ``StateError``."""
    write_atomic(main_file.with_name(PERMISSION_FILE), _PERMISSION_TEXT.encode())


def deny_revisions(main_file: Path) -> None:
    """Ends that permission. Raises ``OSError``."""
    main_file.with_name(PERMISSION_FILE).unlink(missing_ok=True)
