"""Follows the connector's thread of saves, which works through the steps' saves in their order."""

from __future__ import annotations

import collections
import threading
from collections.abc import Callable, Iterable
from typing import Any, Final

from .hooks import require, wrap
from .owned_blocks import skip_gaps_of_whole_blocks
from .protocol import MAY_SAVE_ATTRIBUTE, Step

_LIFE_CHECK_SECONDS: Final = 0.1
_QUEUED_ATTRIBUTE: Final = "kvtierd_is_queued"


def _has_pinned_blocks(save: Any) -> bool:
    return getattr(save, "event_id", None) is not None


class SaveQueue:
    """Knows from which step each queued save is.

    Args:
        current_step: Returns the step that the worker is running.
    """

    def __init__(self, thread: Any, current_step: Callable[[], Step]) -> None:
        require(thread, "_handle_request", "is_alive")
        require(thread.request_queue, "put")
        self.thread = thread
        self._current_step = current_step
        self._changed = threading.Condition()
        # The first is that of the save in progress.
        self._steps: collections.deque[Step] = collections.deque()
        self._is_dropped = False
        wrap(thread.request_queue, "put", self._put)
        wrap(thread, "_handle_request", self._handle)

    def step_in_progress(self) -> Step:
        """Returns the step whose save is being made. Only the thread of saves may ask."""
        step = self._steps[0]
        may_save = step.may_save and not self._is_dropped
        return step._replace(may_save=may_save, saves_only_marked=False)

    def has_saves_until(self, number: int) -> bool:
        """Returns whether a save of this step or an earlier one has not ended."""
        with self._changed:
            return bool(self._steps) and self._steps[0].number <= number

    def wait_until_empty(self) -> None:
        """MemCache bounds each save. The thread ends at an error, and then reads no more blocks."""
        with self._changed:
            while self._steps and self.thread.is_alive():
                self._changed.wait(_LIFE_CHECK_SECONDS)

    def queue_withdrawn(self, saves: Iterable[Any]) -> None:
        """Queues the pinned saves that the connector has withdrawn after a failed load.

        The thread passes over them, but reports their end. Without that, the scheduler would never unpin their blocks.
        """
        for save in filter(_has_pinned_blocks, saves):
            # A load's own thread can withdraw a save that is queued already. Its end must be reported only once.
            if not save.can_save and not hasattr(save, _QUEUED_ATTRIBUTE):
                self.thread.request_queue.put(save)

    def _put(self, put: Any, save: Any, *arguments: Any, **named: Any) -> None:
        with self._changed:
            if save is not None:  # the thread passes over that
                self._steps.append(self._current_step())
            if _has_pinned_blocks(save):
                setattr(save, _QUEUED_ATTRIBUTE, True)
            put(save, *arguments, **named)

    def _handle(self, handle: Any, save: Any) -> Any:
        try:
            is_forbidden = self._steps[0].saves_only_marked and not getattr(save, MAY_SAVE_ATTRIBUTE, False)
            self._is_dropped = is_forbidden or not skip_gaps_of_whole_blocks(save, self.thread)
            return handle(save)
        finally:
            with self._changed:
                self._steps.popleft()
                self._changed.notify_all()
