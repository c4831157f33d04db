"""Looks up, for the scheduler, which blocks of a new request are in the pool.

A lookup takes about a millisecond and runs in a thread. The scheduler waits a few milliseconds and polls again in its
next step, so a hung MetaService delays only that request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from .guard import PendingCall, TierGuard, TierUnavailableError
from .keys import all_rank_keys
from .planning import Planner
from .store import BlockStore

_INLINE_SECONDS: Final = 0.005


class Lookups:
    """Tracks the pending lookup of each request. Not thread-safe.

    Args:
        store: The pool.
        guard: Limits every lookup.
        joined: Whether the pool can be used at all.
        planner: Learns what is in the pool.
        ranks: How many objects a block has.
        inline_seconds: How long one lookup may block the caller.
    """

    def __init__(
        self,
        store: BlockStore,
        guard: TierGuard,
        joined: Callable[[], bool],
        planner: Planner,
        *,
        ranks: int = 1,
        inline_seconds: float = _INLINE_SECONDS,
    ) -> None:
        self._store = store
        self._guard = guard
        self._joined = joined
        self._planner = planner
        self._ranks = ranks
        self._inline_seconds = inline_seconds
        self._pending: dict[str, PendingCall[list[int]]] = {}

    def __len__(self) -> int:
        return len(self._pending)

    def loadable_blocks(self, request_id: str, prompt_tokens: int, computed_tokens: int) -> int | None:
        """Starts or polls the request's lookup, and returns the number of loadable blocks after the computed tokens.

        Returns ``None`` while the lookup is pending, and 0 if the pool is unavailable. The planner records the result.
        """
        pending = self._pending.get(request_id)
        try:
            if pending is None:
                pending = self._start_lookup(request_id, prompt_tokens)
            if pending is None:
                return 0
            self._pending[request_id] = pending
            pending.finished.wait(self._inline_seconds)
            codes = self._guard.poll(pending)
        except TierUnavailableError:
            self.forget(request_id)
            return 0
        if codes is None:
            return None
        self.forget(request_id)
        present = self._read_lookup_codes(codes)
        return self._planner.hit_blocks(request_id, present, computed_tokens) if present else 0

    def forget(self, request_id: str) -> None:
        """Discards a request's pending lookup."""
        self._pending.pop(request_id, None)

    def forget_all(self) -> None:
        self._pending.clear()

    def _start_lookup(self, request_id: str, prompt_tokens: int) -> PendingCall[list[int]] | None:
        """Starts a lookup of the prompt's blocks. Raises ``TierUnavailableError`` while the guard refuses calls.

        Returns ``None`` if the pool is not joined, or the request cannot load or has no block to look up.
        """
        if not self._joined() or not self._planner.may_load(request_id):
            return None
        keys = all_rank_keys(self._planner.keys_to_look_up(request_id, prompt_tokens), self._ranks)
        return self._guard.start("exist", lambda: self._store.exists(keys)) if keys else None

    def _read_lookup_codes(self, codes: Sequence[int]) -> list[bool]:
        """Returns for each block whether the pool has all its parts. An error code opens the breaker and gives ``[]``."""
        failed = [code for code in codes if code < 0]
        if failed:
            self._guard.trip(f"exist answered {failed[0]}")
            return []
        # all_rank_keys puts the keys of one block's ranks next to each other.
        return [all(codes[i : i + self._ranks]) for i in range(0, len(codes), self._ranks)]
