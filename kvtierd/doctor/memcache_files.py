"""Finds and checks MemCache configuration files, given with ``--conf`` or named in a process's environment."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from kvtierd.base.openat import opener
from kvtierd.checks import CannotTellError, CheckContext, Outcome, fail, note, unknown, warn
from kvtierd.doctor.host_files import local_path, present, shown
from kvtierd.doctor.processes import CONF_VARIABLES, Process
from kvtierd.errors import KvtierError
from kvtierd.host.view import HostView
from kvtierd.memcache.conf_files import MAX_FILE_BYTES, check_conf_file, kind_of
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.mmc_conf.problems import ConfProblem, PathInfo, PathLookup, check_conf_path
from kvtierd.mmc_conf.rules import METRICS_URL
from kvtierd.mmc_conf.values import LOG_PATH
from kvtierd.plan.series import detect_series

ASSUMED_VERSION = "1.3.0"
_SHOWN = 50
_SHOWN_OF_FILE = 12
_JSON_NAMES = {"metrics_url": METRICS_URL, "log_path": LOG_PATH}


class ConfFile(NamedTuple):
    """A file to check. ``place`` is the path shown to the operator, ``path`` the local one.

    ``kind`` is ``None`` when neither content nor name tells what it is. ``link`` is the path on the host where it may be a
    symbolic link that ``path`` has followed already.
    """

    place: str
    path: Path
    kind: str | None
    link: str | None = None


def named_confs(context: CheckContext) -> list[ConfFile]:
    """The files given with ``--conf``."""
    return [
        ConfFile(shown(context.view, str(path)), path.absolute(), kind_of(path.absolute(), opener))
        for path in context.confs
    ]


def confs_of(view: HostView, found: Iterable[Process]) -> list[tuple[Process, str, ConfFile]]:
    """Process, variable and file for each MemCache file that a running process's environment names."""
    confs = []
    for process in found:
        for variable, kind in CONF_VARIABLES.items():
            path = (process.env or {}).get(variable, "")
            if path.startswith("/"):
                # In a container the path is one of its own root.
                own = f"/proc/{process.pid}/root{path}"
                place = own if view.exists(own) else path
                link = None if view.live else place
                confs.append((process, variable, ConfFile(path, local_path(view, place), kind, link)))
    return confs


def local_path_unresolved(view: HostView, path: str) -> Path:
    """The local path without resolving the last component, so that a symbolic link can be detected."""
    parent, _, name = path.rpartition("/")
    return local_path(view, parent or "/") / name


def lookup(view: HostView) -> PathLookup:
    """Looks up paths of the host, the path itself not followed."""

    def look(path: str) -> PathInfo:
        try:
            at = local_path_unresolved(view, path)
            target = shown(view, str(view.path(path))) if at.is_symlink() else None
            return PathInfo(exists=view.exists(path), symlink_target=target)
        except (CannotTellError, OSError, ValueError, RuntimeError):
            return PathInfo(exists=False)

    return look


async def memcache_target(context: CheckContext) -> tuple[str, bool]:
    """The MemCache that will read the files, and whether all sizes align to 1 GB (A3).

    The version is as the settings say, as installed, else the newest known one. Files can be checked without an inventory.
    """
    settings = context.settings
    try:
        inventory = await context.inventory()
    except CannotTellError:
        inventory = None
    version = settings.meta.version if settings is not None else None
    series = settings.node.series if settings is not None else "auto"
    if inventory is not None:
        version = version or next(
            (i.memcache_version for i in inventory.memcache if i.memcache_version), None
        )
        series = (detect_series(inventory.npus).series or "auto") if series == "auto" else series
    return version or ASSUMED_VERSION, series == "A3"


def is_memcache_file(conf: ConfFile) -> bool:
    """Whether it contains a MemCache key. Other files are never quoted, since any user's process can name any file."""
    return any(key.lower().startswith(("ock.", "ubsio.")) for key in values(conf))


def check_file(view: HostView, conf: ConfFile, version: str, *, a3: bool) -> list[Outcome]:
    """The problems of one file, as ``kvtierctl conf check`` reports them. Blocking."""
    if conf.kind is None:
        return [unknown(f"{conf.place}: neither its content nor its name tells what it is")]
    if not conf.path.exists() and not conf.path.is_symlink():
        return [fail(f"{conf.place} does not exist")]
    look = lookup(view)
    try:
        problems = check_conf_file(conf.path, conf.kind, version, look=look, a3=a3, opener=opener)
        problems = (*(check_conf_path(conf.link, look) if conf.link else ()), *problems)
    except KvtierError as error:
        return [unknown(f"{conf.place}: {shown(view, error.message)}", error.hint)]
    outcomes = [_outcome(view, conf, problem) for problem in problems]
    outcomes.sort(key=lambda outcome: outcome.severity != "fail")
    rest = len(outcomes) - _SHOWN_OF_FILE
    return outcomes if rest <= 0 else [*outcomes[:_SHOWN_OF_FILE], fail(f"{conf.place}: {rest} more")]


def _outcome(view: HostView, conf: ConfFile, problem: ConfProblem) -> Outcome:
    at = f"{conf.place}:{problem.line}" if problem.line else conf.place
    key = f"{problem.key}: " if problem.key and problem.key not in problem.message else ""
    text = f"{at}: {key}{shown(view, problem.message)}"
    return fail(text, problem.hint) if problem.severity == "error" else warn(text, problem.hint)


def merge_outcomes(outcomes: list[Outcome], good: str) -> Outcome:
    """Merges outcomes: the worst severity, a limited number of its messages, and a count of the others."""
    for severity, make in (("fail", fail), ("warn", warn), ("unknown", unknown), ("note", note)):
        chosen = [o.found for o in outcomes if o.severity == severity]
        if not chosen:
            continue
        rest = len(outcomes) - min(len(chosen), _SHOWN)
        text = "; ".join(chosen[:_SHOWN]) + (f"; and {rest} more" if rest else "")
        first = next(o for o in outcomes if o.severity == severity)
        return make(text, first.fix if len(chosen) == 1 else "")
    return Outcome("ok", good)


def values(conf: ConfFile) -> dict[str, str]:
    """Key -> value of a readable file, the names of SGLang's JSON as in a conf file; empty when it is not readable."""
    try:
        with open(conf.path, "rb", opener=opener) as stream:
            data = stream.read(MAX_FILE_BYTES)
    except OSError:
        return {}
    if conf.kind in {"sglang-meta", "sglang-storage"}:
        try:
            read = json.loads(data)
        except ValueError:
            return {}
        items: dict[str, object] = read if isinstance(read, dict) else {}
        return {_JSON_NAMES.get(name, name): str(value) for name, value in items.items()}
    return {entry.key: entry.value.partition("#")[0].strip() for entry in parse_conf(data).entries}


def is_link(view: HostView, path: str) -> bool:
    """Whether the path itself is a symbolic link: links above it MemCache follows (tried with 1.3.0)."""
    return present(view, path) and local_path_unresolved(view, path.rstrip("/")).is_symlink()
