"""Keeps a scheduler's leases on blocks of other engines, from a request's arrival until it needs them no more."""

from __future__ import annotations

import collections
import concurrent.futures
import dataclasses
import enum
import secrets
import time
from collections.abc import Callable, Container
from typing import Any, Final

from . import report
from .hooks import require
from .leases import Lease
from .wire import LeaseClient, Peer

RENEWAL_SECONDS: Final = 5.0  # which also finds an engine that has ended
# An answer takes about a millisecond. Without this wait, each would cost its request a step.
_BRIEF_WAIT_SECONDS: Final = 0.003
_OVERDUE_WAIT_SECONDS: Final = 1.0
# As the answer to a lookup: vLLM passes over the request until the next step.
ASK_AGAIN: Final = (None, False)
LATE: Final = "it is late: the other engine has freed its blocks"


class Stage(enum.Enum):
    """How far a lease has come. Only a copy that decode has made gets confirmed."""

    NEW = enum.auto()
    ASKING = enum.auto()
    LEASED = enum.auto()
    CONFIRMING = enum.auto()
    CONFIRMED = enum.auto()
    FORGOTTEN = enum.auto()


@dataclasses.dataclass(eq=False)
class _Handover:
    request: Any
    peer: Peer
    lease: Lease
    stage: Stage = Stage.NEW
    renewed_seconds: float = 0.0  # when the last question that got a lease was sent


@dataclasses.dataclass
class _Question:
    """What one engine is asked in one step."""

    keep: list[_Handover] = dataclasses.field(default_factory=list)
    release: list[_Handover] = dataclasses.field(default_factory=list)
    asked_seconds: float = dataclasses.field(default_factory=time.monotonic)


