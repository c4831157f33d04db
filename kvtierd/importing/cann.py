"""Gives an imported engine the CANN toolkit that it has run with. Blocking."""

from __future__ import annotations

import os
from typing import Final

from kvtierd.host.npu.ascend import DEFAULT_HOME
from kvtierd.importing.engine import EngineTable
from kvtierd.importing.found_engine import FoundEngine
from kvtierd.plan.environment import normalize_cann_home

_HOME_VARIABLES: Final = ("ASCEND_HOME_PATH", "ASCEND_TOOLKIT_HOME")
_USUAL_HOMES: Final = (f"{DEFAULT_HOME}/cann", f"{DEFAULT_HOME}/ascend-toolkit/latest")


def preserve_cann_home(engine: EngineTable, default_home: str | None) -> None:
    """Sets ``cann_home`` in the engine's table, with a remark, unless the engine would get its toolkit anyway.

    A toolkit in a container, or one whose path is decided when the script runs, gets only a remark that it may be lost.
    ``default_home`` is the home of the host's default toolkit.
    """
    found = engine.found
    if found.container is not None:
        engine.remarks += [
            f"it gets its image's default CANN; if {home} is another one, make that the image's default"
            for home in found.sourced_cann
            if home not in _USUAL_HOMES
        ]
        return
    homes = found.sourced_cann or _find_home_in_variables(found)
    # A script that names a version means that one, also after a newer one is installed.
    names_version = any(home not in _USUAL_HOMES for home in found.sourced_cann)
    if not names_version and all(_is_default_toolkit(home, default_home) for home in homes):
        return
    home, *others = homes
    if others or not home.startswith("/") or "$" in home:
        engine.remarks.append(
            f"its CANN is in {' or '.join(homes)}, which is decided when the script runs; it gets the host's newest"
            " unless you write the absolute path as cann_home in [[engine]]"
        )
        return
    engine.table["cann_home"] = home
    engine.remarks.append(
        f"it keeps the CANN in {home}; without cann_home it would get the host's newest ({default_home or 'none was found'})"
    )


def _find_home_in_variables(engine: FoundEngine) -> tuple[str, ...]:
    """Returns the CANN home that the engine's variables name, as a tuple of one; empty if they name none."""
    for name in _HOME_VARIABLES:
        if value := engine.env.get(name):
            return (normalize_cann_home(value),)
    return ()


def _is_default_toolkit(home: str, default_home: str | None) -> bool:
    """Returns whether ``home`` is the host's default toolkit, or a usual path that no longer exists.

    On a host without a toolkit (``None``), every usual path counts as the default.
    """
    if default_home is None:
        return home in _USUAL_HOMES
    # Scripts keep the usual path of an earlier release. That line fails, and the login's CANN is used.
    is_outdated = home in _USUAL_HOMES and os.access(default_home, os.F_OK) and not os.access(home, os.F_OK)
    return is_outdated or os.path.realpath(home) == os.path.realpath(default_home)
