"""The scheduler's half of the guard: which request may load, and when the blocks of a load are free again.

The guard needs asynchronous loads. These rules close the gaps that vLLM 0.13 and its connector have with them.
"""

from __future__ import annotations


class LoadAdmission:
    """Follows each request from its first blocks to its end. Only the scheduler's thread uses it."""

    def __init__(self, cache_blocks: int, block_tokens: int) -> None:
        self._cache_blocks = cache_blocks
        self._block_tokens = block_tokens
        self._had_blocks: set[str] = set()
        # The requests that have begun a load and do not run yet, with the blocks that each needs to run.
        self._reserved_blocks: dict[str, int] = {}
        self._loading: set[str] = set()
        self._aborted_while_loading: set[str] = set()
        # vLLM keeps these ids as "loaded" for ever, and would not wait for the load of a request that has one again.
        self._aborted_after_loading: set[str] = set()

    def must_wait(self, request_id: str, tokens: int) -> bool:
        """Whether the request has to let those that have loaded go first.

        vLLM preempts only running requests, and stops at the first waiting one that does not fit. If waiting requests
        filled the cache with their loads, none would ever run.
        """
        reserved = sum(blocks for other, blocks in self._reserved_blocks.items() if other != request_id)
        return reserved > 0 and reserved + self._blocks_for(tokens) > self._cache_blocks

    def may_load(self, request_id: str) -> bool:
        """A request loads only into the first blocks that it gets.

        After a failed load, a key that is listed but unreadable would be tried for ever. After a preemption, vLLM 0.13
        would send the request to the workers as a new one, without the tokens that it has generated.
        """
        return request_id not in self._had_blocks and request_id not in self._aborted_after_loading

    def begins_load(self, request_id: str, tokens: int) -> None:
        self._had_blocks.add(request_id)
        self._reserved_blocks[request_id] = self._blocks_for(tokens)
        self._loading.add(request_id)

    def runs(self, request_id: str) -> None:
        self._had_blocks.add(request_id)
        self._reserved_blocks.pop(request_id, None)

    def has_only_loaded(self, request_id: str) -> bool:
        """Whether it has begun a load and has not run since."""
        return request_id in self._reserved_blocks

    def abort(self, request_id: str) -> bool:
        """Ends a request that has only loaded. Returns whether a rank may still write into its blocks."""
        self.forget(request_id)
        del self._reserved_blocks[request_id]
        if request_id not in self._loading:
            self._aborted_after_loading.add(request_id)
            return False
        self._aborted_while_loading.add(request_id)
        return True

    def forget(self, request_id: str) -> None:
        """Ends any other request."""
        self._had_blocks.discard(request_id)

    def loads_ended(self, request_ids: set[str]) -> set[str]:
        """Takes the loads that all ranks have ended. Returns those of aborted requests, whose blocks are now free."""
        self._loading -= request_ids
        aborted = self._aborted_while_loading & request_ids
        self._aborted_while_loading -= aborted
        return aborted

    def _blocks_for(self, tokens: int) -> int:
        # One more for the tokens that fill no block, and one for those that are scheduled ahead.
        return tokens // self._block_tokens + 2
