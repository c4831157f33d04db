"""Finds and checks MemCache configuration files, given with ``--conf`` or named in a process's environment."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from kvtierd.base.openat import opener
from kvtierd.checks import CannotTellError, CheckContext, Outcome, fail, note, unknown, warn
from kvtierd.doctor.host_files import local_path, path_exists, strip_recording_root
from kvtierd.doctor.processes import CONF_VARIABLES, Process
from kvtierd.errors import KvtierError
from kvtierd.host.view import HostView
from kvtierd.memcache.conf_files import MAX_FILE_BYTES, check_conf_file, detect_file_kind
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.mmc_conf.problems import ConfProblem, PathInfo, PathLookup, check_conf_path
from kvtierd.mmc_conf.rules import METRICS_URL
from kvtierd.mmc_conf.values import LOG_PATH
from kvtierd.plan.series import detect_series

ASSUMED_VERSION = "1.3.0"
_MAX_MERGED_MESSAGES = 50
_MAX_PROBLEMS_PER_FILE = 12
_CONF_KEY_BY_JSON_NAME = {"metrics_url": METRICS_URL, "log_path": LOG_PATH}


class ConfFile(NamedTuple):
    """A file to check.

    Attributes:
        place: The path that the operator is shown.
        path: Where this process reads it, which differs for a container or a recorded host.
        kind: ``None`` when neither content nor name tells what it is.
        link: Its path on a recorded host. There ``path`` has symbolic links resolved, so this one is checked for them.
    """

    place: str
    path: Path
    kind: str | None
    link: str | None = None


def given_conf_files(context: CheckContext) -> list[ConfFile]:
    """Returns the files given with ``--conf``, each with its detected kind."""
    return [
        ConfFile(
            strip_recording_root(context.view, str(path)),
            path.absolute(),
            detect_file_kind(path.absolute(), opener),
        )
        for path in context.confs
    ]


def find_process_confs(view: HostView, processes: Iterable[Process]) -> list[tuple[Process, str, ConfFile]]:
    """Returns process, variable and file for each MemCache file that a running process's environment names.

    Relative paths are left out. Processes that name the same file by the same path get the same ``ConfFile``.
    """
    confs = []
    by_identity: dict[object, ConfFile] = {}
    for process in processes:
        for variable, kind in CONF_VARIABLES.items():
            path = (process.env or {}).get(variable, "")
            if path.startswith("/"):
                conf = _conf_of_process(view, process.pid, path, kind)
                confs.append((process, variable, by_identity.setdefault(_identify_file(conf), conf)))
    return confs


def _identify_file(conf: ConfFile) -> object:
    """Returns a value that is equal for one file, through whichever process's root it is reached."""
    try:
        file = conf.path.stat()
    except OSError:
        return conf
    return conf.place, conf.kind, conf.path.is_symlink(), file.st_dev, file.st_ino


def _conf_of_process(view: HostView, pid: int, path: str, kind: str) -> ConfFile:
    """Returns the file that a process names, below the process's own root if it exists there."""
    # A process in a container names a path below its own root.
    below_process_root = f"/proc/{pid}/root{path}"
    host_path = below_process_root if view.exists(below_process_root) else path
    link = None if view.live else host_path
    return ConfFile(path, local_path(view, host_path), kind, link)


def local_path_unresolved(view: HostView, path: str) -> Path:
    """Returns the local path without resolving its last component, so that a symbolic link can be detected."""
    parent, _, name = path.rpartition("/")
    return local_path(view, parent or "/") / name


def make_path_lookup(view: HostView) -> PathLookup:
    """Returns a function that tells whether a path of the host exists, and its target if it is a symbolic link."""

    def inspect_path(path: str) -> PathInfo:
        """Returns whether the path exists and its target if it is a link. After an error it counts as missing."""
        try:
            unresolved = local_path_unresolved(view, path)
            target = strip_recording_root(view, str(view.path(path))) if unresolved.is_symlink() else None
            return PathInfo(exists=view.exists(path), symlink_target=target)
        except CannotTellError, OSError, ValueError, RuntimeError:
            return PathInfo(exists=False)

    return inspect_path


