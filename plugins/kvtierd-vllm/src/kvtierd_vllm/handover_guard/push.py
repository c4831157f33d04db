"""The guard's halves for the push connector, with which prefill writes into blocks that decode has reserved.

Decode gives those up after a time, and does not tell prefill, which would then write over another request. So here
prefill takes the lease, and a transfer that has failed keeps its blocks for as long as that lasts.
"""

from __future__ import annotations

import copy
import time
from typing import Any, Final

from . import report
from .holder import ASK_AGAIN, LeaseHolder, Stage
from .hooks import list_class_names, list_connectors, require, require_fields, wrap
from .leases import LEASE_SECONDS, LeaseTable
from .wire import LeaseServer

RESERVATION_FIELD: Final = "kvtierd_reservation"  # the handover's name and decode's port for leases
_PUSH_CLASS: Final = "MooncakePushConnectorScheduler"
_MAX_UNRENEWED_SECONDS: Final = LEASE_SECONDS / 2  # the rest is for the steps and writes under way


def find_push_scheduler(connector: Any) -> Any:
    """Returns the scheduler's side of the push connector, or ``None``."""
    sides = (getattr(part, "connector_scheduler", None) for part in list_connectors(connector))
    return next((side for side in sides if _PUSH_CLASS in list_class_names(side)), None)


class PushDecodeGuard:
    """Takes over a scheduler. Raises, and changes nothing, if a name that it needs is missing."""

    def __init__(self, scheduler: Any, push_scheduler: Any) -> None:
        from vllm.v1.outputs import KVConnectorOutput

        require(scheduler, "update_from_output")
        require(push_scheduler.metaserver_client, "submit")
        require_fields(KVConnectorOutput, "finished_recving", "failed_recving")
        self._output_class = KVConnectorOutput
        # A request that a proxy has repeated would still write after the first has ended the transfer.
        self._table: LeaseTable[str] = LeaseTable(max_holders=1)
        self._server = LeaseServer(self._table, push_scheduler.side_channel_host)
        self._handovers: dict[str, str] = {}  # by the request's id
        wrap(push_scheduler.metaserver_client, "submit", self._add_reservation)
        wrap(scheduler, "update_from_output", self._update)

    def _add_reservation(self, submit: Any, request_id: str, url: Any, message: dict[str, Any]) -> Any:
        with report.on_misfit():
            if message["remote_num_external_tokens"]:
                self._handovers[request_id] = self._table.add(request_id)
                message[RESERVATION_FIELD] = [self._handovers[request_id], self._server.port]
        return submit(request_id, url, message)

    def _update(self, update: Any, planned: Any, result: Any, *arguments: Any, **named: Any) -> Any:
        """The scheduler hears of a failed transfer only when prefill's lease has ended."""
        output = result.kv_connector_output or self._output_class()
        ended = set(output.finished_recving or ())
        held_back = set()
        for request_id in self._handovers.keys() & ended:
            handover = self._handovers.pop(request_id)
            if request_id in output.failed_recving:
                self._table.give_up(handover)
                held_back.add(request_id)
            else:
                self._table.forget(handover)  # all of prefill's ranks have said that they are done
        unleased = set(self._table.take_unused(time.monotonic()))
        if held_back or unleased:
            # Copies, since all steps without work share one result.
            result = copy.copy(result)
            result.kv_connector_output = copy.copy(output)
            result.kv_connector_output.finished_recving = (ended - held_back) | unleased
            result.kv_connector_output.failed_recving = (output.failed_recving - held_back) | unleased
        return update(planned, result, *arguments, **named)


class PushPrefillGuard:
    """Takes over a scheduler. Raises, and changes nothing, if a name that it needs is missing."""

    def __init__(self, scheduler: Any) -> None:
        require(scheduler, "add_request", "schedule", "update_from_output")
        require(scheduler.connector, "get_num_new_matched_tokens")
        self._scheduler = scheduler
        self._leases = LeaseHolder(scheduler, self._may_still_write)
        wrap(scheduler, "add_request", self._add_request)
        wrap(scheduler, "schedule", self._schedule)
        wrap(scheduler, "update_from_output", self._update)
        wrap(scheduler.connector, "get_num_new_matched_tokens", self._look_up_once_leased)

    def _may_still_write(self, request: Any) -> bool:
        """The scheduler keeps an ended request until its workers have sent everything."""
        return self._scheduler.requests.get(request.request_id) is request

    def _add_request(self, add: Any, request: Any) -> Any:
        match (request.kv_transfer_params or {}).get(RESERVATION_FIELD):
            case None:
                pass  # decode has no guard
            case [str(handover), int(port), *_]:
                self._leases.follow(request, handover, port)
            case _:
                self._leases.failures[request] = f"{RESERVATION_FIELD} is no reservation"
        return add(request)

    def _look_up_once_leased(self, look_up: Any, request: Any, *arguments: Any, **named: Any) -> Any:
        if not self._leases.has_reached(request.request_id, Stage.LEASED):
            return ASK_AGAIN
        return look_up(request, *arguments, **named)

    def _schedule(self, schedule: Any, *arguments: Any, **named: Any) -> Any:
        """Ends a request before the step, since a write cannot be taken back."""
        self._leases.exchange()
        self._leases.fail_unrenewed(_MAX_UNRENEWED_SECONDS)
        for request in self._leases.list_failed():
            self._leases.report_failure(request)
            self._leases.end_with_error(request)
        return schedule(*arguments, **named)

    def _update(self, update: Any, *arguments: Any, **named: Any) -> Any:
        outputs_by_client = update(*arguments, **named)
        self._leases.tell_clients(outputs_by_client)
        self._leases.exchange()  # an engine that falls idle plans no step in which to release a lease
        return outputs_by_client
