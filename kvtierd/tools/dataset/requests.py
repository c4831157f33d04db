"""The one reader of requests: from a dataset, trace or log to conversations or trace requests, in the file's order."""

import dataclasses
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset.conversations import (
    Conversation,
    TraceRequest,
    parse_conversation,
    parse_trace_request,
)
from kvtierd.tools.dataset.forms import Form, detect_form, use_input_as_prompt, why_not_a_request
from kvtierd.tools.dataset.records import read_records
from kvtierd.tools.dataset.skips import KNOWN_FORMS, Skips
from kvtierd.tools.dataset.times import TimeUnit, detect_time_unit

_PROBED_RECORDS: Final = 200  # tell the block size and the time unit
_MIN_AGREEMENT: Final = 0.9
_USUAL_BLOCK_TOKENS: Final = (512, 128, 16, 64, 256, 1024, 32, 2048)  # of equal fits, the first is taken
_FIRST_GENERATED_ID: Final = -(2**62)  # far from the ids of any trace
_TRACE_FORMS: Final = ("mooncake", "lengths")
# The field that marks a turn which never needs its session's history put in front.
_WHOLE_PROMPT_FIELD: Final = "has its whole prompt"
_MAX_SESSION_DEPTH: Final = 8


class RequestReader:
    """Reads a file once, through ``trace_requests`` if ``is_trace``, else through ``conversations``.

    Attributes:
        form: As given, else that of the first known record; ``None`` if there is none.
        time_unit: As given, else detected; ``None`` if ambiguous, and then only the order of the times holds.

    Raises:
        WorkloadError: as ``read_records``; ``dataset.empty`` after the last record, if none could be used.
    """

    def __init__(
        self,
        path: Path,
        skips: Skips,
        *,
        form: Form | None = None,
        time_unit: TimeUnit | None = None,
    ) -> None:
        self._path = path
        self._skips = skips
        self._unknown_fields = ""
        records = self._filter_known_forms(_unpack_sessions(read_records(path, skips)), form)
        first = list(itertools.islice(records, 1))
        self.form: Form | None = None
        if first:
            _, first_record, self.form = first[0]
            if self.form in _TRACE_FORMS or "timestamp" in first_record:
                first += itertools.islice(records, _PROBED_RECORDS - 1)
        self._probed = [record for _, record, _ in first]
        self._records = itertools.chain(first, records)
        if self.form == "lengths" and any(kind == "mooncake" for _, _, kind in first):
            self.form = "mooncake"
        self.time_unit = time_unit or detect_time_unit(self._probed)
        self.is_trace = self.form in _TRACE_FORMS

    def conversations(self) -> Iterator[Conversation]:
        """Yields the file's conversations. A QA pair has a single question; an AIPerf session's turns are joined.

        Raises ``WorkloadError`` at the end if no record could be used.
        """
        count = 0
        sessions: dict[str, Conversation] = {}  # AIPerf's turns, one a record, may lie anywhere in the file
        for where, record, form in self._records:
            conversation = parse_conversation(
                record, form, count + 1, self.time_unit or "ms", self._skips, where
            )
            if conversation is None:
                continue
            count += 1
            # Once a session is held back, records without one wait too, so that they do not overtake it.
            if form == "aiperf" and (conversation.session or sessions):
                key = conversation.session or where
                if earlier := sessions.get(key):
                    conversation = dataclasses.replace(earlier, turns=earlier.turns + conversation.turns)
                sessions[key] = conversation
            else:
                yield conversation
        yield from sessions.values()
        if not count:
            raise self.empty_error()

    def detect_block_tokens(self, preferred: int) -> int | None:
        """Returns the tokens per hash id that best fit the trace's lengths: ``preferred``, a usual size, or ``None``.

        Only the first ``_PROBED_RECORDS`` count. If these have no ids, ``preferred`` fits.
        """
        parsed = (parse_trace_request(record, "ms", Skips(), "") for record in self._probed)
        requests = [r for r in parsed if r and r.hash_ids and r.input_tokens]
        fitting = {size: _count_fitting(requests, size) for size in (preferred, *_USUAL_BLOCK_TOKENS)}
        best = max(fitting, key=lambda size: fitting[size])
        return best if fitting[best] >= _MIN_AGREEMENT * len(requests) else None

    def trace_requests(self, block_tokens: int) -> Iterator[TraceRequest]:
        """Yields the requests, each with its whole prompt. Blocks without an id get a unique id.

        A turn that gives only its new tokens gets its session's history in front. Raises ``WorkloadError`` at the end
        if no record could be used.
        """
        request = None  # stays None only if no record can be used
        new_ids = itertools.count(_FIRST_GENERATED_ID)
        latest: dict[str, TraceRequest] = {}
        for where, record, _ in self._records:
            if (parsed := parse_trace_request(record, self.time_unit or "ms", self._skips, where)) is None:
                continue
            request = parsed
            earlier = latest.get(parsed.session)
            if (
                earlier
                and _WHOLE_PROMPT_FIELD not in record
                and _is_incremental_turn(earlier, request, block_tokens)
            ):
                self._skips.add("a turn without its session's prefix was appended to the history", where)
                tokens = earlier.input_tokens + earlier.output_tokens + request.input_tokens
                shared = earlier.hash_ids[: earlier.input_tokens // block_tokens]
                request = _with_padded_ids(request, tokens, shared, new_ids, block_tokens)
            elif record.get("hash_ids") is None:
                self._skips.add("a request without hash_ids was given a unique prompt", where)
                request = _with_padded_ids(request, request.input_tokens, (), new_ids, block_tokens)
            if request.session:
                latest[request.session] = request
            yield request
        if request is None:
            raise self.empty_error()

    def empty_error(self, *, unknown_form: bool = False) -> WorkloadError:
        """Returns the error for a file without a usable request. ``unknown_form`` changes only the error's code."""
        why = "; ".join(self._skips.lines(hints=False)) or "it is empty"
        return WorkloadError(
            f"{self._path} has no request that can be used",
            why=why + (f"; the fields are {self._unknown_fields}" if self._unknown_fields else ""),
            hint=self._skips.hint or KNOWN_FORMS,
            code="sizing.form" if unknown_form else "dataset.empty",
        )

    def _filter_known_forms(
        self, records: Iterator[tuple[str, dict[str, Any]]], given: Form | None
    ) -> Iterator[tuple[str, dict[str, Any], Form]]:
        """Yields the location, record and form of each request with a given or known form; counts others as skips."""
        for where, written in records:
            record = use_input_as_prompt(written)
            if reason := why_not_a_request(record):
                self._skips.add(reason, where)
            elif form := given or detect_form(record):
                yield where, record, form
            else:
                self._unknown_fields = self._unknown_fields or ", ".join(record)[:200]
                self._skips.add("no question, conversations or messages", where)


def _unpack_sessions(records: Iterator[tuple[str, dict[str, Any]]]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields a Mooncake record for each request of a session record, and other records unchanged, with locations.

    WEKA's traces of coding agents have a whole session in each record.
    Block ids are made unique to their session, unless ``hash_id_scope`` is "global". Timestamps are dropped, and the
    think time becomes the delay.
    """
    for number, (where, record) in enumerate(records, 1):
        requests = list(_flatten_requests(record, 0)) if "requests" in record else ()
        if not any("in" in request for request in requests):
            yield where, record
            continue
        # Block ids count within their session, unless the file says otherwise.
        offset = 0 if record.get("hash_id_scope") == "global" else number << 32
        for request in requests:
            ids = request.get("hash_ids")
            if isinstance(ids, list):
                ids = [block + offset if isinstance(block, int) else block for block in ids]
            think_seconds = request.get("think_time")
            turn = {
                "input_length": request.get("in"),
                "output_length": request.get("out"),
                "hash_ids": ids,
                "session_id": f"{record.get('id', '')}#{number}",
                _WHOLE_PROMPT_FIELD: True,
            }
            if isinstance(think_seconds, int | float):
                turn["delay"] = 1000 * think_seconds
            yield where, turn


def _flatten_requests(group: dict[str, Any], depth: int) -> Iterator[dict[str, Any]]:
    """Yields the requests of a session, including the requests of sub-agents.

    Entries that are no objects, and groups from ``_MAX_SESSION_DEPTH`` on, are dropped.
    """
    entries = group.get("requests")
    if not isinstance(entries, list) or depth >= _MAX_SESSION_DEPTH:
        return
    for entry in entries:
        if not isinstance(entry, dict):
            continue
        if "requests" in entry:
            yield from _flatten_requests(entry, depth + 1)
        else:
            yield entry


def _count_fitting(requests: Sequence[TraceRequest], size: int) -> int:
    """Returns how many requests have one id per block of ``size`` tokens.

    A partial last block may have an id or not.
    """
    return sum(r.input_tokens // size <= len(r.hash_ids) <= -(-r.input_tokens // size) for r in requests)


def _is_incremental_turn(earlier: TraceRequest, turn: TraceRequest, block_tokens: int) -> bool:
    """Returns whether a session's turn gives only its new tokens. Other traces repeat the chat history each turn.

    Such a turn has no timestamp, and either has no ids or does not begin with the earlier turn's first full block.
    """
    if turn.timestamp_seconds is not None:
        return False
    # The id of a partial block changes when the block grows.
    return not turn.hash_ids or (
        earlier.input_tokens >= block_tokens and turn.hash_ids[:1] != earlier.hash_ids[:1]
    )


def _with_padded_ids(
    request: TraceRequest, tokens: int, ids: tuple[int, ...], new_ids: Iterator[int], block_tokens: int
) -> TraceRequest:
    """Returns a copy of the request with ``tokens`` input tokens, and ``ids`` padded from ``new_ids`` to match."""
    added = itertools.islice(new_ids, -(-tokens // block_tokens) - len(ids))
    return dataclasses.replace(request, input_tokens=tokens, hash_ids=(*ids, *added))
