"""The half of the guard in each worker: it says whether a step's loads have arrived, and saves nothing otherwise."""

from __future__ import annotations

import collections
import os
import threading
from typing import Any, Final

from . import memcache, report
from .hooks import list_class_names, list_connectors, require, wrap
from .layer_loads import keep_layers_apart
from .owned_blocks import mask_gaps, start_behind_gaps
from .protocol import STEP_ATTRIBUTE, Receipt, Step
from .save_queue import SaveQueue
from .zeroing import Zeroing

_HALF: Final = "worker"
_NO_STEP: Final = Step(scheduler="", number=0)
# These hand KV on only after a request's end. Any other connector may copy a block in the step that computes it.
_PULL_HANDOVERS: Final = frozenset({"MooncakeConnector", "MooncakePullConnector"})
_EXIT_CODE: Final = 86
_MASKS_METHOD: Final = "_compute_reachable_store_masks"  # of a layer-wise connector


class _FailedSteps:
    """The steps in which a load has failed on any rank. A rank computes wrong blocks from another's failed load."""

    def __init__(self, ranks: int) -> None:
        import torch.distributed

        # The store of the ranks' rendezvous reaches other hosts too, and makes no pipeline stage wait for another.
        shared = torch.distributed.distributed_c10d._get_default_store
        self._store = shared() if ranks > 1 else torch.distributed.HashStore()
        require(self._store, "add", "check")

    def add(self, step: Step) -> None:
        """Returns when all ranks can see the failure. Unlike ``set``, the store's ``add`` waits for that."""
        self._store.add(f"{step.scheduler} {step.number}", 1)

    def has_spoilt(self, step: Step) -> bool:
        return any(self._store.check([f"{step.scheduler} {number}"]) for number in step.doubtful_steps)


