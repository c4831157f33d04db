"""Reads the markers of the drivers' patches: which are missing, and what they count. See ``EnginePatch``."""

import contextlib
import os
from pathlib import Path
from typing import Final

from pydantic import BaseModel, Field, ValidationError

from kvtierd.base.openat import strict_opener
from kvtierd.base.tasks import suppress_and_log
from kvtierd.base.wording import unit_name
from kvtierd.node.state import Node
from kvtierd.plan.model import EnginePatch, UnitSpec

_MAX_MARKER_BYTES: Final = 4096


class _Counts(BaseModel):
    """What a marker may hold. The engine's user writes it."""

    late_handovers: int = Field(ge=0, le=2**53, strict=True)


def remove_markers(state_dir: Path, spec: UnitSpec) -> None:
    """Removes the markers of the last run before a start, so that they do not vouch for the new run."""
    for patch in _list_mends(spec):
        # A patch never prevents a start.
        with suppress_and_log(f"remove the marker of a patch of {spec.id}", OSError):
            _locate_marker(state_dir, spec, patch).unlink(missing_ok=True)


def describe_missing_patches(node: Node) -> list[str]:
    """Returns a note for each patch that a started engine lacks, if it has the pool or a role."""
    notes = []
    for planned in node.plan.units if node.plan else ():
        spec = node.supervisor.running_spec(planned)
        has_role = spec.setup is not None and spec.setup.role != "both"
        view = node.view(spec.id) if (spec.patches and spec.uses_pool) or has_role else None
        if view is None or not view.started:
            continue
        name = unit_name(spec.id)
        notes += [
            f"{spec.id} has not loaded kvtierd's {patch.name}, so {patch.harm};"
            f" kvtierctl logs {name} or kvtierctl plan may say why"
            for patch in _list_mends(spec)
            if not os.path.lexists(_locate_marker(node.state_dir, spec, patch))
        ]
        delivered = {patch.name for patch in spec.patches}
        notes += [
            f"{spec.id} was started without kvtierd's {patch.name}, so {patch.harm}; run kvtierctl restart {name}"
            for patch in _list_mends(planned)
            if patch.name not in delivered
        ]
    return notes


def count_late_handovers(state_dir: Path, spec: UnitSpec) -> int:
    """Returns how many late handovers a patch has counted in this run; 0 if no marker has a readable count."""
    for patch in _list_mends(spec):
        with (
            contextlib.suppress(OSError, ValidationError),
            open(_locate_marker(state_dir, spec, patch), "rb", opener=strict_opener) as file,
        ):
            return _Counts.model_validate_json(file.read(_MAX_MARKER_BYTES)).late_handovers
    return 0


def _list_mends(spec: UnitSpec) -> list[EnginePatch]:
    """Returns the unit's patches but for a guard, whose marker is a report for ``GuardReports``."""
    return [patch for patch in spec.patches if not patch.guards_pool]


def _locate_marker(state_dir: Path, spec: UnitSpec, patch: EnginePatch) -> Path:
    # Directly in the work directory: the engine's user could replace a subdirectory by a link.
    return state_dir / "engines" / spec.name / patch.marker_name
