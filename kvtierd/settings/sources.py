"""The files and variables that settings come from. Does not import the models."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

DROP_IN_DIRECTORY = "conf.d"
MAX_FILE_BYTES = 1024 * 1024
RESERVED_ENVIRONMENT = frozenset({"KVTIERD_SETTINGS", "KVTIERD_SOCKET"})
DEFAULT_STATE_DIRECTORY = "/var/lib/kvtierd"
DEFAULT_RUNTIME_DIRECTORY = "/run/kvtierd"


def drop_ins(file: Path) -> list[Path]:
    """The drop-ins of a settings file, in the order in which they apply."""
    directory = file.parent / DROP_IN_DIRECTORY
    try:
        return sorted(p for p in directory.iterdir() if p.suffix == ".toml" and not p.name.startswith("."))
    except OSError:
        return []


def private_drop_ins(file: Path) -> list[Path]:
    """Those of its drop-ins that the caller may not read, such as root's files with secrets."""
    return [
        path
        for path in drop_ins(file)
        if os.access(path, os.F_OK) and not os.access(path, os.R_OK, effective_ids=True)
    ]


def main_file_of(drop_in: Path) -> Path | None:
    """The kvtierd.toml beside the ``conf.d`` that holds this file, if there is one."""
    directory = drop_in.absolute().parent
    main = directory.parent / "kvtierd.toml"
    return main if directory.name == DROP_IN_DIRECTORY and os.access(main, os.F_OK) else None


def has_overrides(environment: Mapping[str, str]) -> bool:
    """Whether the environment overrides any setting."""
    return any(
        name.upper().startswith("KVTIERD_") and name not in RESERVED_ENVIRONMENT for name in environment
    )
