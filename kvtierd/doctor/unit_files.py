"""Reads systemd unit files and drop-ins to find each effective value and the file that sets it.

systemd's own answer (``systemctl show``) does not say which file a value is from, and says nothing of a unit that
is not loaded.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvtierd.command_lines.unit_file import Unit, parse
from kvtierd.host.view import HostView

DIRECTORIES: Final = (
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
)
"""In order of precedence: a file overrides those of the same name in later directories."""


def read_unit(view: HostView, name: str, drop_in_directories: Iterable[str] = ()) -> Unit:
    """The unit of this name, with its drop-ins; ``drop_in_directories`` are further ones (``kvtier-.service.d``)."""
    file = next((f"{d}/{name}" for d in DIRECTORIES if view.exists(f"{d}/{name}")), None)
    drop_ins: dict[str, str] = {}
    for directory in DIRECTORIES:
        for below in (*drop_in_directories, f"{name}.d"):
            for entry in view.names(f"{directory}/{below}"):
                if entry.endswith(".conf"):
                    drop_ins.setdefault(entry, f"{directory}/{below}/{entry}")
    ordered = tuple(path for _, path in sorted(drop_ins.items()))
    paths = (file, *ordered) if file else ordered
    assignments = []
    for path in paths:
        assignments += parse(path, view.text(path) or "")
    return Unit(file, ordered, tuple(assignments))
