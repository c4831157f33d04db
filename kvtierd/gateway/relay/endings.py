"""Judges how an answer has ended. Retries, the log and the metrics, and so ``status`` and verdicts, go by that. Pure."""

import contextlib
import re
from typing import Final, NamedTuple

from kvtierd.base.json_fields import FieldReader, parse_small
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.routes import InferenceRequest

_RETRIED_STATUSES: Final = frozenset({408, 429, 500, 502, 503, 504})
# Within a JSON string a quote is escaped, so no text of a model looks like these.
_RECOMPUTED: Final = re.compile(rb'"stop_(?:reason|sequence)"\s*:\s*"recomputed"')
_CUT_BY_GUARD: Final = b'{"error": {"type": "kvtierd_answer_cut"'  # the start of the handover guard's error
_ABORTED: Final = re.compile(rb'"finish_reason"\s*:\s*(?:\{\s*"type"\s*:\s*)?"(?:abort|error)"')
_FINISH_REASON: Final = re.compile(rb'"finish_reason"\s*:\s*["{]')
_USUAL_END: Final = b"\ndata: [DONE]\n\n"  # spares the search below
_LAST_EVENT: Final = re.compile(
    rb'^data: ?\[DONE\]|"type"\s*:\s*'
    rb'"(?:message_stop|response\.(?:completed|incomplete)|message-end|transcript\.text\.done)"',
    re.MULTILINE,
)
# If a request fails before its first token, vLLM streams no error on most routes: the end follows the opening.
_OPENING: Final = re.compile(rb'"delta":\{"role":"assistant","content":""\}|"type":"message_start"')
_EMPTY_END: Final = re.compile(
    rb'^data: \[DONE\]|"choices":\[\],"usage":\{|"message_delta".*"output_tokens":0'
)
_read_event: Final = FieldReader(["error", "type", "object", "code"]).read
# How vLLM and SGLang refuse to load a picture. Neither says what to do, and some versions answer with 500.
_MEDIA_REFUSED: Final = re.compile(
    rb"URL must be from one of the allowed domains|Media URL domain is not allowed|Local media access is disabled"
    rb"|Cannot load local files without"
)
_MEDIA_SEARCH_BYTES: Final = 1024  # further on, an error may quote the request
_CLIENTS_MISTAKES: Final = ("invalid_request_error", "BadRequestError")


class Ending(NamedTuple):
    """How an attempt, or a whole request, has ended.

    Attributes:
        status: The one under which it counts. A stream's head had 200, whatever this is.
        error: The gateway's code for a failure; "" for an engine's own status.
        message: If the engine has told the client nothing of the failure, the gateway says this.
        is_free: The attempt cannot have harmed an engine, so it is not one of a request's two.
    """

    status: int
    error: str = ""
    message: str = ""
    is_free: bool = False

    @property
    def is_worth_retrying(self) -> bool:
        return self.status in _RETRIED_STATUSES

    @property
    def is_server_failure(self) -> bool:
        return self.status >= 500

    def to_refusal(self) -> RefusalError:
        return RefusalError(self.status, self.error, self.message)


SERVED: Final = Ending(200)
UNREACHABLE: Final = Ending(
    503, "no_available_workers", "no engine of this model can be reached", is_free=True
)
NO_ANSWER: Final = Ending(502, "engine_failed", "the engine has ended without an answer")
TIMED_OUT: Final = Ending(504, "request_timeout", "no answer has come within [gateway] request_timeout")
STREAM_BROKEN: Final = Ending(502, "stream_broken", "the engine's stream has broken off")
STREAM_TIMED_OUT: Final = Ending(504, "stream_broken", "the stream has outlasted [gateway] request_timeout")
ABORTED: Final = Ending(502, "answer_cut", "the engine has aborted the answer")
RECOMPUTED: Final = Ending(503, "answer_cut", "the engine had no room to finish the answer", is_free=True)
MEDIA_NOT_ALLOWED: Final = Ending(
    400,
    "media_not_allowed",
    "the engine opens no file, and fetches no URL of that domain; send the content as a data: URL, or ask the"
    ' operator for args.allowed-media-domains = ["DOMAIN"] in the engine\'s settings',
)


def may_stop_at_mark(request: InferenceRequest) -> bool:
    """Returns whether "recomputed" is one of the client's own stop strings, and so no sign of a cut answer."""
    if "stop" not in request.fields and "stop_sequences" not in request.fields:
        return False
    stops = (request.option("stop"), request.option("stop_sequences"))
    return any(stop == "recomputed" or (isinstance(stop, list) and "recomputed" in stop) for stop in stops)


