"""A client for OpenAI-compatible servers: lists models, detects supported fields and times streamed requests."""

import array
import asyncio
import contextlib
import dataclasses
import itertools
import json
import os
import time
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Final, Literal

import aiohttp

from kvtierd.engines.ranks import RankAddress
from kvtierd.errors import WorkloadError
from kvtierd.tools.load.events import DONE, EventParser, error_text, parse_chunk
from kvtierd.tools.load.origin import ServerOrigin

Api = Literal["chat", "completions"]
Message = Mapping[str, str]
PATHS: Final[Mapping[str, str]] = {"chat": "/v1/chat/completions", "completions": "/v1/completions"}
MODELS_TIMEOUT_SECONDS: Final = 10.0
_SHOWN_CHARS: Final = 300
_MAX_ERROR_BYTES: Final = 64 * 1024
_MAX_MODELS_BYTES: Final = 1024 * 1024
_IDLE_SECONDS: Final = 3600.0  # a new connection would count into the next request's TTFT
_HTTP_ERRORS: Final = (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError)


@dataclasses.dataclass(frozen=True, slots=True)
class RequestFailure:
    """Why a request failed. ``kind`` is stable and groups failures; ``text`` is an example of one."""

    kind: str
    text: str
    status: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Dialect:
    """The API and the optional request fields that a server supports."""

    api: Api = "chat"
    ignore_eos: bool = True
    min_tokens: bool = True
    usage: bool = True


@dataclasses.dataclass(slots=True)
class TimedResponse:
    """A streamed response. ``started`` is a ``time.perf_counter`` value; ``*_seconds`` are relative to it.

    ``chunks`` counts the events with text and ``gaps`` are the times between them. ``last_seconds`` is the time of
    the last event with text or a finish reason.
    """

    started: float
    first_seconds: float | None = None
    last_seconds: float | None = None
    gaps: array.array[float] = dataclasses.field(default_factory=lambda: array.array("f"))
    chunks: int = 0
    content: list[str] = dataclasses.field(default_factory=list)
    reasoning: list[str] = dataclasses.field(default_factory=list)
    usage: dict[str, Any] = dataclasses.field(default_factory=dict)
    finish_reason: str = ""
    failure: RequestFailure | None = None

    @property
    def text(self) -> str:
        """The text for the chat history: the content, or the reasoning if there is no content."""
        return "".join(self.content) or "".join(self.reasoning)

    def usage_count(self, name: str) -> int | None:
        """Returns the named count of the response's ``usage``; ``None`` if missing or invalid."""
        value = self.usage.get(name)
        return value if isinstance(value, int) and not isinstance(value, bool) and value >= 0 else None

    @property
    def cached_tokens(self) -> int | None:
        """Prompt tokens that the server says it did not compute."""
        details = self.usage.get("prompt_tokens_details")
        value = details.get("cached_tokens") if isinstance(details, dict) else None
        return value if isinstance(value, int) and not isinstance(value, bool) else None


