"""Lists the supported MemCache releases and resolves a version string to one of them."""

import math
import re
from typing import NamedTuple

from kvtierd.errors import ConfError


class MmcVersion(NamedTuple):
    """A release of MemCache: ``str(MmcVersion(1, 3, 0)) == "1.3.0"``. Ordered by age."""

    major: int
    minor: int
    patch: int = 0

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}.{self.patch}"


GATED_VERSIONS = frozenset({"1.3.0"})  # those with whose frames the reuse gate is tested
ADMITTED_MARK = (
    "+admitted"  # in the endpoint's file of versions, behind one that the operator has admitted to the gate
)
KNOWN_VERSIONS: tuple[MmcVersion, ...] = (
    *(MmcVersion(1, 0, patch) for patch in range(5)),
    *(MmcVersion(1, 1, patch) for patch in range(7)),
    *(MmcVersion(1, 2, patch) for patch in range(2)),
    MmcVersion(1, 3, 0),
)
"""Every release on PyPI that the key table was made from, oldest first."""
DESCRIBED_VERSION = MmcVersion(1, 5, 0)
"""The newest release in the key table. Its parser was not run: the table has only what vllm-ascend's manual says of it."""

_VERSION = re.compile(r"\s*v?(\d{1,4})\.(\d{1,4})(?:\.(\d{1,4}))?(?:[-.+]?[A-Za-z][\w.+-]*)?\s*")


def resolve_version(text: str | MmcVersion, *, assume: str | None = None) -> MmcVersion:
    """Returns the MemCache release whose keys stand for ``text``: the newest known one that is not newer.

    "1.3" means the newest patch of 1.3. Besides ``KNOWN_VERSIONS``, the keys of 1.5.0 are known.

    Args:
        text: A version as ``importlib.metadata`` gives it: "1.3.0", "1.3", "1.2.1.post1".
        assume: The known version to use when ``text`` is no version, or older than all known ones.

    Raises:
        ConfError: ``conf.version``: not a version, or too old, and ``assume`` does not help.
    """
    if match := _VERSION.fullmatch(str(text)):
        wanted = (int(match[1]), int(match[2]), int(match[3]) if match[3] else math.inf)
        if not_newer := [known for known in (*KNOWN_VERSIONS, DESCRIBED_VERSION) if known <= wanted]:
            return not_newer[-1]
    if assume is not None:
        return resolve_version(assume)
    raise ConfError(
        f"MemCache {str(text)!r} is not a version that kvtierd knows; it works with {KNOWN_VERSIONS[0]} and later",
        why="MemCache refuses to start because of a key that it does not know",
        hint=f"install MemCache {KNOWN_VERSIONS[-1]}, or name the version whose keys to use",
        code="conf.version",
    )


def is_newer_than_known(version: str) -> bool:
    """Returns whether this is a later release than all ``KNOWN_VERSIONS``; false if it is no version."""
    match = _VERSION.fullmatch(version)
    return match is not None and tuple(map(int, match.groups("0"))) > KNOWN_VERSIONS[-1]


def format_pip_requirements(version: str) -> str:
    """Returns the shell words with which pip installs this MemCache, and a MemFabric of the same minor version.

    Before 1.3, MemCache sets no upper bound, so pip alone would take the newest MemFabric.
    """
    minor_version = ".".join(version.split(".")[:2])
    return f"memcache-hybrid=={version} 'memfabric-hybrid=={minor_version}.*'"
