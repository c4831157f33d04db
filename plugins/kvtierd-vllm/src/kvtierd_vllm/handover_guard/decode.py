"""The half of the guard in decode's scheduler: it leases a request's blocks at prefill from its arrival to its copy's end.

The copy begins once prefill has granted the lease. It is used once prefill has said that it has held the blocks until
then. So no clock is trusted, and neither the ranks nor the kind of connector matter.
"""

from __future__ import annotations

from typing import Any

from .holder import ASK_AGAIN, LeaseHolder, Stage
from .hooks import require, wrap
from .ticket import read_ticket


class DecodeGuard:
    """Takes over a scheduler. Raises, and changes nothing, if a name that it needs is missing.

    ``failed_copies`` is from ``read_receipts``.
    """

    def __init__(self, scheduler: Any, failed_copies: set[str]) -> None:
        from vllm.v1.request import RequestStatus

        require(scheduler, "add_request", "schedule", "update_from_output")
        require(
            scheduler,
            "finished_recving_kv_req_ids",
            "failed_recving_kv_req_ids",
            "recompute_kv_load_failures",
        )
        require(scheduler.connector, "get_num_new_matched_tokens")
        self._scheduler = scheduler
        self._copying_status = RequestStatus.WAITING_FOR_REMOTE_KVS
        self._failed_copies = failed_copies
        self._leases = LeaseHolder(scheduler, self._needs_blocks)
        wrap(scheduler, "add_request", self._add_request)
        wrap(scheduler, "schedule", self._schedule)
        wrap(scheduler, "update_from_output", self._update)
        wrap(scheduler.connector, "get_num_new_matched_tokens", self._look_up_once_leased)

    def _add_request(self, add: Any, request: Any) -> Any:
        if _awaits_copy(request):
            self._follow(request)
        return add(request)

    def _follow(self, request: Any) -> None:
        params = request.kv_transfer_params
        try:
            ticket = read_ticket(params)
        except ValueError as error:
            self._leases.failures[request] = str(error)
            return
        if ticket is None:
            return
        if not ticket.is_for(request.prompt_token_ids or [], params.get("last_token_id")):
            # vLLM gives all prompts of a batch the parameters of the first.
            request.kv_transfer_params = None
            return
        self._leases.follow(request, ticket.handover, ticket.port)

    def _needs_blocks(self, request: Any) -> bool:
        """Not after its end, nor once it runs: with its copy, or without one because L1 had all of its prompt."""
        is_copying = request.status == self._copying_status
        return not request.is_finished() and (is_copying or _awaits_copy(request))

    # -- planning a step

    def _schedule(self, schedule: Any, *arguments: Any, **named: Any) -> Any:
        """Hides the unconfirmed copies from this step only, since an abort must still find that they have ended."""
        ended_copies = self._scheduler.finished_recving_kv_req_ids
        self._leases.exchange(ended_copies)
        hidden = {name for name in ended_copies if not self._leases.has_reached(name, Stage.CONFIRMED)}
        ended_copies -= hidden
        try:
            return schedule(*arguments, **named)
        finally:
            self._scheduler.finished_recving_kv_req_ids |= hidden

    def _look_up_once_leased(self, look_up: Any, request: Any, *arguments: Any, **named: Any) -> Any:
        """After a copy, the connector lets prefill free the blocks. That must not come before the lease."""
        if _awaits_copy(request) and not self._leases.has_reached(request.request_id, Stage.LEASED):
            return ASK_AGAIN
        return look_up(request, *arguments, **named)

    # -- reading its result

    def _update(self, update: Any, *arguments: Any, **named: Any) -> Any:
        outputs_by_client = update(*arguments, **named)
        while self._failed_copies:
            if request := self._scheduler.requests.get(self._failed_copies.pop()):
                self._leases.failures[request] = "its copy has failed"
        for request in self._leases.list_failed():
            if not self._is_being_written(request):
                self._give_up(request)
        self._leases.tell_clients(outputs_by_client)
        return outputs_by_client

    def _is_being_written(self, request: Any) -> bool:
        """Old versions would free the blocks of a request that ends now, although its copy goes on."""
        has_begun = request.status == self._copying_status
        return has_begun and request.request_id not in self._scheduler.finished_recving_kv_req_ids

    def _give_up(self, request: Any) -> None:
        """Follows ``kv_load_failure_policy``, as vLLM does after a failed copy. The copy never enters L1."""
        self._leases.report_failure(request)
        if not self._scheduler.recompute_kv_load_failures:
            self._leases.end_with_error(request)
            # Old versions keep the id, and would not wait for the copy of a later request that has it.
            self._scheduler.finished_recving_kv_req_ids.discard(request.request_id)
            self._scheduler.failed_recving_kv_req_ids.discard(request.request_id)
        elif _awaits_copy(request):
            request.kv_transfer_params = None
        else:
            request.num_computed_tokens = 0
            self._scheduler.failed_recving_kv_req_ids.add(request.request_id)


def _awaits_copy(request: Any) -> bool:
    """The connector clears the flag when it begins the copy."""
    params = request.kv_transfer_params
    return bool(params and params.get("do_remote_prefill"))