async def memcache_target(context: CheckContext) -> tuple[str, bool]:
    """Returns the version of the MemCache that will read the files, and whether all sizes align to 1 GB (A3).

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
        installed = [install.memcache_version for install in inventory.memcache if install.memcache_version]
        if not version and installed:
            version = installed[0]
        if series == "auto":
            series = detect_series(inventory.npus).series or "auto"
    return version or ASSUMED_VERSION, series == "A3"


def is_memcache_file(conf: ConfFile) -> bool:
    """Returns whether the file has any key that begins with ``ock.`` or ``ubsio.``; false if it is unreadable.

    Other files are never quoted, since any user's process can name any file.
    """
    return any(key.lower().startswith(("ock.", "ubsio.")) for key in read_conf_values(conf))


def check_file(view: HostView, conf: ConfFile, version: str, *, a3: bool) -> list[Outcome]:
    """Returns a limited number of the file's problems, failures first, as ``kvtierctl conf check`` finds them.

    A missing file gives one failure, and a file of unknown kind one unknown outcome. Blocks while it reads the file.
    """
    if conf.kind is None:
        return [unknown(f"{conf.place}: neither its content nor its name tells what it is")]
    if not conf.path.exists() and not conf.path.is_symlink():
        return [fail(f"{conf.place} does not exist")]
    look = make_path_lookup(view)
    try:
        problems = check_conf_file(conf.path, conf.kind, version, look_up_path=look, a3=a3, opener=opener)
        if conf.link:
            problems = (*check_conf_path(conf.link, look), *problems)
    except KvtierError as error:
        return [unknown(f"{conf.place}: {strip_recording_root(view, error.message)}", error.hint)]
    outcomes = [_problem_outcome(view, conf, problem) for problem in problems]
    outcomes.sort(key=lambda outcome: outcome.severity != "fail")  # failures first
    omitted_count = len(outcomes) - _MAX_PROBLEMS_PER_FILE
    if omitted_count <= 0:
        return outcomes
    worst_omitted = outcomes[_MAX_PROBLEMS_PER_FILE]
    return [
        *outcomes[:_MAX_PROBLEMS_PER_FILE],
        Outcome(worst_omitted.severity, f"{conf.place}: {omitted_count} more"),
    ]


def _problem_outcome(view: HostView, conf: ConfFile, problem: ConfProblem) -> Outcome:
    """Returns a failure for an error in a file and a warning otherwise, with the problem's place and hint."""
    location = f"{conf.place}:{problem.line}" if problem.line else conf.place
    key = f"{problem.key}: " if problem.key and problem.key not in problem.message else ""
    text = f"{location}: {key}{strip_recording_root(view, problem.message)}"
    return fail(text, problem.hint) if problem.severity == "error" else warn(text, problem.hint)


def merge_outcomes(outcomes: list[Outcome], good: str) -> Outcome:
    """Merges outcomes: the worst severity, a limited number of its messages, and a count of the others.

    The fix is kept only if a single outcome has that severity. ``good`` is the text if there is no fault or note.
    """
    for severity, make in (("fail", fail), ("warn", warn), ("unknown", unknown), ("note", note)):
        worst = [outcome for outcome in outcomes if outcome.severity == severity]
        if not worst:
            continue
        messages = [outcome.found for outcome in worst[:_MAX_MERGED_MESSAGES]]
        omitted_count = len(outcomes) - len(messages)
        if omitted_count:
            messages.append(f"and {omitted_count} more")
        fix = worst[0].fix if len(worst) == 1 else ""
        return make("; ".join(messages), fix)
    return Outcome("ok", good)


def read_conf_values(conf: ConfFile) -> dict[str, str]:
    """Returns the file's values by conf key; none if the file is unreadable.

    The names in SGLang's JSON that kvtierd checks become conf keys. In other files, a value is cut at ``#``.
    """
    try:
        with open(conf.path, "rb", opener=opener) as stream:
            data = stream.read(MAX_FILE_BYTES)
    except OSError:
        return {}
    if conf.kind in {"sglang-meta", "sglang-storage"}:
        try:
            document = json.loads(data)
        except ValueError:
            return {}
        items: dict[str, object] = document if isinstance(document, dict) else {}
        return {_CONF_KEY_BY_JSON_NAME.get(name, name): str(value) for name, value in items.items()}
    return {entry.key: entry.value.partition("#")[0].strip() for entry in parse_conf(data).entries}


def is_link(view: HostView, path: str) -> bool:
    """Returns whether the path itself is a symbolic link.

    MemCache does follow links in its parents (tried with 1.3.0).
    """
    return path_exists(view, path) and local_path_unresolved(view, path.rstrip("/")).is_symlink()
