"""Reads MemCache configuration files from disk and validates them, including the paths they refer to."""

from collections.abc import Callable
from pathlib import Path

from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import ConfError, KvtierError
from kvtierd.mmc_conf.detect import detect_kind, kind_by_name
from kvtierd.mmc_conf.files import check_content
from kvtierd.mmc_conf.problems import ConfProblem, PathInfo, PathLookup, check_conf_path

MAX_FILE_BYTES = 1024 * 1024


def detect_file_kind(file: Path, opener: Callable[[str, int], int] | None = None) -> str | None:
    """Returns the kind of a configuration file as ``detect_kind`` tells it, or ``None``.

    Only the name is used if the file is unreadable or a pipe, which reading empties.
    """
    with suppress_and_log(f"detecting the kind of {file}", OSError, KvtierError):
        if file.is_file():
            with open(file, "rb", opener=opener) as stream:
                return detect_kind(stream.read(MAX_FILE_BYTES), file.name)
    return kind_by_name(file.name)


def path_info(path: str) -> PathInfo:
    """Returns whether a path exists, and its target if it is a symbolic link, which MemCache rejects.

    A path that cannot be examined counts as missing.
    """
    try:
        file = Path(path)
        target = str(file.resolve()) if file.is_symlink() else None
        return PathInfo(exists=file.exists(), symlink_target=target)
    except OSError, ValueError, RuntimeError:  # RuntimeError: a loop of links
        return PathInfo(exists=False)


def check_conf_file(
    file: Path,
    kind: str,
    version: str,
    *,
    look_up_path: PathLookup = path_info,
    a3: bool = False,
    opener: Callable[[str, int], int] | None = None,
) -> tuple[ConfProblem, ...]:
    """Reads a configuration file, and returns all problems of its content and, for "meta" and "local", its path.

    Args:
        file: the file.
        kind: a result of ``detect_file_kind``.
        version: the MemCache that will read it.
        look_up_path: looks up the paths that it names; default: on this host.
        a3: the host is an A3, where all sizes align to 1 GB.
        opener: opens the file, as for ``open``.

    Raises:
        ConfError: the file cannot be read or exceeds ``MAX_FILE_BYTES``, or the version is unknown.
    """
    try:
        with open(file, "rb", opener=opener) as stream:
            data = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfError(f"{file} cannot be read: {error.strerror}", code="conf.unreadable") from None
    if len(data) > MAX_FILE_BYTES:
        raise ConfError(
            f"{file} is larger than {MAX_FILE_BYTES} bytes: not a MemCache file", code="conf.too-large"
        )
    problems = check_content(data, str(file), kind, version, path_info=look_up_path, a3=a3)
    if kind not in {"meta", "local"}:  # SGLang opens its files itself and follows links
        return tuple(problems)
    return (*check_conf_path(str(file), path_info), *problems)
