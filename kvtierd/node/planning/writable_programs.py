"""Finds the units of root that run code which another user can change."""

import os
import sys
from collections.abc import Iterator

from kvtierd.base.accounts import find_non_root_writer
from kvtierd.base.memcache_home import is_own_python
from kvtierd.plan.environment import SEARCH_PATHS
from kvtierd.plan.model import NodePlan, Note, UnitSpec
from kvtierd.plan.runner.toolchain import UNIT_PATH, without_emulation

OPEN_PROGRAM = "unit.open-program"


def writable_program_warnings(plan: NodePlan) -> list[str]:
    """Returns a warning for each unit of root whose program or search paths another user can change.

    There are none unless this process runs as root.
    """
    if os.geteuid() != 0:
        return []
    warnings = []
    for unit in plan.units:
        if unit.user not in {None, "root", "0"}:
            continue
        for path, use in _code_paths(unit):
            if who := find_non_root_writer(path):
                warnings.append(
                    f"{unit.id} {use} as root, and {who} can change that:"
                    " write its user into the settings, or let only root write there"
                )
                break
    return warnings


def with_program_warnings(plan: NodePlan) -> NodePlan:
    """Returns the plan with ``writable_program_warnings`` as notes. The daemon makes events of them instead."""
    notes = [Note(code=OPEN_PROGRAM, message=text) for text in writable_program_warnings(plan)]
    return plan.model_copy(update={"notes": (*plan.notes, *notes)})


def _code_paths(unit: UnitSpec) -> Iterator[tuple[str, str]]:
    """Yields each path that the unit takes code from, with a phrase that says how.

    Relative paths, and entries of search paths that do not exist, are skipped.

    kvtierd's own interpreters and PATH are left out, since they are trusted already.
    """
    program = without_emulation(unit.argv)[0]
    if program.startswith("/") and not is_own_python(program):
        yield program, f"runs {program}"
    for name in sorted({*SEARCH_PATHS, "LD_PRELOAD"}):
        for entry in unit.env.get(name, "").split(":"):
            is_own = entry in UNIT_PATH.split(":") or entry.startswith(f"{sys.prefix}/")
            if entry.startswith("/") and not is_own and os.access(entry, os.F_OK):
                yield entry, f"loads code from {entry} ({name})"
