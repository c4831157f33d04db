"""The files and variables that settings come from. Does not import the models."""

import os
from collections.abc import Mapping
from pathlib import Path

DROP_IN_DIRECTORY = "conf.d"
MAX_FILE_BYTES = 1024 * 1024
RESERVED_ENVIRONMENT = frozenset({"KVTIERD_SETTINGS", "KVTIERD_SOCKET"})
DEFAULT_STATE_DIRECTORY = "/var/lib/kvtierd"
DEFAULT_RUNTIME_DIRECTORY = "/run/kvtierd"


def drop_ins(file: Path) -> list[Path]:
    """Returns the ``conf.d/*.toml`` files beside a settings file, in the order in which they apply.

    Hidden files are left out, and a directory that cannot be read gives none.
    """
    directory = file.parent / DROP_IN_DIRECTORY
    try:
        return sorted(p for p in directory.iterdir() if p.suffix == ".toml" and not p.name.startswith("."))
    except OSError:
        return []


def unreadable_drop_ins(file: Path) -> list[Path]:
    """Returns the drop-ins that the caller may not read, such as root's files with secrets."""
    return [
        path
        for path in drop_ins(file)
        if os.access(path, os.F_OK) and not os.access(path, os.R_OK, effective_ids=True)
    ]


def main_file_of(drop_in: Path) -> Path | None:
    """Returns the kvtierd.toml beside the ``conf.d`` that holds this file, or ``None`` if there is none."""
    directory = drop_in.absolute().parent
    main = directory.parent / "kvtierd.toml"
    return main if directory.name == DROP_IN_DIRECTORY and os.access(main, os.F_OK) else None


def has_overrides(environment: Mapping[str, str]) -> bool:
    """Returns whether the environment has any ``KVTIERD_*`` variable that is not reserved, even an unknown one."""
    return any(
        name.upper().startswith("KVTIERD_") and name not in RESERVED_ENVIRONMENT for name in environment
    )
