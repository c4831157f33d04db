"""Finds the engines that run without a patch which their driver has delivered. See ``EnginePatch``."""

from __future__ import annotations

import os
from pathlib import Path

from kvtierd.base.tasks import suppress_and_log
from kvtierd.base.wording import unit_name
from kvtierd.node.state import Node
from kvtierd.plan.model import EnginePatch, UnitSpec


def remove_markers(state_dir: Path, spec: UnitSpec) -> None:
    """Removes the markers of the last run before a start, so that they do not vouch for the new run."""
    for patch in _list_mends(spec):
        # A patch never prevents a start.
        with suppress_and_log(f"remove the marker of a patch of {spec.id}", OSError):
            _locate_marker(state_dir, spec, patch).unlink(missing_ok=True)


def describe_missing_patches(node: Node) -> list[str]:
    """Returns a note for each patch that a started engine has not loaded. Engines without the pool are skipped."""
    notes = []
    for spec in map(node.supervisor.running_spec, node.plan.units if node.plan else ()):
        view = node.view(spec.id) if spec.patches and spec.uses_pool else None
        if view is None or not view.started:
            continue
        notes += [
            f"{spec.id} has not loaded kvtierd's {patch.name}, so {patch.harm};"
            f" kvtierctl logs {unit_name(spec.id)} or kvtierctl plan may say why"
            for patch in _list_mends(spec)
            if not os.path.lexists(_locate_marker(node.state_dir, spec, patch))
        ]
    return notes


def _list_mends(spec: UnitSpec) -> list[EnginePatch]:
    """Returns the unit's patches but for a guard, whose marker is a report for ``GuardReports``."""
    return [patch for patch in spec.patches if not patch.guards_pool]


def _locate_marker(state_dir: Path, spec: UnitSpec, patch: EnginePatch) -> Path:
    # Directly in the work directory: the engine's user could replace a subdirectory by a link.
    return state_dir / "engines" / spec.name / patch.marker_name
