"""Stores the policy's adjustments to the settings: read for planning, written before a plan is applied."""

from collections.abc import Callable
from pathlib import Path

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import ADJUSTMENTS
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, Adjustments


def adjustments_file(state: Path, warn: Callable[[str], object] = lambda _: None) -> StateFile:
    """Returns the file that stores the policy's adjustments. ``warn`` is called once if it cannot be used."""
    return StateFile(state / ADJUSTMENTS.name, ADJUSTMENTS, warn)


def read_adjustments(file: StateFile) -> Adjustments:
    """Returns the stored adjustments. An unusable file counts as empty, so the settings apply."""
    return file.load(Adjustments.from_stored, NO_ADJUSTMENTS)


def write_adjustments(file: StateFile, adjustments: Adjustments) -> None:
    """Writes and syncs the adjustments, or removes the file if there are none. Raises ``StateError``."""
    if adjustments == NO_ADJUSTMENTS:
        file.remove()
    else:
        file.write(adjustments.model_dump(mode="json"))
