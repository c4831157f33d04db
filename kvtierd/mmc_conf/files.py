"""Checks the content of a hand-written file of any kind that ``detect`` knows."""

import shlex
from dataclasses import replace
from functools import partial
from pathlib import PurePath

from kvtierd.mmc_conf.attributes import META_ATTRIBUTES, STORAGE_ATTRIBUTES
from kvtierd.mmc_conf.check import check_local, check_meta
from kvtierd.mmc_conf.corrections import ConfChecker, check_conf_with_corrections, check_json_with_corrections
from kvtierd.mmc_conf.problems import ConfProblem, PathLookup
from kvtierd.mmc_conf.sglang_check import check_sglang_meta, check_sglang_storage
from kvtierd.mmc_conf.versions import resolve_version

_MEMCACHE_FILES_HINT = (
    "MemCache's files have lines of ock.mmc.* keys; kvtierctl plan shows those for your settings"
)
_FOREIGN_FILE_MESSAGES = {
    "mooncake": ("this is Mooncake's file, not MemCache's", _MEMCACHE_FILES_HINT),
    "lmcache": ("this is LMCache's file, not MemCache's", _MEMCACHE_FILES_HINT),
    "kv-transfer": (
        "this is vLLM's --kv-transfer-config, not a file of MemCache",
        "check the engine's whole command line: kvtierctl doctor -- COMMAND",
    ),
    "settings": (
        "these are kvtierd's settings, not a file of MemCache",
        "check them with kvtierctl conf check",
    ),
    "other": (
        "this is not kvtierd's settings, a conf file of MemCache or SGLang's JSON for it",
        "check the path, or name the file's type with kvtierctl conf check --kind",
    ),
}


def check_content(
    data: bytes, path: str, kind: str, version: str, *, path_info: PathLookup | None = None, a3: bool = False
) -> tuple[ConfProblem, ...]:
    """Returns the problems of a file, with corrected lines and commands as hints.

    ``path`` is not opened; it goes into the commands, and gives a warning if it has the other conf file's name. A kind
    that is not MemCache's, "settings" included, gives one error and is not checked. For MemCache's kinds, an unknown
    version raises ``ConfError``.
    """
    if kind in _FOREIGN_FILE_MESSAGES:
        return (ConfProblem(None, None, "foreign-file", *_FOREIGN_FILE_MESSAGES[kind]),)
    release = resolve_version(version)
    check: ConfChecker
    match kind:
        case "meta":
            check = partial(check_meta, version=release, path_info=path_info)
            problems = check_conf_with_corrections(data, check, "meta", release)
        case "local":
            check = partial(check_local, version=release, path_info=path_info, a3=a3)
            problems = check_conf_with_corrections(data, check, "local", release)
        case "sglang-meta":
            check = partial(check_sglang_meta, version=release, path_info=path_info)
            problems = check_json_with_corrections(data, check, "meta", release, META_ATTRIBUTES)
        case _:
            check = partial(check_sglang_storage, version=release, path_info=path_info, a3=a3)
            problems = check_json_with_corrections(data, check, "local", release, STORAGE_ATTRIBUTES)
    return (*(_with_sed_hint(problem, path) for problem in problems), *_misleading_name_warnings(path, kind))


def _misleading_name_warnings(path: str, kind: str) -> list[ConfProblem]:
    """Returns a warning if a local file is named mmc-meta.conf, or a meta file mmc-local.conf; else empty."""
    other = {"meta": "local", "local": "meta"}.get(kind)
    if PurePath(path).name != f"mmc-{other}.conf":
        return []
    message = f"despite its name, the file was checked as an mmc-{kind}.conf"
    hint = f"name it in MMC_{kind.upper()}_CONFIG_PATH, or check it with --kind {other}"
    return [ConfProblem(None, None, "misleading-name", message, hint, "warning")]


def _with_sed_hint(problem: ConfProblem, path: str) -> ConfProblem:
    """Returns the problem with a ``sed`` command as its hint, if it is about line ends or a byte order mark."""
    script = {"bom": r"1s/^\xef\xbb\xbf//", "crlf": r"s/\r$//", "lone-cr": r"s/\r/\n/g"}.get(problem.code)
    if script:
        return replace(problem, hint=f"convert it: sed -i '{script}' {shlex.quote(path)}")
    return problem
