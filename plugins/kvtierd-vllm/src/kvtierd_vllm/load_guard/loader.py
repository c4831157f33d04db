"""A worker's half of the guard: loads the blocks of a request and remembers those that did not arrive."""

from __future__ import annotations

import logging
import threading
from typing import Any, Final

_POOL_TO_DEVICE: Final = 1  # MemCache's direction of a copy
_log = logging.getLogger("vllm.load_guard")  # below vLLM's logger, for its handler and format


class CheckedLoader:
    """Does the work of vllm-ascend's ``KVCacheStoreRecvingThread``, whose own code drops MemCache's results."""

    def __init__(self, thread: Any) -> None:
        self._thread = thread
        self._lock = threading.Lock()
        self._failed_blocks: set[int] = set()

    def load(self, request: Any) -> None:
        """Runs in the loading thread. The request's load ends whatever MemCache does."""
        cached_blocks = request.load_spec.vllm_cached_tokens // self._thread.block_size
        # vLLM takes every block of the request for computed unless it is told otherwise.
        wanted = set(request.block_ids[cached_blocks:])
        try:
            failed = wanted - self._copy(request, cached_blocks)
        except Exception as error:  # noqa: BLE001 - the request would wait for ever
            _log.warning("load guard: the load of request %s raised %r", request.req_id, error)
            failed = wanted
        if failed:
            _log.warning(
                "load guard: %d of %d blocks of request %s are missing",
                len(failed),
                len(wanted),
                request.req_id,
            )
        # Before the load is called finished: from then on the scheduler may let the request run.
        with self._lock:
            self._failed_blocks |= failed
        self._thread.set_finished_request(request.req_id)
        self._thread.request_queue.task_done()

    def take_failed_blocks(self) -> set[int]:
        """The blocks that have failed since the last call. Call it after asking which loads have finished."""
        with self._lock:
            failed = self._failed_blocks
            self._failed_blocks = set()
        return failed

    def _copy(self, request: Any, cached_blocks: int) -> set[int]:
        """Returns the blocks that arrived. Keys, addresses and block numbers are upstream's, so they hold for MLA too."""
        database = self._thread.token_database
        cached_tokens = cached_blocks * self._thread.block_size
        chunks = list(
            database.process_tokens(request.load_spec.token_len, request.block_hashes, cached_tokens)
        )
        if not chunks:
            return set()
        # Ranks that share their keys begin at different ones, as upstream's do.
        first = self._thread.tp_rank % len(chunks)
        chunks = chunks[first:] + chunks[:first]
        keys = [key.to_string() for _, _, key in chunks]
        places = [database.prepare_value(start, end, request.block_ids) for start, end, _ in chunks]
        addresses, sizes, blocks = zip(*places, strict=True)
        store = self._thread.m_store.store
        codes = store.batch_get_into_layers(keys, list(addresses), list(sizes), _POOL_TO_DEVICE)
        return {block for block, code in zip(blocks, codes, strict=True) if code == 0}
