"""Follows the loads from the pool in the scheduler, and undoes those for which a worker's receipt is missing."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable
from typing import Any

from .hooks import options_of, require, wrap
from .restarts import Restarts, can_begin_again, parameters_of


@dataclasses.dataclass
class _Suspect:
    """A request that may have wrong blocks, if a load within a forward pass turns out to have failed."""

    request: Any
    step: int  # the last one in which it has loaded, or taken blocks from L1
    blocks: set[int] = dataclasses.field(default_factory=set)


class Loads:
    """The loads of one scheduler.

    An asynchronous load ends before its request computes, or shares a block. A load within a forward pass is used at
    once: by its request, and through L1 by any that is admitted until the step has its receipt.
    """

    def __init__(self, scheduler: Any, store: Any) -> None:
        from vllm.v1.request import RequestStatus

        require(
            scheduler,
            "requests",
            "finish_requests",
            "finished_recving_kv_req_ids",
            "failed_recving_kv_req_ids",
        )
        require(scheduler.kv_cache_manager, "get_block_ids", "evict_blocks")
        require(scheduler.connector, "update_state_after_alloc")
        require(store, "update_state_after_alloc", "request_finished")
        require(RequestStatus, "WAITING", "WAITING_FOR_REMOTE_KVS", "PREEMPTED")
        self._scheduler = scheduler
        self._store = store
        self._status = RequestStatus
        self._finish = scheduler.finish_requests
        self._restarts = Restarts(scheduler)
        options = options_of(store)
        self._are_asynchronous = bool(options.get("load_async")) and not options.get("use_layerwise")
        # Of the step that is being planned:
        self._admitted: list[Any] = []
        self._hits: set[str] = set()
        self._is_queue_blocked = False
        # Asynchronous loads:
        self._loading: dict[str, Any] = {}
        self._deferred_aborts: dict[str, Any] = {}  # the status that each is to get
        # Loads within a forward pass:
        self._doubtful_steps: dict[int, int] = {}  # each step's number of loads
        self._suspects: dict[str, _Suspect] = {}
        self._spoilt: dict[str, int] = {}  # the last step that may name each
        self._last_step = 0
        self._judged_step = 0

    def attach(self) -> None:
        wrap(self._scheduler.connector, "update_state_after_alloc", self._admit)
        wrap(self._store, "update_state_after_alloc", self._note_hit)
        wrap(self._store, "request_finished", self._end_in_store)
        if hasattr(self._store, "request_finished_all_groups"):
            wrap(self._store, "request_finished_all_groups", self._end_in_store)
        wrap(self._scheduler, "finish_requests", self._abort)

    @property
    def doubtful_steps(self) -> tuple[int, ...]:
        return tuple(self._doubtful_steps)

    def is_spoilt(self, request_id: str) -> bool:
        return request_id in self._spoilt

    def may_load(self, request: Any) -> bool:
        """Returns whether a failure of this request's load could be undone.

        A request does not try again after a failed load: a key that is listed but unreadable would fail for ever.
        """
        if getattr(request, "kvtierd_load_failed", False):
            return False
        return self._are_asynchronous or can_begin_again(request)

    # -- while a step is planned

    def must_wait(self, request: Any) -> bool:
        """A request that cannot begin again must take no doubtful block from L1, so it waits for the receipts.

        Those behind it wait too, or their loads would keep it waiting for ever.
        """
        is_l1_doubtful = bool(self._doubtful_steps or (self._hits and not self._are_asynchronous))
        self._is_queue_blocked |= is_l1_doubtful and not can_begin_again(request)
        return self._is_queue_blocked

    def _admit(self, admit: Any, request: Any, *arguments: Any, **named: Any) -> Any:
        self._admitted.append(request)
        if getattr(request, "kvtierd_has_only_loaded", False):
            request.kvtierd_has_only_loaded = False
            # Some schedulers would send it to the workers as a new request, without the tokens that it has generated.
            if request.num_preemptions and request.status == self._status.WAITING:
                request.status = self._status.PREEMPTED
        return admit(request, *arguments, **named)

    def _note_hit(
        self, admit: Any, request: Any, blocks: Any, num_external_tokens: int, *rest: Any, **named: Any
    ) -> Any:
        if num_external_tokens:
            self._hits.add(request.request_id)
        return admit(request, blocks, num_external_tokens, *rest, **named)

    def begin_step(self, step: int, scheduled: Iterable[str], further_loads: set[str]) -> None:
        """Records a planned step. ``further_loads`` are those that the connector makes without a new hit."""
        self._last_step = step
        self._is_queue_blocked = False
        admitted = self._admitted
        loads = self._hits | further_loads
        self._admitted = []
        self._hits = set()
        if not (loads or self._doubtful_steps):
            return
        requests = self._scheduler.requests
        in_forward_pass = loads.intersection(scheduled)
        for request_id in loads - in_forward_pass:
            self._loading[request_id] = requests[request_id]
            requests[request_id].kvtierd_has_only_loaded = True
        if not self._doubtful_steps:  # those ahead of the step's first load have taken none of its blocks
            at_risk = itertools.dropwhile(lambda each: each.request_id not in in_forward_pass, admitted)
            admitted = list(at_risk)
        if in_forward_pass:
            self._doubtful_steps[step] = len(in_forward_pass)
        if not self._doubtful_steps:
            return
        readers = [each for each in admitted if not parameters_of(each).skip_reading_prefix_cache]
        for request in (*readers, *map(requests.get, in_forward_pass)):
            self._suspects.setdefault(request.request_id, _Suspect(request, step)).step = step
        # In each step, because a block stays in L1 after its request has released it.
        for request_id in self._suspects.keys() & set(scheduled):
            blocks_by_group = self._scheduler.kv_cache_manager.get_block_ids(request_id)
            self._suspects[request_id].blocks.update(*blocks_by_group)

    def is_loading(self, request_id: str) -> bool:
        return request_id in self._loading

    # -- when its result comes

    def judge_step(self, step: int, *, have_loads_arrived: bool) -> int:
        """Undoes all that a failed load may have spoilt, and returns how many loads that has cost.

        Call it before vLLM reads the step's result.
        """
        # vLLM's fault tolerance can drop a step's result, and with it the word of a failure.
        has_lost_results = step != self._judged_step + 1
        self._judged_step = step
        ended_steps = [each for each in self._doubtful_steps if each <= step]
        loads_in_step = sum(map(self._doubtful_steps.pop, ended_steps))
        if has_lost_results or not have_loads_arrived:
            lost_loads = loads_in_step + self._discard_asynchronous_loads()
            if loads_in_step:
                lost_loads += sum(self._doubtful_steps.values())
                self._restart_suspects()
            return lost_loads
        if self._suspects:
            first_doubt = min(self._doubtful_steps, default=self._last_step + 1)
            self._suspects = {name: each for name, each in self._suspects.items() if each.step >= first_doubt}
        return 0

    def _discard_asynchronous_loads(self) -> int:
        """No receipt says which one has failed."""
        failed = self._scheduler.failed_recving_kv_req_ids
        requests = [request for name, request in self._loading.items() if name not in failed]
        for request in requests:
            self._discard_received_blocks(request)
        return len(requests)

    def _discard_received_blocks(self, request: Any) -> None:
        """Has vLLM free all blocks of a waiting request once its transfer has ended, and schedule it anew."""
        request.kvtierd_load_failed = True
        request.num_computed_tokens = 0
        self._scheduler.failed_recving_kv_req_ids.add(request.request_id)

    def _restart_suspects(self) -> None:
        suspects, self._suspects = self._suspects, {}
        self._doubtful_steps.clear()
        for name, suspect in suspects.items():
            request = suspect.request
            if request.status == self._status.WAITING_FOR_REMOTE_KVS:
                self._discard_received_blocks(request)
                continue
            self._spoilt[name] = self._last_step + 1  # which may save the tail of a request that has ended
            if not request.is_finished():
                self._restarts.restart(request)
        spoilt_blocks = {block for suspect in suspects.values() for block in suspect.blocks}
        self._scheduler.kv_cache_manager.evict_blocks(spoilt_blocks)

    def drop_spoilt_tokens(self, result: Any) -> None:
        """Some schedulers go on with an aborted request while its blocks are being saved, and put those into L1."""
        if not (self._spoilt and result.sampled_token_ids):
            return
        for index, request_id in enumerate(result.req_ids):
            if request_id in self._spoilt:
                result.sampled_token_ids[index] = []

    def end_step(self, step: int, ended_loads: set[str], outputs_by_client: dict[int, Any]) -> None:
        """Carries out the aborts that have waited for these loads, and corrects what vLLM will tell its clients."""
        for request_id in ended_loads & self._loading.keys():
            del self._loading[request_id]
            if request_id in self._deferred_aborts:
                self._finish_and_forget({request_id}, self._deferred_aborts.pop(request_id))
        self._restarts.correct(outputs_by_client, aborted=self._spoilt)
        if self._spoilt:
            self._spoilt = {name: last for name, last in self._spoilt.items() if last > step}

    # -- clients that leave

    def _abort(self, _finish: Any, request_ids: str | Iterable[str] | None, finished_status: Any) -> Any:
        """Ends these requests, or all. One that is loading ends with its load.

        Otherwise some versions would never free its blocks, and others would free them while the load still writes.
        """
        if request_ids is None:
            names = set(self._scheduler.requests)
            # vLLM tells the clients by the ids that this call returns.
            for name, request in self._scheduler.requests.items():
                if name in self._loading or self._restarts.is_copy(request):
                    self._restarts.announce_abort(request)
        else:
            names = self._restarts.add_copies([request_ids] if isinstance(request_ids, str) else request_ids)
        self._deferred_aborts |= dict.fromkeys(names & self._loading.keys(), finished_status)
        return self._finish_and_forget(names - self._loading.keys(), finished_status)

    def _finish_and_forget(self, request_ids: set[str], status: Any) -> Any:
        """Some schedulers keep the ids, and would not wait for the load of a later request that has one of them."""
        finished = self._finish(request_ids, status)
        self._scheduler.finished_recving_kv_req_ids -= request_ids
        self._scheduler.failed_recving_kv_req_ids -= request_ids
        return finished

    def _end_in_store(self, end: Any, request: Any, *arguments: Any, **named: Any) -> Any:
        """Some versions would keep the blocks of a request that has only loaded, for a save that never comes."""
        if getattr(request, "kvtierd_has_only_loaded", False):
            return False, None
        return end(request, *arguments, **named)
