"""File system helpers for the checks (modes, owners, paths, mounts), for live and recorded hosts.

Modes, owners and free space come from ``stat`` and ``df``, so that a recorded host answers like a live one.
"""

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.checks import CannotTellError, CheckContext
from kvtierd.host.view import HostView

CONTAINER_MARKS: Final = ("/.dockerenv", "/run/.containerenv")


class FileFacts(NamedTuple):
    """The type, mode and owner of a file. ``mode`` has the twelve permission bits."""

    kind: str
    mode: int
    user: str
    group: str

    @property
    def is_link(self) -> bool:
        return self.kind == "symbolic link"


async def stat_file(context: CheckContext, path: str, *, follow: bool = False) -> FileFacts | None:
    """Runs ``stat`` and returns kind, mode and owner; ``None`` if nothing is there. Raises ``CannotTellError``."""
    exists = path_exists(context.view, path)
    if not exists and context.view.live:
        return None
    words = ("stat", "-L") if follow else ("stat",)
    result = await context.run(*words, "-c", "%a %U %G %F", path)
    match = re.fullmatch(r"([0-7]{1,5}) (\S+) (\S+) (.+)", result.stdout.strip())
    # A recorded host loses its empty directories in git and in many copies; the recorded stat still shows them.
    if not exists and not (match and match[4] == "directory"):
        return None
    if not result.ok or not match:
        raise CannotTellError(result.describe() or f"stat said {result.stdout[:80]!r} of {path}")
    return FileFacts(match[4], int(match[1], 8), match[2], match[3])


def path_exists(view: HostView, path: str) -> bool:
    """Returns whether the path exists, counting dangling symbolic links. Raises ``CannotTellError``."""
    try:
        parent, _, name = path.rstrip("/").rpartition("/")
        (view.path(parent or "/") / name).lstat()
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError as error:
        raise CannotTellError(f"{path} cannot be looked at: {error.strerror or error}") from None
    return True


def resolve_links(view: HostView, path: str) -> str:
    """Returns the path on the checked host with all symbolic links followed."""
    real = local_path(view, path)
    return os.path.realpath(real) if view.live else "/" + str(real.relative_to(view.root)).removeprefix(".")


def nearest_existing_path(view: HostView, path: str) -> str:
    """Returns the path if it exists, else its nearest existing parent."""
    while path not in {"", "/"} and not view.exists(path):
        path = path.rpartition("/")[0]
    return path or "/"


def container_mark(view: HostView) -> str | None:
    """Returns the marker file of docker or podman if the checked host is a container, else ``None``."""
    return next((mark for mark in CONTAINER_MARKS if view.exists(mark)), None)


class Mount(NamedTuple):
    """One parsed line of /proc/mounts."""

    device: str
    directory: str
    kind: str
    options: tuple[str, ...]

    @property
    def read_only(self) -> bool:
        return "ro" in self.options


def read_mounts(view: HostView) -> list[Mount]:
    """Returns the entries of /proc/mounts in order. Raises ``CannotTellError`` if the file is unreadable."""
    text = view.text("/proc/mounts")
    if text is None:
        raise CannotTellError("/proc/mounts cannot be read")
    entries = []
    for line in text.splitlines():
        fields = [re.sub(r"\\([0-7]{3})", lambda m: chr(int(m[1], 8)), f) for f in line.split()]
        if len(fields) >= 4:
            entries.append(Mount(fields[0], fields[1], fields[2], tuple(fields[3].split(","))))
    return entries


def find_mount(table: list[Mount], path: str) -> Mount | None:
    """Returns the mount that a path is on: the deepest above the path, and the last of equally deep mounts."""
    above = [m for m in table if m.directory == "/" or f"{path}/".startswith(m.directory.rstrip("/") + "/")]
    longest = max((len(m.directory) for m in above), default=0)
    return next((m for m in reversed(above) if len(m.directory) == longest), None)


def strip_recording_root(view: HostView, text: str) -> str:
    """Returns the text with a recorded host's root removed from its paths; unchanged for a live host."""
    return text if view.live else text.replace(f"{view.root}/", "/").replace(str(view.root), "/")


def local_path(view: HostView, path: str) -> Path:
    """Returns where this process finds a file of the checked host. Raises ``CannotTellError``."""
    try:
        return view.path(path)
    except OSError as error:
        raise CannotTellError(str(error)) from None
