"""Looks up conf keys in their table, and suggests the nearest one for a misspelt name."""

import difflib
import unicodedata
from collections.abc import Iterable
from functools import cache

from kvtierd.mmc_conf.keys import CONF_KEYS
from kvtierd.mmc_conf.keyspec import PREFIX, UBSIO_PREFIX, FileKind, KeySpec
from kvtierd.mmc_conf.versions import MmcVersion

_MAX_COMPARED_CHARS = 200
# Letters of other scripts that look like Latin ones and occur in keys.
_LOOKALIKES = str.maketrans("аеорсухкмтвіѕԁɡοαερκνιυ", "aeopcyxkmtbisdgoaepkviu")
_TABLE = {(kind, spec.name): spec for spec in CONF_KEYS for kind in spec.kinds}


def find_key_spec(kind: FileKind, name: str) -> KeySpec | None:
    """Returns the spec of a conf key in this kind of file, in any release; ``None`` if there is none."""
    return _TABLE.get((kind, name))


@cache
def supported_key_specs(kind: FileKind, version: MmcVersion) -> tuple[KeySpec, ...]:
    """Returns the specs of all conf keys that this file may have in this release, in the table's order."""
    return tuple(spec for (of, _), spec in _TABLE.items() if of == kind and spec.is_known_in(version))


def has_known_prefix(name: str) -> bool:
    """Returns whether the name begins with ``ock.mmc.`` or ``ubsio.``; MemCache 1.2 and later silently drop others."""
    return name.startswith((PREFIX, UBSIO_PREFIX))


def nearest_key(name: str, kind: FileKind, version: MmcVersion) -> str | None:
    """Returns the known conf key that was probably meant, or ``None``.

    Case, quotes, invisible and look-alike characters, hyphens for underscores and a missing or misspelt prefix do
    not count as differences.
    """
    return find_nearest_name(name, (spec.name for spec in supported_key_specs(kind, version)))


def find_nearest_name(name: str, known: Iterable[str], min_similarity: float = 0.72) -> str | None:
    """Returns the name in ``known`` that is most like ``name``; ``None`` if none is similar enough.

    Case, the prefix ``ock.mmc.`` and common typing mistakes are ignored, and of several words only the last counts.
    """
    wanted = _normalise(name)
    if not wanted:
        return None
    by_plain: dict[str, str] = {}
    for candidate in known:
        by_plain.setdefault(_normalise(candidate), candidate)
    if wanted in by_plain:
        return by_plain[wanted]
    close = difflib.get_close_matches(wanted, by_plain, n=1, cutoff=min_similarity)
    return by_plain[close[0]] if close else None


def _normalise(name: str) -> str:
    """Returns a conf key for comparison: in lower case, without its prefix and common typing mistakes."""
    words = unicodedata.normalize("NFKC", name[:_MAX_COMPARED_CHARS]).split()
    text = words[-1].lower().translate(_LOOKALIKES) if words else ""  # the last word: "export KEY"
    text = "".join(c for c in text.replace("-", "_") if c.isalnum() or c in "._")
    for prefix in (PREFIX, "ock.", "mmc."):
        text = text.removeprefix(prefix)
    return text
