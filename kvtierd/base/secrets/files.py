"""Generates secrets and reads them from private files. The secret is the file's last word.

Imports little on purpose: the shim of a unit reads them too.
"""

import os
import stat

from kvtierd.base.openat import strict_opener

MASK = "***"
MAX_BYTES = 4096
MIN_SECRET_CHARS = 16
# The characters allowed in "Authorization: Bearer".
_LETTERS = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~+/=")


def new_secret() -> str:
    """Returns 256 random bits as letters, digits, ``-`` and ``_``.

    It begins with a letter: it must be mistaken neither for an option nor, in YAML, for a number.
    """
    import secrets  # not for the shims

    return "k" + secrets.token_urlsafe(32)


def read_secret(path: str) -> str:
    """Returns the secret in this file, which is the last word.

    Raises:
        OSError: it cannot be read, or is a link or no file at all.
        ValueError: it is not a private file with a secret in it; the text says what it is, never what it holds.
    """
    words = read_private_file(path).split()
    if not words or not is_secret(words[-1]):
        raise ValueError("its last word is not a secret")
    return words[-1]


def existing_secret(path: str, before: str, after: str) -> str | None:
    """Returns the secret of a private file that holds exactly ``before``, a secret and ``after``; else ``None``."""
    try:
        text = read_private_file(path)
    except OSError, ValueError:
        return None
    secret = text[len(before) : len(text) - len(after)]
    return secret if text == before + secret + after and is_secret(secret) else None


def is_secret(word: str) -> bool:
    """Returns whether the word is long enough for a secret and has only the characters of a bearer token."""
    return len(word) >= MIN_SECRET_CHARS and set(word) <= _LETTERS


def read_private_file(path: str, max_bytes: int = MAX_BYTES) -> str:
    """Returns the text of a real file. Raises ``ValueError`` if others can use the file or it is too long.

    The file belongs to the user of a unit, who might put a link to somebody else's file in its place.
    """
    with open(path, "rb", buffering=0, opener=strict_opener) as stream:
        mode = stat.S_IMODE(os.fstat(stream.fileno()).st_mode)
        if mode & 0o077:
            raise ValueError(f"its mode {mode:04o} lets others use it")
        data = stream.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise ValueError(f"it is longer than {max_bytes} bytes")
    return data.decode(errors="replace")