class OpenAiClient:
    """Sends requests to one server over reused connections. Create it on the event loop, and close it.

    Args:
        origin: the server's address.
        api_key: for ``Authorization``; never shown.
        extra: further fields of every request.
        rank_origins: if each data-parallel rank has a server, their addresses by rank. Requests go to them in turn.
    """

    def __init__(
        self,
        origin: ServerOrigin,
        *,
        api_key: str | None = None,
        extra: Mapping[str, Any] | None = None,
        rank_origins: Mapping[str, ServerOrigin] = {},
    ) -> None:
        self.origin = origin
        self._rank_origins = rank_origins
        self._origins_in_turn = itertools.cycle(rank_origins.values() or [origin])
        self._extra = dict(extra or {})
        headers = {"Accept": "text/event-stream, application/json", "Accept-Encoding": "identity"}
        if api_key:
            headers["Authorization"] = f"Bearer {api_key}"
        tracing = aiohttp.TraceConfig()
        tracing.on_connection_reuseconn.append(_note_reuse)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=_IDLE_SECONDS),
            timeout=aiohttp.ClientTimeout(),  # none of aiohttp's: each call has its own deadline
            cookie_jar=aiohttp.DummyCookieJar(),
            headers=headers,
            trace_configs=[tracing],
        )

    async def close(self) -> None:
        await self._session.close()

    async def list_models(self) -> list[str] | None:
        """Fetches the model names from /v1/models. Returns ``None`` if the server has no such route.

        Raises:
            WorkloadError: ``load.unreachable``, ``load.not-openai``, ``load.key``: nothing can be measured there.
        """
        where = self.origin.url
        body = b""
        try:
            async with (
                asyncio.timeout(MODELS_TIMEOUT_SECONDS),
                self._session.get(f"{where}/v1/models", allow_redirects=False) as response,
            ):
                while len(body) < _MAX_MODELS_BYTES and (data := await response.content.readany()):
                    body += data
        except TimeoutError:
            raise WorkloadError(
                f"{where} did not answer within {MODELS_TIMEOUT_SECONDS:g} s", code="load.unreachable"
            ) from None
        except _HTTP_ERRORS as error:
            raise WorkloadError(
                f"nothing can be measured at {where}: {_failure_from_http_error(error, self.origin).text}",
                hint="is the server running, and is this its address? kvtierctl status shows engines and their state",
                code="load.unreachable",
            ) from None  # aiohttp's errors hold the request's headers
        if response.status in {404, 405, 501}:
            return None
        if response.status in {401, 403}:
            raise WorkloadError(
                f"{where} needs a valid API key: status {response.status}",
                hint="put it into a file (--api-key-file) or into the variable OPENAI_API_KEY",
                code="load.key",
            )
        try:
            if response.status != 200:
                raise ValueError(f"status {response.status}")
            return [str(model["id"]) for model in json.loads(body)["data"]]
        except (ValueError, LookupError, TypeError) as error:
            shown = body[:_SHOWN_CHARS].decode(errors="replace")
            kind = "an HTML page" if "html" in response.content_type else f"{error}"
            raise WorkloadError(
                f"{where} is not an OpenAI-compatible server: /v1/models gave {kind}",
                why=shown,
                hint="is this the engine's own port, and not that of a proxy or of metrics?",
                code="load.not-openai",
            ) from None

    async def negotiate(
        self, model: str, prompt: str, *, api: Api, ignore_eos: bool, timeout_seconds: float
    ) -> tuple[Dialect, list[str], TimedResponse]:
        """Detects the server's dialect with unmeasured requests.

        Returns the dialect, notes on what is unsupported, and the answer in that dialect.

        ``api`` and ``ignore_eos`` are only tried first. ``ignore_eos`` also asks for ``min_tokens``.

        Raises:
            WorkloadError: no form of request gets an answer; the last answer is the reason.
        """
        dialect = Dialect(api=api, ignore_eos=ignore_eos, min_tokens=ignore_eos)
        notes: list[str] = []
        while True:
            answer = await self.send_request(
                dialect,
                model,
                [{"role": "user", "content": prompt}],
                max_tokens=2,
                timeout_seconds=timeout_seconds,
            )
            # Its two tokens need not be printable: they may be special ones, or a part of a character.
            if answer.failure is None or (
                answer.failure.kind == "empty" and answer.usage_count("completion_tokens")
            ):
                return dialect, notes, answer
            following = _next_dialect(dialect, answer.failure)
            if following is None:
                raise WorkloadError(
                    f"{self.origin.url} does not answer a first request: {answer.failure.text}",
                    hint=_hint_for(answer.failure),
                    code=f"load.{answer.failure.kind}",
                )
            dialect, note = following
            notes.append(note)

    async def send_request(
        self,
        dialect: Dialect,
        model: str,
        messages: Sequence[Message],
        *,
        max_tokens: int,
        timeout_seconds: float,
        rank: RankAddress | None = None,
    ) -> TimedResponse:
        """Sends one streamed request. Server and network errors are returned in ``failure``, not raised.

        Without a ``rank``, the server chooses one.
        """
        if rank is not None and rank.name in self._rank_origins:
            origin = self._rank_origins[rank.name]
            rank = None  # that server has no other
        else:
            origin = next(self._origins_in_turn)
        headers = {"Content-Type": "application/json", **(rank.headers if rank else {})}
        fields = request_body(dialect, model, messages, max_tokens=max_tokens) | self._extra
        fields.update(rank.fields if rank else {})
        body = json.dumps(fields, ensure_ascii=False).encode("utf-8", errors="replace")
        answer = TimedResponse(time.perf_counter())
        recorder = _StreamRecorder(answer)
        try:
            async with (
                asyncio.timeout(timeout_seconds),
                await self._post(origin.url + PATHS[dialect.api], body, headers) as response,
            ):
                recorder.on_head(response.status, response.content_type)
                while data := await response.content.readany():
                    recorder.on_data(data)
            recorder.end()
        except TimeoutError:
            answer.failure = RequestFailure("timeout", f"no complete response within {timeout_seconds:g} s")
        except _HTTP_ERRORS as error:
            if not recorder.complete:  # errors after [DONE] do not matter
                answer.failure = _failure_from_http_error(error, origin)
        except _ResponseError as refused:
            answer.failure = refused.failure
        return answer

    async def _post(self, url: str, body: bytes, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        """Sends the request, and returns the response once its head has come.

        A server may close an idle connection while the request is on its way. Then another connection takes the
        request, which aiohttp does by itself only for methods such as GET.
        """
        while True:
            attempt = {"is_reused": False}
            try:
                return await self._session.post(
                    url, data=body, headers=headers, allow_redirects=False, trace_request_ctx=attempt
                )
            except aiohttp.ClientConnectionError:
                if not attempt["is_reused"]:
                    raise


async def _note_reuse(_session: object, context: SimpleNamespace, _parameters: object) -> None:
    if context.trace_request_ctx is not None:
        context.trace_request_ctx["is_reused"] = True


def _failure_from_http_error(error: Exception, origin: ServerOrigin) -> RequestFailure:
    """Returns the failure of a request without a complete response: "tls", "connection", "protocol" or "cut"."""
    match error:
        case aiohttp.ClientSSLError():
            return RequestFailure("tls", f"no TLS with {origin.authority}: {error.__cause__}")
        case aiohttp.ClientConnectorError(os_error=cause):
            # asyncio's own text repeats the address. A resolver's numbers are negative.
            reason = (
                os.strerror(cause.errno) if cause.errno and cause.errno > 0 else cause.strerror or repr(cause)
            )
            return RequestFailure("connection", f"{origin.authority} cannot be reached: {reason}")
        case aiohttp.ClientResponseError() | aiohttp.http.HttpProcessingError():
            reason = " ".join(error.message.split())[:_SHOWN_CHARS]
            return RequestFailure("protocol", f"the server does not speak HTTP/1.1: {reason}")
        case aiohttp.ClientPayloadError():
            return RequestFailure("cut", "the connection ended in the middle of the answer")
        case _:
            return RequestFailure("connection", f"the server hung up without an answer: {error}")


def request_body(
    dialect: Dialect, model: str, messages: Sequence[Message], *, max_tokens: int
) -> dict[str, Any]:
    """Returns the body of a streamed request. For the completions API, the chat is flattened into one prompt.

    The temperature is 0. If the dialect has ``min_tokens``, that equals ``max_tokens``.
    """
    body: dict[str, Any] = {"model": model, "max_tokens": max_tokens, "temperature": 0, "stream": True}
    if dialect.api == "chat":
        body["messages"] = [dict(m) for m in messages]
    else:
        body["prompt"] = flatten_chat(messages)
    if dialect.ignore_eos:
        body["ignore_eos"] = True
    if dialect.min_tokens:
        body["min_tokens"] = max_tokens
    if dialect.usage:
        body["stream_options"] = {"include_usage": True}
    return body


def flatten_chat(messages: Sequence[Message]) -> str:
    """Flattens a chat so that each turn's prompt is a prefix of the next.

    The first message goes without its role. Only a chat of several messages ends with "Assistant: ".
    """
    first, *later = messages
    if not later:
        return first["content"]
    # A lone message goes without its role, so the first one never has it.
    turns = "".join(f"{message['role'].capitalize()}: {message['content']}\n" for message in later)
    return f"{first['content']}\n{turns}Assistant: "


def _next_dialect(dialect: Dialect, failure: RequestFailure) -> tuple[Dialect, str] | None:
    """Returns the dialect to try after the failure, and a note for the result; ``None`` if no fallback is left.

    Each case must give something up for good: nothing else bounds the loop of ``negotiate``.
    """
    message = failure.text.lower()
    lacks_route = failure.status in {404, 405, 501} and "model" not in message
    lacks_template = failure.status == 400 and ("chat template" in message or "chat_template" in message)
    if dialect.api == "chat" and (lacks_route or lacks_template):
        note = "the server has no chat: measured over /v1/completions, chats as one text"
        return dataclasses.replace(dialect, api="completions"), note
    if failure.status not in {400, 422}:
        return None
    if dialect.ignore_eos and "ignore_eos" in message:
        return dataclasses.replace(dialect, ignore_eos=False), _unsupported_field_note("ignore_eos")
    if dialect.min_tokens and "min_tokens" in message:
        return dataclasses.replace(dialect, min_tokens=False), _unsupported_field_note("min_tokens")
    if dialect.usage and "stream_options" in message:
        return dataclasses.replace(dialect, usage=False), _unsupported_field_note("stream_options")
    if dialect.ignore_eos or dialect.min_tokens:
        # The error names no field: drop the non-standard ones.
        note = _unsupported_field_note("ignore_eos and min_tokens")
        return dataclasses.replace(dialect, ignore_eos=False, min_tokens=False), note
    return None


def _unsupported_field_note(name: str) -> str:
    lost = {
        "stream_options": "output tokens are counted by events, prompt tokens are unknown",
        "ignore_eos": "answers may be shorter than asked for",
    }
    return f"the server does not take {name}: {lost.get(name, 'the output length may vary')}"


def _hint_for(failure: RequestFailure) -> str:
    """Returns advice for a failure with status 404 or 429, else ""."""
    if failure.status == 404:
        return "is the model's name one that the server lists at /v1/models?"
    if failure.status == 429:
        return "the server limits requests: try later, or with a lower rate"
    return ""


class _ResponseError(Exception):
    def __init__(self, failure: RequestFailure) -> None:
        super().__init__(failure.text)
        self.failure = failure


class _StreamRecorder:
    """Records a streamed response in a :class:`TimedResponse`."""

    def __init__(self, answer: TimedResponse) -> None:
        self._answer = answer
        self._parser = EventParser()
        self._status = 0
        self._error_body: bytearray | None = None  # the body, possibly empty, of a response that is no stream
        self._media_type = ""
        self._last_text_at = 0.0  # when the last event with text came
        self.complete = False  # [DONE] has come

    def on_head(self, status: int, media_type: str) -> None:
        """Records the status and media type. The body of a non-200, HTML or JSON response is then kept as an error."""
        self._status = status
        self._media_type = media_type
        # Some servers stream with another media type, so other types are left to the event parser.
        if status != 200 or media_type in {"text/html", "application/json"}:
            self._error_body = bytearray()

    def on_data(self, data: bytes) -> None:
        """Records the events in the data, or buffers an error's body. Raises ``_ResponseError`` for a bad event."""
        now = time.perf_counter()
        if self._error_body is not None:
            if len(self._error_body) < _MAX_ERROR_BYTES:
                self._error_body += data
            return
        if self.complete:
            return
        try:
            for event in self._parser.feed(data):
                self._record_event(event, now)
        except ValueError as error:
            raise _ResponseError(
                RequestFailure("bad-event", f"the stream is not in OpenAI's form: {error}")
            ) from None

    def end(self) -> None:
        """Parses the last pending event, and raises ``_ResponseError`` unless the stream was complete and had text."""
        if self._error_body is not None:
            raise _ResponseError(self._failure_from_error_body(bytes(self._error_body)))
        if not self.complete:
            now = time.perf_counter()
            try:
                for event in self._parser.end():
                    self._record_event(event, now)
            except ValueError:
                pass  # half an event: the stream was cut there
        answer = self._answer
        if not self.complete and not answer.finish_reason:
            text = f"the stream ended after {answer.chunks} events with text, without an end"
            raise _ResponseError(RequestFailure("cut", text))
        if answer.first_seconds is None:
            raise _ResponseError(RequestFailure("empty", "the answer had no token"))

    def _record_event(self, event: bytes, now: float) -> None:
        """Adds an event's text, timing, finish reason and usage to the response, or marks the stream as complete.

        Raises ``_ResponseError`` for an error event.
        """
        if event == DONE:
            self.complete = True
            return
        chunk = parse_chunk(event)
        if chunk.error:
            raise _ResponseError(RequestFailure("server-error", chunk.error[:_SHOWN_CHARS]))
        answer = self._answer
        if chunk.content or chunk.reasoning:
            since = now - answer.started
            if answer.first_seconds is None:
                answer.first_seconds = since
            else:
                answer.gaps.append(now - self._last_text_at)
            self._last_text_at = now
            answer.last_seconds = since
            answer.chunks += 1
            if chunk.content:
                answer.content.append(chunk.content)
            if chunk.reasoning:
                answer.reasoning.append(chunk.reasoning)
        if chunk.finish_reason:
            answer.finish_reason = chunk.finish_reason
            answer.last_seconds = now - answer.started
        if chunk.usage is not None:
            answer.usage = chunk.usage

    def _failure_from_error_body(self, body: bytes) -> RequestFailure:
        """Returns the failure for the response's status: "not-a-stream" (200), "rate-limited" (429) or "http-STATUS"."""
        shown = body[:_SHOWN_CHARS].decode(errors="replace").strip()
        with contextlib.suppress(ValueError):
            shown = error_text(json.loads(body))[:_SHOWN_CHARS]
        if self._status == 200:
            what = "an HTML page" if self._media_type == "text/html" else "a whole answer instead of a stream"
            return RequestFailure("not-a-stream", f"the server sent {what}: {shown}", 200)
        kind = "rate-limited" if self._status == 429 else f"http-{self._status}"
        return RequestFailure(kind, f"status {self._status}: {shown}", self._status)
