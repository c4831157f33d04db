"""File system helpers for the checks (modes, owners, paths, mounts), for live and recorded hosts.

Modes, owners and free space come from ``stat`` and ``df``, so that a recorded host answers like a live one.
"""

from __future__ import annotations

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


async def file_facts(context: CheckContext, path: str, *, follow: bool = False) -> FileFacts | None:
    """Kind, mode and owner of what is at a path; ``None`` when nothing is there. Raises ``CannotTellError``."""
    exists = present(context.view, path)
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


def present(view: HostView, path: str) -> bool:
    """Whether the path exists, counting dangling symbolic links. Raises ``CannotTellError``."""
    try:
        parent, _, name = path.rstrip("/").rpartition("/")
        (view.path(parent or "/") / name).lstat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError as error:
        raise CannotTellError(f"{path} cannot be looked at: {error.strerror or error}") from None
    return True


def resolved(view: HostView, path: str) -> str:
    """The path on that host with all links followed."""
    real = local_path(view, path)
    return os.path.realpath(real) if view.live else "/" + str(real.relative_to(view.root)).removeprefix(".")


def nearest(view: HostView, path: str) -> str:
    """The path itself, or the nearest directory above it that is there."""
    while path not in {"", "/"} and not view.exists(path):
        path = path.rpartition("/")[0]
    return path or "/"


def container_mark(view: HostView) -> str | None:
    """The marker file of docker or podman, if the checked host is a container."""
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


def mounts(view: HostView) -> list[Mount]:
    """What is mounted, in the kernel's order. Raises ``CannotTellError``."""
    text = view.text("/proc/mounts")
    if text is None:
        raise CannotTellError("/proc/mounts cannot be read")
    entries = []
    for line in text.splitlines():
        fields = [re.sub(r"\\([0-7]{3})", lambda m: chr(int(m[1], 8)), f) for f in line.split()]
        if len(fields) >= 4:
            entries.append(Mount(fields[0], fields[1], fields[2], tuple(fields[3].split(","))))
    return entries


def mount_of(table: list[Mount], path: str) -> Mount | None:
    """The mount that a path is on: the longest directory above it, of those the last."""
    above = [m for m in table if m.directory == "/" or f"{path}/".startswith(m.directory.rstrip("/") + "/")]
    longest = max((len(m.directory) for m in above), default=0)
    return next((m for m in reversed(above) if len(m.directory) == longest), None)


def shown(view: HostView, text: str) -> str:
    """Rewrites local paths in a text as paths of the checked host."""
    return text if view.live else text.replace(f"{view.root}/", "/").replace(str(view.root), "/")


def own_name(context: CheckContext, hostname: str, addresses: frozenset[str]) -> str:
    """This node's name, resolved as the planner does: from the settings, by peer address, or the host name."""
    settings = context.settings
    if settings is None:
        return hostname
    if settings.node.name:
        return settings.node.name
    mine = addresses | ({settings.node.address} if settings.node.address else set())
    return next((p.name for p in settings.cluster.peers if p.address in mine), hostname)


def local_path(view: HostView, path: str) -> Path:
    """The local path of a file of the checked host. Raises ``CannotTellError``."""
    try:
        return view.path(path)
    except OSError as error:
        raise CannotTellError(str(error)) from None
