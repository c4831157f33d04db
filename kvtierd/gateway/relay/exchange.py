"""One request of a client, from SMG's choice of an engine to the end of the answer."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
from typing import Final, NamedTuple

import aiohttp
from aiohttp import web
from multidict import CIMultiDict, MultiMapping

from kvtierd.gateway.relay.config import Engine
from kvtierd.gateway.relay.engines import CONNECT_ERRORS, ENGINE_ERRORS, Engines
from kvtierd.gateway.relay.prompt_logprobs import PromptLogprobs
from kvtierd.gateway.relay.routes import (
    GENERATING_ROUTES,
    RANK_FIELDS,
    RANK_HEADERS,
    Fields,
    InferenceRequest,
    RefusalError,
    make_engine_body,
)

REQUEST_ID: Final = "X-Request-Id"
_ROUTED_TO: Final = "X-SMG-Routed-Worker-Id"
_STREAM_TYPE: Final = "text/event-stream"
_HOP_HEADERS: Final = frozenset({
    "connection", "keep-alive", "proxy-authorization", "proxy-connection", "te", "trailer", "transfer-encoding",
    "upgrade", "content-length", "x-request-id",
})  # fmt: skip
# aiohttp has decoded the client's body, and an event cannot be added to a compressed stream.
_NOT_FOR_ENGINES: Final = _HOP_HEADERS | {
    "host", "expect", "authorization", "x-api-key", "content-encoding", "accept-encoding",
}  # fmt: skip


class WholeAnswer(NamedTuple):
    """A whole answer."""

    status: int
    headers: CIMultiDict[str]
    body: bytes

    def to_response(self) -> web.Response:
        return web.Response(status=self.status, headers=self.headers, body=self.body)


class AttemptReport(NamedTuple):
    """What SMG hears of an attempt. It counts the status for the engine, and tries again after a failure."""

    status: int
    body: bytes = b"{}"


def answer_refusal(refusal: RefusalError) -> WholeAnswer:
    """Returns an error in the form that the clients of OpenAI and Anthropic read."""
    kind = "invalid_request_error" if refusal.status < 500 else "server_error"
    content = {"type": "error", "error": {"type": kind, "code": refusal.code, "message": str(refusal)}}
    headers = CIMultiDict({"Content-Type": "application/json"})
    if refusal.status in {429, 503}:
        headers["Retry-After"] = "5"
    return WholeAnswer(refusal.status, headers, json.dumps(content).encode())


def copy_headers(headers: MultiMapping[str], left_out: frozenset[str] = _HOP_HEADERS) -> CIMultiDict[str]:
    return CIMultiDict((name, value) for name, value in headers.items() if name.lower() not in left_out)


class Exchange:
    """SMG calls ``attempt`` for each engine that it chooses: once, again after a failure, and twice for a handover.

    Attributes:
        answer: The last one that an engine has given whole. It goes to the client when SMG has ended.
        stream: Is set once the client has the head of a stream.
        has_ended: The engine has sent all of that stream.
        engine_names: Those of all attempts.
    """

    def __init__(
        self,
        client: web.BaseRequest,
        request: InferenceRequest,
        request_id: str,
        engines: Engines,
        *,
        has_key: bool,
    ) -> None:
        self.answer: WholeAnswer | None = None
        self.stream: web.StreamResponse | None = None
        self.has_ended = False
        self.engine_names: list[str] = []
        self.closes_connection = False
        self._client = client
        self._request = request
        self._request_id = request_id
        self._engines = engines
        self._has_key = has_key
        self._prompt_logprobs: PromptLogprobs | None = None
        self._prefill_begun: dict[str, asyncio.Event] = collections.defaultdict(asyncio.Event)  # by handover

    async def attempt(self, engine: Engine, routed: Fields) -> AttemptReport:
        """Sends the client's request to the engine. ``routed`` is the stand-in as SMG has sent it."""
        if self.stream is not None:
            return AttemptReport(400)  # after a timeout; a second answer cannot follow half of the first
        if engine.role == "prefill" and self._request.route not in GENERATING_ROUTES:
            return AttemptReport(200)  # nothing is handed over, so the decode engine answers alone
        if engine.role == "both":
            engine, routed = await self._follow_adapter(engine, routed)
        self.engine_names.append(engine.name)
        model = self._engines.name_for(engine, self._request.model)
        body = make_engine_body(self._request, routed, model=model, is_prefill=engine.role == "prefill")
        # For SGLang, a client's header would outweigh the rank that SMG has chosen.
        left_out = _NOT_FOR_ENGINES if RANK_FIELDS.isdisjoint(routed) else _NOT_FOR_ENGINES | RANK_HEADERS
        headers = copy_headers(self._client.headers, left_out)
        headers[REQUEST_ID] = self._request_id
        query = self._client.rel_url.raw_query_string
        target = self._request.route + (f"?{query}" if query else "")
        try:
            # A gateway that asks for no key must not open an engine that does.
            async with await self._engines.call(
                engine, target, headers, body, with_key=self._has_key
            ) as answer:
                return await self._take(engine, answer, handover=str(routed.get("bootstrap_room", "")))
        except CONNECT_ERRORS:
            return self._fail(
                RefusalError(503, "no_available_workers", "no engine of this model can be reached")
            )
        except ENGINE_ERRORS:
            return self._fail(RefusalError(502, "engine_failed", "the engine has ended without an answer"))

    async def end_stream(self) -> None:
        """Ends the client's stream, with an error event if the engine has not."""
        assert self.stream is not None
        with contextlib.suppress(ConnectionError):
            if not self.has_ended:
                error = answer_refusal(
                    RefusalError(502, "stream_broken", "the engine's stream has broken off")
                )
                await self.stream.write(b"\n\nevent: error\ndata: " + error.body + b"\n\n")
            await self.stream.write_eof()

    async def _follow_adapter(self, chosen: Engine, routed: Fields) -> tuple[Engine, Fields]:
        engine = await self._engines.find_adapter(chosen, self._request.model)
        return engine, routed if engine is chosen else {}  # a rank was chosen for the other engine

    async def _take(self, engine: Engine, answer: aiohttp.ClientResponse, *, handover: str) -> AttemptReport:
        has_succeeded = answer.status < 300
        if engine.role == "prefill" and has_succeeded:
            return await self._take_prefill(answer, handover)
        if has_succeeded and handover:
            # Both engines were called at once. If prefill fails, SMG ends this call and can still try another pair.
            await self._prefill_begun[handover].wait()
        headers = copy_headers(answer.headers)
        headers[_ROUTED_TO] = engine.url
        logprobs = self._prompt_logprobs
        if not has_succeeded or answer.content_type != _STREAM_TYPE:
            body = await answer.read()
            self.answer = WholeAnswer(
                answer.status, headers, logprobs.add_to_answer(body) if logprobs else body
            )
            return AttemptReport(200 if answer.status < 400 else answer.status)
        headers[REQUEST_ID] = self._request_id
        self.stream = stream = web.StreamResponse(status=answer.status, headers=headers)
        if self.closes_connection:
            stream.force_close()
        # Either side may leave. SMG is told of no failure, since it would try again.
        with contextlib.suppress(*ENGINE_ERRORS):
            await stream.prepare(self._client)
            while data := await answer.content.readany():
                await stream.write(logprobs.add_to_stream(data) if logprobs else data)
            self.has_ended = True
        return AttemptReport(200)

    async def _take_prefill(self, answer: aiohttp.ClientResponse, handover: str) -> AttemptReport:
        """Lets decode's answer pass, and gives SMG what it needs for vLLM's handover."""
        if self._request.asks_for_prompt_logprobs:
            self._prompt_logprobs = PromptLogprobs(await answer.read())
        self._prefill_begun[handover].set()
        body = await answer.read()
        return AttemptReport(200) if answer.content_type == _STREAM_TYPE else AttemptReport(200, body)

    def _fail(self, refusal: RefusalError) -> AttemptReport:
        self.answer = answer_refusal(refusal)
        return AttemptReport(refusal.status)
