"""Records which engines run without their L3 because an operator or the policy has detached it."""

from collections.abc import Callable
from pathlib import Path

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import L3_DETACHED

OPERATOR = "an operator"
POLICY = "the policy"
HIT_PROOF = "the proof of its hits"
WEIGHTS_GUARD = "the guard against replaced weights"  # such an L3 cannot be attached again
WEIGHTS_HASH = "the hash of its weights"  # the engine was started without L3, and gets it when that is done


class DetachedEngines:
    """The engines whose L3 is detached, saved to a file for the next daemon.

    An entry applies to one instance: a restarted engine has its L3 again.
    """

    def __init__(self, path: Path, warn: Callable[[str], object] = lambda _: None) -> None:
        self._file = StateFile(path, L3_DETACHED, warn)
        self._detached: dict[str, tuple[str, str]] = self._file.load(
            lambda saved: {unit: (str(instance), str(by)) for unit, (instance, by) in saved.items()}, {}
        )

    def is_detached(self, unit_id: str, instance: str | None) -> bool:
        """Returns whether the L3 of this instance of the engine is detached."""
        return unit_id in self._detached and self._detached[unit_id][0] == instance

    def detached_by(self, unit_id: str) -> str:
        """Returns who detached the engine's L3: one of the names above, and ``OPERATOR`` without an entry."""
        return self._detached[unit_id][1] if unit_id in self._detached else OPERATOR

    def set_detached(self, unit_id: str, instance: str | None, by: str = OPERATOR) -> None:
        """Records and saves that this instance's L3 is detached; an ``instance`` of ``None`` marks it as attached.

        Raises:
            StateError: the change is recorded in memory but could not be saved.
        """
        before = self._detached.pop(unit_id, None)
        if instance is not None:
            self._detached[unit_id] = (instance, by)
        if self._detached.get(unit_id) != before:
            self._file.write(self._detached)