def judge_whole(status: int, body: bytes, *, stops_at_mark: bool = False) -> Ending:
    """Judges an answer that is no stream."""
    if body.startswith(_CUT_BY_GUARD):
        return RECOMPUTED
    if status >= 400 and _MEDIA_REFUSED.search(body, 0, _MEDIA_SEARCH_BYTES):
        return MEDIA_NOT_ALLOWED
    cut = _find_cut(body, stops_at_mark=stops_at_mark) if status < 300 else None
    return cut or Ending(status)


def _find_cut(text: bytes, *, stops_at_mark: bool) -> Ending | None:
    """Finds an answer that the engine has given up, and sends as if it were finished."""
    # vllm-ascend's recompute scheduler does so when a decode engine is full.
    if b'"recomputed"' in text and not stops_at_mark and _RECOMPUTED.search(text):
        return RECOMPUTED
    if (b'"abort"' in text or b'"error"' in text) and _ABORTED.search(text):
        return ABORTED
    return None


class StreamJudge:
    """Follows the lines of a stream of events.

    Attributes:
        failure: The first one that the stream has shown.
        is_cut: The rest of the stream must not reach the client, who would take half an answer for a whole one.
    """

    __slots__ = ("_earlier_lines", "_is_opening", "_last_lines", "_stops_at_mark", "failure", "is_cut")

    def __init__(self, *, stops_at_mark: bool = False) -> None:
        self.failure: Ending | None = None
        self.is_cut = False
        self._is_opening = True
        self._stops_at_mark = stops_at_mark
        self._last_lines = self._earlier_lines = b""

    def pass_on(self, lines: bytes) -> bytes:
        """Takes whole lines, and returns those that the client may get. This runs for each token."""
        if self.is_cut:
            return b""
        find = lines.find  # ``in`` first tries its operand as a number, which takes longer than the search
        if self._is_opening or find(b'"error"') >= 0 or find(b'"recomputed"') >= 0 or find(b'"abort"') >= 0:
            lines = self._examine(lines)
        if lines.find(b"data:") >= 0:
            self._earlier_lines = self._last_lines
            self._last_lines = lines
        return lines

    @property
    def has_sent_all(self) -> bool:
        """Whether the last event has passed. Clients leave then, without waiting for the end of the body."""
        return self._last_lines.endswith(_USUAL_END) or _LAST_EVENT.search(self._last_lines) is not None

    def judge_end(self, *, is_complete: bool) -> Ending:
        """``is_complete``: the body has ended as HTTP requires."""
        if self.failure is not None:
            return self.failure
        if self.has_sent_all:
            return SERVED
        # Not every engine sends such an event. One with the usage may follow the one that finishes the answer.
        has_finished = _FINISH_REASON.search(self._earlier_lines + self._last_lines)
        return SERVED if is_complete and has_finished else STREAM_BROKEN

    def _examine(self, lines: bytes) -> bytes:
        start = 0
        for line in lines.splitlines(keepends=True):
            if line.startswith(b"data:") and self.failure is None:
                self._judge_event(line)
                if self.is_cut:
                    return _without_open_event(lines[:start])
            start += len(line)
        return lines

    def _judge_event(self, line: bytes) -> None:
        if line.startswith(b"data: " + _CUT_BY_GUARD):
            self._cut(RECOMPUTED)
        elif error := _judge_error_event(line):
            self.failure = error
        elif cut := _find_cut(line, stops_at_mark=self._stops_at_mark):
            self._cut(cut)
        elif self._is_opening and _EMPTY_END.search(line):
            self._cut(NO_ANSWER)
        opens = _OPENING.search(line) is not None and _FINISH_REASON.search(line) is None
        self._is_opening = self._is_opening and opens

    def _cut(self, ending: Ending) -> None:
        self.failure = ending
        self.is_cut = True


def _without_open_event(lines: bytes) -> bytes:
    """Drops the line that names an event whose data is not to follow."""
    last_line_at = lines.rfind(b"\n", 0, -1) + 1
    return lines[:last_line_at] if lines.startswith(b"event:", last_line_at) else lines


def _judge_error_event(line: bytes) -> Ending | None:
    """Returns the failure if the line's data is an engine's error. A client's mistake keeps its status."""
    if b'"error"' not in line:
        return None
    with contextlib.suppress(ValueError):
        fields = _read_event(memoryview(line)[len(b"data:") :])
        kinds = (parse_small(fields.get("type")), parse_small(fields.get("object")))
        if "error" in fields or "error" in kinds or "response.failed" in kinds:
            return Ending(_find_status(parse_small(fields.get("error")), fields.get("code")), "engine_error")
    return None


def _find_status(error: object, top_level_code: memoryview | None) -> int:
    details = error if isinstance(error, dict) else {}
    code = details.get("code", parse_small(top_level_code))
    if isinstance(code, int) and 400 <= code < 500:
        return code
    return 400 if details.get("type") in _CLIENTS_MISTAKES else 502
