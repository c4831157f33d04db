"""The specification of a conf key: its files, type, range, defaults and the releases that support it."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from kvtierd.mmc_conf.versions import MmcVersion

FileKind = Literal["meta", "local"]
FILE_NAME_BY_KIND: Mapping[FileKind, str] = {"meta": "mmc-meta.conf", "local": "mmc-local.conf"}
OTHER_KIND: Mapping[FileKind, FileKind] = {"meta": "local", "local": "meta"}

PREFIX = "ock.mmc."
UBSIO_PREFIX = "ubsio."

V1_0 = MmcVersion(1, 0, 0)
V1_0_1 = MmcVersion(1, 0, 1)
V1_0_2 = MmcVersion(1, 0, 2)
V1_1 = MmcVersion(1, 1, 0)
V1_1_3 = MmcVersion(1, 1, 3)
V1_2 = MmcVersion(1, 2, 0)
V1_2_1 = MmcVersion(1, 2, 1)
V1_3 = MmcVersion(1, 3, 0)
V1_5 = MmcVersion(1, 5, 0)
LAST_1_1 = MmcVersion(1, 1, 6)

INT32_MAX = 2**31 - 1


class ValueType(enum.Enum):
    """How MemCache reads a value."""

    URL = "address"
    METRICS_URL = "HTTP address"
    ENDPOINT = "ZeroMQ endpoint"
    SIZE = "size"
    INT = "integer"
    BOOL = "boolean"
    ENUM = "choice"
    PATH = "path"
    TEXT = "text"


@dataclass(frozen=True, slots=True)
class KeySpec:
    """The specification of one configuration key.

    Attributes:
        name: The key as it is written.
        kinds: The files that may contain it.
        type: How its value is read.
        since: The first release that knows it.
        until: The last one, or None.
        defaults: (first release, default value) pairs, oldest first. None: no default.
        low, high: The range of an integer, both included.
        choices: (first release, allowed values) pairs, oldest first.
        list_since: The first release that takes several choices, with colons between them.
        required: The releases in which MemCache refuses a file without it: from, to (None: still).
        hot_since: The first release that reloads it without a restart, by file.
        secret: The value itself must not be shown.
        case_sensitive: A choice must be in lower case.
        form: A regular expression that a text must match, and its description.
        max_bytes: The longest value.
        min_port: For addresses.
    """

    name: str
    kinds: tuple[FileKind, ...]
    type: ValueType
    since: MmcVersion = V1_0
    until: MmcVersion | None = None
    defaults: tuple[tuple[MmcVersion, str | None], ...] = ()
    low: int | None = None
    high: int | None = None
    choices: tuple[tuple[MmcVersion, tuple[str, ...]], ...] = ()
    list_since: MmcVersion | None = None
    required: tuple[MmcVersion, MmcVersion | None] | None = None
    hot_since: Mapping[FileKind, MmcVersion] | None = None
    secret: bool = False
    form: tuple[str, str] | None = None
    case_sensitive: bool = False
    max_bytes: int | None = None
    min_port: int = 1025

    def is_known_in(self, version: MmcVersion) -> bool:
        return self.since <= version and (self.until is None or version <= self.until)

    def default_in(self, version: MmcVersion) -> str | None:
        return _value_for_version(self.defaults, version, None)

    def choices_in(self, version: MmcVersion) -> tuple[str, ...]:
        return _value_for_version(self.choices, version, ())

    def takes_list_in(self, version: MmcVersion) -> bool:
        return self.list_since is not None and self.list_since <= version

    def is_required_in(self, version: MmcVersion) -> bool:
        """Returns whether this release refuses a file without the conf key."""
        if self.required is None:
            return False
        first, last = self.required
        return first <= version and (last is None or version <= last)

    def is_hot_reloaded_in(self, kind: FileKind, version: MmcVersion) -> bool:
        """Returns whether this release reloads the conf key from this file without a restart."""
        first = (self.hot_since or {}).get(kind)
        return first is not None and first <= version


def _value_for_version[T](steps: tuple[tuple[MmcVersion, T], ...], version: MmcVersion, default: T) -> T:
    """Returns the value of the last (release, value) pair that is not newer than ``version``, else ``default``."""
    latest = default
    for since, value in steps:
        if since <= version:
            latest = value
    return latest
