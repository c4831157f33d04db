"""Finds ``[paths] runtime`` in settings that are not valid, so that kvtierctl still reaches the daemon that runs."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from pathlib import Path

from kvtierd.settings.load import MAX_FILE_BYTES, _drop_ins
from kvtierd.settings.model import PathsSettings

_HEADER = re.compile(r"""\s*(?:\[+\s*["']?([\w.-]+)|(\w+)\])""")
_PAIR = re.compile(r"""(?:^|[.{,])\s*["']?(\w+)["']?[\s=:]+(?:"([^"]*)|'([^']*)|([^\s#,{}]*))""")


def find_runtime_dir(file: Path, environment: Mapping[str, str]) -> Path | None:
    """The runtime directory that these settings intend; ``None`` if it cannot be determined.

    Reads line by line and accepts misspelled names. Falling back to the default because of a typo in this very key,
    or for a file that holds no settings at all, could send ``stop`` to another daemon.
    """
    found = ""
    for path in (file, *_drop_ins(file)):
        try:
            with path.open(encoding="utf-8-sig", errors="replace") as stream:
                lines = stream.read(MAX_FILE_BYTES).splitlines()
        except OSError:
            return None
        section = ""
        for line in lines:
            if header := _HEADER.match(line):
                section = header[1] or header[2]
                if _resembles(section, "pool"):  # the one section that all settings have
                    found = found or PathsSettings().runtime
            elif not line.lstrip().startswith("#") and not section.startswith("engine"):
                for key, *forms in _PAIR.findall(line.partition(" #")[0]):
                    value = "".join(forms)
                    if _resembles(key, "runtime") and (value.startswith("/") or _resembles(section, "paths")):
                        found = value or "."
    found = environment.get("KVTIERD_PATHS__RUNTIME") or found
    return Path(found) if found.startswith("/") else None


def _resembles(word: str, name: str) -> bool:
    return bool(difflib.get_close_matches(word.lower(), [name], cutoff=0.7))
