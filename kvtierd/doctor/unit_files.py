"""Reads systemd unit files and drop-ins to find each effective value and the file that sets it.

systemd's own answer (``systemctl show``) does not say which file a value is from, and says nothing of a unit that
is not loaded.
"""

from collections.abc import Iterable
from typing import Final

from kvtierd.command_lines.unit_file import Unit, parse
from kvtierd.host.view import HostView

UNIT_DIRECTORIES: Final = (
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
)
"""In order of precedence: a file overrides those of the same name in later directories."""


def read_unit(view: HostView, name: str, drop_in_directories: Iterable[str] = ()) -> Unit:
    """Reads a systemd unit's file and drop-ins, and returns their assignments in the order in which they apply.

    A unit that is not installed has ``None`` as its file. An unreadable file counts as empty.

    ``drop_in_directories`` are searched beside the unit's own, such as ``kvtier-.service.d``.
    """
    file = next((f"{d}/{name}" for d in UNIT_DIRECTORIES if view.exists(f"{d}/{name}")), None)
    drop_ins: dict[str, str] = {}
    for directory in UNIT_DIRECTORIES:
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