class WorkerGuard:
    """Takes over one rank's pool connector. Raises, and changes nothing, if a name that it needs is missing."""

    def __init__(self, connector: Any, store: Any) -> None:
        require(
            store,
            "bind_connector_metadata",
            "start_load_kv",
            "wait_for_save",
            "get_finished",
            "get_block_ids_with_load_errors",
        )
        require(store.connector_worker, "kv_send_thread")
        self._store = store
        self._failed_steps = _FailedSteps(store._vllm_config.parallel_config.world_size)
        self._zeroing = Zeroing(store)
        others = [each for each in list_connectors(connector) if each is not store]
        self._passes_blocks_on = any(_PULL_HANDOVERS.isdisjoint(list_class_names(each)) for each in others)
        has_masks = hasattr(store.connector_worker, _MASKS_METHOD)
        self._saves_layers_unmasked = store.use_layerwise and not has_masks
        self._take_failed_blocks = store.get_block_ids_with_load_errors
        self._step = _NO_STEP
        self._metadata: Any = None  # of that step
        self._answered_step = 0
        self._saves: SaveQueue | None = None
        self._unsaved_steps: collections.deque[int] = collections.deque()
        self._lock = threading.Lock()  # loads fail in threads of their own
        self._has_failed_load = False
        self._is_misfit = False
        self._misses_scheduler = False
        keep_layers_apart(store.connector_worker)
        report.mark_in_effect()

        # vLLM's own recovery garbles synchronous loads and cannot handle hybrid models, so it hears of no failure.
        store.get_block_ids_with_load_errors = set
        if has_masks:
            wrap(store.connector_worker, _MASKS_METHOD, mask_gaps)
        if hasattr(store, "handle_preemptions"):
            wrap(store, "handle_preemptions", self._before_blocks_are_cleared)
        wrap(store, "bind_connector_metadata", self._begin_step)
        wrap(store, "start_load_kv", self._prepare_loads)
        if not store.use_layerwise:
            wrap(store, "wait_for_save", self._queue_saves)
        if hasattr(store, "get_transfer_results"):
            wrap(store, "get_transfer_results", self._get_transfer_results)
        else:
            wrap(store, "get_finished", self._get_finished)
        memcache.access.supervisor = self
        memcache.access.allows_lookups = True

    # -- for the copies

    def may_save(self) -> bool:
        saves = self._saves
        is_queued = saves is not None and threading.current_thread() is saves.thread
        step = saves.step_in_progress() if saves is not None and is_queued else self._step
        is_allowed = step.may_save and not step.saves_only_marked
        return is_allowed and not self._is_misfit and not self._failed_steps.has_spoilt(step)

    def note_failed_load(self) -> None:
        """Returns before any rank computes with the load's blocks, and ends the engine if nothing else is safe."""
        step = self._step
        if step is _NO_STEP:
            _end_engine("the scheduler has no guard")
        if step.loads_in_forward_pass and self._passes_blocks_on:
            _end_engine("another connector would pass the wrong blocks on")
        if step.loads_in_forward_pass:
            self._failed_steps.add(step)
        with self._lock:
            self._has_failed_load = True

    def await_zeroing(self) -> None:
        self._zeroing.wait()

    # -- a step

    def _before_blocks_are_cleared(self, handle: Any, metadata: Any, *rest: Any, **named: Any) -> Any:
        """The runner may clear or copy the step's new blocks before it binds the metadata."""
        self._await_saves(_read_step(metadata))
        return handle(metadata, *rest, **named)

    def _begin_step(self, bind: Any, metadata: Any, *rest: Any, **named: Any) -> Any:
        step = _read_step(metadata)
        self._await_saves(step)
        if step is not None and step.number > self._step.number:
            may_save_gaps = step.has_saves and self._saves_layers_unmasked
            if may_save_gaps and not all(map(start_behind_gaps, metadata.requests)):
                step = step._replace(may_save=False)
            self._step = step
            self._metadata = metadata
            self._zeroing.begin_step(metadata)
            memcache.access.begin_step(_read_end_of_scheduler_lease(metadata))
            if step.has_saves:
                self._unsaved_steps.append(step.number)
        self._report_missing_scheduler()
        self._watch_saves()
        return self._prepare_loads(bind, metadata, *rest, **named)

    def _await_saves(self, step: Step | None) -> None:
        if step is not None and step.awaits_saves and self._saves is not None:
            self._saves.wait_until_empty()

    def _report_missing_scheduler(self) -> None:
        is_missing = self._step is _NO_STEP
        if is_missing != self._misses_scheduler:
            self._misses_scheduler = is_missing
            report.set_pool_lost(_HALF, "its scheduler has no guard" if is_missing else "")

    def _watch_saves(self) -> None:
        """The connector makes its thread of saves when it gets the KV cache, and none if it only loads."""
        thread = self._store.connector_worker.kv_send_thread
        if thread is None or self._is_misfit or (self._saves is not None and self._saves.thread is thread):
            return
        try:
            self._saves = SaveQueue(thread, lambda: self._step)
        except AttributeError as error:
            self._is_misfit = True
            report.set_misfit("saves", error)

    def _prepare_loads(self, prepare: Any, *arguments: Any, **named: Any) -> Any:
        """A layer-wise load can fail here, before any copy."""
        with memcache.access.preparing_loads():
            result = prepare(*arguments, **named)
        if self._take_failed_blocks():
            self.note_failed_load()
        return result

    def _queue_saves(self, queue: Any, *arguments: Any, **named: Any) -> Any:
        result = queue(*arguments, **named)
        if self._saves is not None and self._step.has_saves:
            self._saves.queue_withdrawn(self._metadata.requests)
        return result

    def _get_transfer_results(self, get_results: Any, *arguments: Any, **named: Any) -> Any:
        results = get_results(*arguments, **named)
        if getattr(results, "failed_recving", None):
            self.note_failed_load()
            results.failed_recving.clear()
        results.finished_recving.update(self._make_receipts())
        return results

    def _get_finished(self, get_finished: Any, *arguments: Any, **named: Any) -> Any:
        sent, loaded = get_finished(*arguments, **named)
        return sent, self._make_receipts().union(loaded or ())

    def _make_receipts(self) -> set[str]:
        """Call it after asking which loads have ended, so that no load is reported ahead of its failure."""
        step = self._step
        if self._take_failed_blocks():
            self.note_failed_load()
        if step.number == self._answered_step:
            return set()  # vLLM counts the receipts to learn whether every rank has sent one
        self._answered_step = step.number
        with self._lock:
            has_failed_load, self._has_failed_load = self._has_failed_load, False
        receipts = [(Receipt.SAVED, number) for number in self._take_saved_steps()]
        if memcache.access.is_used and not self._is_misfit:
            receipts.append((Receipt.GUARDED, step.number))
            if not has_failed_load:
                receipts.append((Receipt.LOADED, step.number))
        return {receipt.for_step(step.scheduler, number) for receipt, number in receipts}

    def _take_saved_steps(self) -> list[int]:
        saved = []
        while self._unsaved_steps:
            number = self._unsaved_steps[0]
            # With drafts, the runner queues a step's saves after it has asked for that step's results.
            may_queue_more = number == self._step.number
            if may_queue_more or (self._saves is not None and self._saves.has_saves_until(number)):
                break
            saved.append(self._unsaved_steps.popleft())
        return saved


def _read_step(metadata: Any) -> Step | None:
    fields = getattr(metadata, STEP_ATTRIBUTE, None)
    return Step(*fields) if fields else None


def _read_end_of_scheduler_lease(metadata: Any) -> float | None:
    """With ``use_scheduler_lookup``, the scheduler leases a step's keys. The end is in Unix time, as hosts can differ.

    If a version renames these fields, such loads have no lease that the guard knows of, and fail.
    """
    lease = getattr(metadata, "scheduler_gva_read_lease", None)
    return getattr(lease, "copy_deadline", None)


def _end_engine(why: str) -> None:
    report.log.critical("A load from the pool has failed and %s, so the engine ends", why)
    report.count("failed_loads")
    os._exit(_EXIT_CODE)  # an exception would be caught by the connector, or end only its thread
