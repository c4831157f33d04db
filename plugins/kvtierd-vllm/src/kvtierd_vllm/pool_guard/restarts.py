"""Lets a request begin again that has computed with wrong blocks.

It is aborted as by its client, which every runner and connector can handle, and a copy is queued. The copy has another
id, since connectors keep state under the old one. Clients only see their own id.
"""

from __future__ import annotations

import functools
import uuid
from collections.abc import Iterable
from typing import Any

from .hooks import require


def make_repeatable_request(make: Any, *arguments: Any, **named: Any) -> Any:
    """Returns vLLM's request, with the means to make it anew."""
    request = make(*arguments, **named)
    request.kvtierd_make_again = functools.partial(make_repeatable_request, make, *arguments, **named)
    return request


def parameters_of(request: Any) -> Any:
    return request.sampling_params or request.pooling_params


def can_begin_again(request: Any) -> bool:
    """A preempted request has sent tokens to its client, and one with streamed input has more than its first prompt."""
    return not request.num_output_tokens and not getattr(request, "resumable", False)


class Restarts:
    """The copies in one scheduler, and the ends of requests of which the scheduler itself tells no client."""

    def __init__(self, scheduler: Any) -> None:
        from vllm.v1 import engine
        from vllm.v1.request import RequestStatus

        require(engine, "EngineCoreOutput", "EngineCoreOutputs", "FinishReason")
        require(scheduler, "add_request")
        self._engine = engine
        self._aborted_status = RequestStatus.FINISHED_ABORTED
        self._scheduler = scheduler
        self._finish = scheduler.finish_requests
        self._suffix = f"~{uuid.uuid4().hex[:8]}"
        self._copies: dict[str, str] = {}  # by the client's id
        self._ends: list[tuple[Any, Any]] = []

    def restart(self, request: Any) -> None:
        """Aborts the request and queues a copy. If it cannot begin again, its client gets an error."""
        copy = self._make_copy(request) if can_begin_again(request) and not self.is_copy(request) else None
        self._finish(request.request_id, self._aborted_status)
        if copy is not None:
            self._scheduler.add_request(copy)
            self._copies[request.request_id] = copy.request_id
            if copy.num_prompt_tokens == request.num_prompt_tokens:
                return
            self._finish(copy.request_id, self._aborted_status)  # some schedulers shorten a prompt each time
        self._ends.append((request, self._engine.FinishReason.ERROR))

    def _make_copy(self, request: Any) -> Any:
        parameters_of(request).skip_reading_prefix_cache = True  # so it cannot meet a wrong block again
        copy = request.kvtierd_make_again()
        copy.request_id = request.request_id + self._suffix
        copy.structured_output_request = request.structured_output_request  # which has the compiled grammar
        return copy

    def add_copies(self, request_ids: Iterable[str]) -> set[str]:
        """Returns these ids, and those of their copies."""
        ids = set(request_ids)
        return ids | {self._copies[each] for each in ids & self._copies.keys()}

    def is_copy(self, request: Any) -> bool:
        return bool(request.request_id.endswith(self._suffix))

    def announce_abort(self, request: Any) -> None:
        self._ends.append((request, self._engine.FinishReason.ABORT))

    def correct(self, outputs_by_client: dict[int, Any], aborted: Iterable[str]) -> None:
        """Removes what the aborted requests have made, adds the announced ends, and gives each copy its client's id."""
        aborted = set(aborted)
        if not (aborted or self._copies or self._ends):
            return
        for outputs in outputs_by_client.values():
            outputs.outputs = [output for output in outputs.outputs if output.request_id not in aborted]
        for request, reason in self._ends:
            end = self._engine.EngineCoreOutput(
                request_id=request.request_id, new_token_ids=[], finish_reason=reason
            )
            outputs_by_client.setdefault(
                request.client_index, self._engine.EngineCoreOutputs()
            ).outputs.append(end)
        self._ends.clear()
        for outputs in outputs_by_client.values():
            for output in outputs.outputs:
                output.request_id = output.request_id.removesuffix(self._suffix)
            if outputs.finished_requests:
                finished = outputs.finished_requests - self._copies.keys()
                outputs.finished_requests = {each.removesuffix(self._suffix) for each in finished}
        self._copies = {own: copy for own, copy in self._copies.items() if copy in self._scheduler.requests}
