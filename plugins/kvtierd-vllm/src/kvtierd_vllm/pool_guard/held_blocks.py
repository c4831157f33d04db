"""Keeps vLLM from reusing a block while a worker may still be saving it.

vLLM frees a block at once when a sliding window has passed it or its request is preempted, and not every connector
waits for that block's save.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

from .hooks import require, wrap
from .protocol import NULL_BLOCK


class HeldBlocks:
    """Defers the freeing of blocks until their saves have ended. If L1 needs them earlier, the next step waits."""

    def __init__(self, cache_manager: Any) -> None:
        require(cache_manager, "allocate_slots", "reset_prefix_cache")
        require(cache_manager.block_pool, "free_blocks")
        self._cache_manager = cache_manager
        self._saving: dict[int, set[int]] = {}  # the ids of the blocks that each step saves
        self._deferred_frees: list[Callable[[], None]] = []
        self._must_wait = False

    def attach(self) -> None:
        wrap(self._cache_manager.block_pool, "free_blocks", self._free_unless_saving)
        wrap(self._cache_manager, "allocate_slots", self._allocate)
        wrap(self._cache_manager, "reset_prefix_cache", self._reset)

    def begin_saves(self, step: int, block_ids: Iterable[int]) -> None:
        self._saving.setdefault(step, set()).update(block_ids)
        self._saving[step].discard(NULL_BLOCK)

    def end_saves(self, last_step: int) -> None:
        """Frees what only this step and the earlier ones have held."""
        self._saving = {step: block_ids for step, block_ids in self._saving.items() if step > last_step}
        self._retry_frees()

    def release(self) -> bool:
        """Frees all held blocks now, at the price that the next step waits for the saves. Returns whether there were any."""
        if not self._deferred_frees:
            return False
        self._must_wait = True
        self._saving.clear()
        self._retry_frees()
        return True

    def take_must_wait(self) -> bool:
        """Returns whether the step that is being planned must wait for the saves of the earlier ones."""
        must_wait, self._must_wait = self._must_wait, False
        return must_wait

    def _retry_frees(self) -> None:
        frees, self._deferred_frees = self._deferred_frees, []
        for free in frees:
            free()

    def _free_unless_saving(self, free: Any, blocks: Iterable[Any], *arguments: Any, **named: Any) -> None:
        if not self._saving:
            free(blocks, *arguments, **named)
            return
        held: list[Any] = []
        others: list[Any] = []
        for block in blocks:
            is_being_saved = any(block.block_id in block_ids for block_ids in self._saving.values())
            (held if is_being_saved else others).append(block)
        free(others, *arguments, **named)
        if held:
            self._deferred_frees.append(
                functools.partial(self._free_unless_saving, free, held, *arguments, **named)
            )

    def _allocate(self, allocate: Any, *arguments: Any, **named: Any) -> Any:
        """vLLM sizes L1 without held blocks. They must not cause a preemption, which could repeat itself for ever."""
        blocks = allocate(*arguments, **named)
        if blocks is None and self.release():
            blocks = allocate(*arguments, **named)
        return blocks

    def _reset(self, reset: Any, *arguments: Any, **named: Any) -> Any:
        self.release()
        return reset(*arguments, **named)