class LeaseHolder:
    """Takes, renews and ends the leases of one scheduler's requests, and says which of those must fail.

    Raises ``AttributeError`` if vLLM lacks a name that it needs.

    Attributes:
        failures: The cause, by request. Its user ends those of ``list_failed``.
    """

    def __init__(self, scheduler: Any, needs_blocks: Callable[[Any], bool]) -> None:
        from vllm.v1 import engine
        from vllm.v1.request import RequestStatus

        require(scheduler, "finish_requests", "requests")
        require(engine, "EngineCoreOutput", "EngineCoreOutputs")
        require(engine.FinishReason, "ERROR")
        require(RequestStatus, "FINISHED_ERROR")
        self.failures: dict[Any, str] = {}
        self._scheduler = scheduler
        self._needs_blocks = needs_blocks
        self._engine = engine
        self._error_status = RequestStatus.FINISHED_ERROR
        self._client = LeaseClient()
        self._handovers: dict[str, _Handover] = {}  # by the request's id
        self._questions: dict[concurrent.futures.Future[set[str]], _Question] = {}
        self._next_renewal_seconds = 0.0
        self._ended: list[Any] = []  # requests whose clients have not been told yet

    def follow(self, request: Any, handover: str, port: int) -> None:
        """Asks for a lease at the next ``exchange``."""
        peer = Peer(str(request.kv_transfer_params.get("remote_host")), port)
        lease = Lease(handover, holder=secrets.token_hex(8))
        self._handovers[request.request_id] = _Handover(request, peer, lease)

    def has_reached(self, request_id: str, stage: Stage) -> bool:
        """A request that is not followed has reached every stage, and one that is to fail none."""
        if self._scheduler.requests.get(request_id) in self.failures:
            return False
        handover = self._handovers.get(request_id)
        return handover is None or handover.stage is stage

    def fail_unrenewed(self, seconds: float) -> None:
        """Lets the requests fail whose leases have not been renewed for so long. Call it after ``exchange``."""
        if not self._list_unrenewed(seconds):
            return
        # After a long step of this engine, the renewal has only just been asked for.
        concurrent.futures.wait(self._questions, _OVERDUE_WAIT_SECONDS)
        self._read_answers()
        for handover in self._list_unrenewed(seconds):
            self.failures[handover.request] = f"its lease has not been renewed for {seconds:.0f} s"

    def _list_unrenewed(self, seconds: float) -> list[_Handover]:
        """An ended request cannot fail any more, and must not hold up each step."""
        since = time.monotonic() - seconds
        leased = (each for each in self._handovers.values() if each.stage is Stage.LEASED)
        return [each for each in leased if each.renewed_seconds < since and not each.request.is_finished()]

    def exchange(self, ended_copies: Container[str] = ()) -> None:
        """Sends the questions that are due, and reads the answers that have come. An ended copy gets confirmed."""
        self._ask(ended_copies)
        self._read_answers()

    def _ask(self, ended_copies: Container[str]) -> None:
        must_renew = time.monotonic() >= self._next_renewal_seconds
        if must_renew:
            self._next_renewal_seconds = time.monotonic() + RENEWAL_SECONDS
        questions: dict[Peer, _Question] = collections.defaultdict(_Question)
        is_answer_awaited = False
        for name, handover in list(self._handovers.items()):
            if not self._needs_blocks(handover.request):
                if handover.stage in {Stage.ASKING, Stage.LEASED}:
                    questions[handover.peer].release.append(handover)
                self._forget(handover)
            elif handover.stage is Stage.NEW:
                handover.stage = Stage.ASKING
                questions[handover.peer].keep.append(handover)
                is_answer_awaited = True
            elif handover.stage is Stage.LEASED and name in ended_copies:
                handover.stage = Stage.CONFIRMING
                questions[handover.peer].release.append(handover)
                is_answer_awaited = True
            elif handover.stage is Stage.LEASED and must_renew:
                questions[handover.peer].keep.append(handover)
        answers = [self._send(peer, question) for peer, question in questions.items()]
        if is_answer_awaited:
            concurrent.futures.wait(answers, _BRIEF_WAIT_SECONDS)

    def _forget(self, handover: _Handover) -> None:
        handover.stage = Stage.FORGOTTEN  # so that an answer which is under way has no effect
        if self._handovers.get(handover.request.request_id) is handover:
            del self._handovers[handover.request.request_id]

    def _send(self, peer: Peer, question: _Question) -> concurrent.futures.Future[set[str]]:
        keep = [handover.lease for handover in question.keep]
        release = [handover.lease for handover in question.release]
        answer = self._client.ask(peer, keep, release)
        self._questions[answer] = question
        return answer

    def _read_answers(self) -> None:
        for answer in [each for each in self._questions if each.done()]:
            question = self._questions.pop(answer)
            for handover in question.keep:
                is_renewal = handover.stage is not Stage.ASKING
                # An engine that stalls may still hold the blocks. A later question will tell.
                if is_renewal and isinstance(answer.exception(), TimeoutError):
                    continue
                if handover.stage in {Stage.ASKING, Stage.LEASED}:
                    handover.renewed_seconds = question.asked_seconds
                    self._advance(handover, answer, Stage.LEASED)
            for handover in question.release:
                if handover.stage is Stage.CONFIRMING:
                    self._advance(handover, answer, Stage.CONFIRMED)

    def _advance(
        self, handover: _Handover, answer: concurrent.futures.Future[set[str]], stage: Stage
    ) -> None:
        """Moves the handover to this stage if the other engine holds its blocks, and else lets it fail."""
        error = answer.exception()
        if error is None and handover.lease.handover in answer.result():
            handover.stage = stage
            return
        self._forget(handover)
        host, port = handover.peer
        unreachable = (
            f"the other engine has ended, or its port {port} on {host} cannot be reached ({error!r})"
        )
        self.failures[handover.request] = LATE if error is None else unreachable

    # -- failures

    def list_failed(self) -> list[Any]:
        """Returns the requests that are to fail, and forgets those that have ended by themselves."""
        self.failures = {each: cause for each, cause in self.failures.items() if not each.is_finished()}
        return list(self.failures)

    def report_failure(self, request: Any) -> None:
        """Takes the request out of ``failures``, and tells the operator."""
        cause = self.failures.pop(request)
        report.log.warning("A handover fails, since %s. It is that of request %r", cause, request.request_id)
        if cause is LATE:
            report.count_late_handover()

    def end_with_error(self, request: Any) -> None:
        self._scheduler.finish_requests(request.request_id, self._error_status)
        self._ended.append(request)

    def tell_clients(self, outputs_by_client: dict[int, Any]) -> None:
        """Adds the errors of ``end_with_error`` to a step's outputs."""
        engine = self._engine
        for request in self._ended:
            end = engine.EngineCoreOutput(
                request_id=request.request_id, new_token_ids=[], finish_reason=engine.FinishReason.ERROR
            )
            outputs = outputs_by_client.setdefault(request.client_index, engine.EngineCoreOutputs())
            outputs.outputs.append(end)
        self._ended.clear()
