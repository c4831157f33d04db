"""The HTTP server: routes, streaming, limits and OpenAI-style errors. One :class:`EngineServer` per process."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from aiohttp import web
from prometheus_client import generate_latest

from kvtierd_refengine import NOTICE, __version__
from kvtierd_refengine.api import (
    ApiError,
    ChatRequest,
    CompletionRequest,
    ResponseBuilder,
    error_body,
    logprobs_body,
    parse_request,
)
from kvtierd_refengine.core import EngineCore, Event, Finished, QueueFullError, StoppingError, Token, build
from kvtierd_refengine.l3attach import AttachState
from kvtierd_refengine.l3store import BlockStore
from kvtierd_refengine.l3tier import L3Tier, TierBusyError, TierOptions
from kvtierd_refengine.model import PRESETS, Model
from kvtierd_refengine.options import EngineOptions
from kvtierd_refengine.stats import EngineStats, FinishReason
from kvtierd_refengine.str_enum import StrEnum
from kvtierd_refengine.tokenizer import decode
from kvtierd_refengine.weights import read_tensors

_log = logging.getLogger(__name__)
_READ_SECONDS: Final = 30.0  # for a request's body
_WRITE_SECONDS: Final = 30.0  # for one chunk of a stream
_ABORT_SECONDS: Final = 2.0
_SETTLE_POLL_SECONDS: Final = 0.02
_METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Status(StrEnum):
    """The state of the engine, as ``/health`` shows it."""

    STARTING = "starting"
    OK = "ok"
    STOPPING = "stopping"


class EngineServer:
    """The engine with its HTTP application.

    Usage: :meth:`load` once (the server listens already and answers 503), then requests, then :meth:`drain` and
    :meth:`close`.
    """

    def __init__(self, options: EngineOptions, store: BlockStore | None) -> None:
        self._options = options
        self._store = store
        self._status = Status.STARTING
        self._core: EngineCore | None = None
        self._tier: L3Tier | None = None
        self._stats: EngineStats | None = None
        self._active_requests = 0
        self._idle = asyncio.Event()
        self._idle.set()
        self._reporter: asyncio.Task[None] | None = None
        self.app = web.Application(
            client_max_size=options.max_body, middlewares=[self._count_responses, _render_openai_errors]
        )
        self.app.add_routes(
            [
                web.get("/health", self._handle_health),
                web.get("/version", self._handle_version),
                web.get("/metrics", self._handle_metrics),
                web.get("/v1/models", self._handle_models),
                web.post("/v1/completions", self._handle_completions),
                web.post("/v1/chat/completions", self._handle_chat_completions),
                web.post("/reset_prefix_cache", self._reset_prefix_cache),
                web.put("/l3", self._attach_l3),
                web.delete("/l3", self._detach_l3),
            ]
        )

    # --- lifecycle ---------------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Builds the model, starts the core and begins to serve. Raises ValueError or MemoryError.

        With L3, waits for the first attempt to join the pool, and serves even if that fails or passes its deadline.
        """
        core = await asyncio.to_thread(self._build_core)
        stats = EngineStats(self._options.served_model_name, load=core.load)
        stats.describe_cache(block_size=self._options.block_size, blocks=core.pool.total)
        tier = self._start_l3(core, stats)
        core.start(stats, tier)
        self._core = core
        self._stats = stats
        self._tier = tier
        self._reporter = asyncio.create_task(self._log_stats_periodically(stats))
        # A restarted engine that is ready should find its warm tier at once; a missing one must not stop it.
        while tier is not None and not tier.settled and self._status == Status.STARTING:  # noqa: ASYNC110 - set by threads
            await asyncio.sleep(_SETTLE_POLL_SECONDS)
        if self._status == Status.STARTING:
            self._status = Status.OK
        state = tier.state if tier else "off"
        _log.info("ready: model %s, %d KV blocks in L1, L3 %s", self._options.preset, core.pool.total, state)

    async def drain(self, timeout_seconds: float) -> bool:
        """Refuses new requests and waits for the running ones. False when some were still running."""
        self._status = Status.STOPPING
        await self._wait_until_idle(timeout_seconds)
        return self._idle.is_set()

    async def _wait_until_idle(self, timeout_seconds: float) -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._idle.wait(), timeout_seconds)

    async def close(self) -> None:
        """Aborts running requests and leaves the pool. Takes about 7 s at most."""
        self._status = Status.STOPPING
        if self._reporter is not None:
            self._reporter.cancel()
        if self._core is not None:
            await asyncio.to_thread(self._core.stop, _ABORT_SECONDS)
            await self._wait_until_idle(_ABORT_SECONDS / 2)
        if self._tier is not None and not await asyncio.to_thread(self._tier.close):
            _log.warning("the MemCache client did not close in time; leaving without it")

    @property
    def tier(self) -> L3Tier | None:
        """The L3 tier; ``None`` before loading or when L3 is off."""
        return self._tier

    @property
    def core(self) -> EngineCore:
        """The engine core. Raises ``ApiError`` 503 before it is there."""
        if self._core is None:
            raise ApiError(503, "The engine is starting.", code="starting")
        return self._core

    def _build_core(self) -> EngineCore:
        options = self._options
        config = PRESETS[options.preset].with_seed(options.seed)
        model = Model(config, block_size=options.block_size, max_tokens=options.max_model_len)
        if options.model != "none":
            model.load(read_tensors(Path(options.model)))
        return build(
            model,
            l1_bytes=options.l1,
            max_sequences=options.max_num_seqs,
            max_queue=options.max_queue,
            prefix_cache=options.prefix_cache,
        )

    @web.middleware
    async def _count_responses(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Runs the handler, and counts completions by status and any POST with a 4xx status as a failed request."""
        response = await handler(request)
        if self._stats and request.method == "POST" and 400 <= response.status < 500:
            self._stats.failed_requests.inc()
        if self._stats and request.method == "POST" and request.path.endswith("/completions"):
            self._stats.responses.labels(str(response.status)).inc()
        return response

    def _start_l3(self, core: EngineCore, stats: EngineStats) -> L3Tier | None:
        """Creates L3, publishes its state as metrics and begins to join the pool. Returns ``None`` if L3 is off."""
        if self._store is None:
            return None
        options = self._options
        tier = L3Tier(
            self._store,
            TierOptions(
                namespace=options.l3_namespace
                + ("" if options.weights_id == "none" else f"@{options.weights_id}"),
                call_limit_seconds=options.l3_call_limit,
                cooldown_seconds=options.l3_cooldown,
                init_deadline_seconds=options.l3_init_deadline,
                max_pending_saves=min(options.l3_save_queue, max(1, core.pool.total // 2)),
            ),
            model_identity=core.identity,
            block_bytes=core.pool.block_bytes,
            events=stats,
        )
        stats.watch_l3(attached=lambda: tier.state == AttachState.ATTACHED, skipping=lambda: tier.skipping)
        tier.start()
        return tier

    async def _log_stats_periodically(self, stats: EngineStats) -> None:
        while True:
            await asyncio.sleep(self._options.stats_interval)
            try:
                if line := stats.log_line(self._options.stats_interval):
                    _log.info("%s", line)
            except Exception:  # noqa: BLE001 - nobody awaits this task, so it would end unnoticed
                _log.exception("the statistics could not be logged; trying again after the next interval")

    # --- routes ------------------------------------------------------------------------------------------------------

    async def _handle_health(self, _request: web.Request) -> web.Response:
        """Responds with the state of the engine and of L3: 200 while the engine serves, else 503."""
        tier = self._tier
        l3_state = "off"
        if tier:
            l3_state = tier.state
        elif self._store:
            l3_state = AttachState.ATTACHING
        body = {
            "status": self._status,
            "engine": "kvtierd reference engine",
            "l3": {
                "enabled": self._store is not None,
                "state": l3_state,
                "skipping": bool(tier and tier.skipping),
                "problem": tier.problem if tier else "",
            },
        }
        return web.json_response(body, status=200 if self._status == Status.OK else 503)

    async def _attach_l3(self, _request: web.Request) -> web.Response:
        """Attaches L3 and responds once it has joined.

        Raises ``ApiError``: 409 while the old client is closing, and 503 if the first attempt fails or hangs.
        """
        tier = self._require_switchable_l3()
        try:
            await asyncio.to_thread(tier.attach)
        except TierBusyError as error:
            raise ApiError(409, f"L3 cannot be attached now: {error}.", code="l3_busy") from None
        while not tier.settled and self._status == Status.OK:  # noqa: ASYNC110 - set by threads
            await asyncio.sleep(_SETTLE_POLL_SECONDS)
        if tier.state != AttachState.ATTACHED:
            why = tier.problem or "MemCache's init has not returned"
            raise ApiError(503, f"L3 is not attached: {why}. It is tried again.", code="l3_not_attached")
        return web.json_response({"l3": tier.state})

    async def _detach_l3(self, _request: web.Request) -> web.Response:
        """Detaches L3 by closing the MemCache client. Raises ``ApiError`` 409 if a MemCache call has not returned."""
        tier = self._require_switchable_l3()
        try:
            await asyncio.to_thread(tier.detach)
        except TierBusyError as error:
            raise ApiError(409, f"L3 cannot be detached now: {error}.", code="l3_busy") from None
        return web.json_response({"l3": tier.state})

    def _require_switchable_l3(self) -> L3Tier:
        """Returns L3. Raises ``ApiError`` unless the engine serves, has L3 and may switch it."""
        self._require_serving_core()
        if not self._options.l3_switch:
            raise ApiError(
                403, "L3 is fixed: the engine was started without --l3-switch on.", code="l3_fixed"
            )
        if self._tier is None:
            raise ApiError(400, "The engine has no L3 (--l3 off).", code="no_l3")
        return self._tier

    async def _handle_version(self, _request: web.Request) -> web.Response:
        return web.json_response({"version": __version__, "engine": "refengine", "notice": NOTICE})

    async def _handle_metrics(self, _request: web.Request) -> web.Response:
        """Responds with the Prometheus metrics. Raises ``ApiError`` 503 until the model is built."""
        if self._stats is None:
            raise ApiError(503, "The engine is starting.", code="starting")
        return web.Response(
            body=generate_latest(self._stats.registry), headers={"Content-Type": _METRICS_TYPE}
        )

    async def _handle_models(self, _request: web.Request) -> web.Response:
        model = {
            "id": self._options.served_model_name,
            "object": "model",
            "created": 0,
            "owned_by": "kvtierd-refengine",
            "max_model_len": self._options.max_model_len,
        }
        return web.json_response({"object": "list", "data": [model]})

    async def _reset_prefix_cache(self, request: web.Request) -> web.Response:
        """Empties L1 and responds with the number of forgotten blocks.

        Raises ``ApiError`` and empties nothing: 503 without a core, and 501 for ``reset_external`` if there is an L3.
        """
        core = self.core
        if request.query.get("reset_external", "").lower() in {"1", "true"} and self._tier is not None:
            raise ApiError(
                501,
                "L3 was not cleared, nor was L1. MemCache cannot list the keys of one model, so other engines' blocks "
                "would be missed or lost. Purge the pool with kvtierctl instead.",
                param="reset_external",
            )
        forgotten = core.pool.reset()
        _log.info("Successfully reset prefix cache (%d blocks)", forgotten)
        return web.json_response({"forgotten_blocks": forgotten})

    async def _handle_completions(self, request: web.Request) -> web.StreamResponse:
        return await self._serve_completion(request, CompletionRequest)

    async def _handle_chat_completions(self, request: web.Request) -> web.StreamResponse:
        return await self._serve_completion(request, ChatRequest)

    # --- requests ----------------------------------------------------------------------------------------------------

    async def _serve_completion(
        self, http: web.Request, kind: type[CompletionRequest] | type[ChatRequest]
    ) -> web.StreamResponse:
        """Validates a request, submits it to the core and responds whole or as a stream.

        Raises ``ApiError`` to refuse it.
        """
        core = self._require_serving_core()
        with self._track_active_request():
            try:
                body = await asyncio.wait_for(http.read(), _READ_SECONDS)
            except asyncio.TimeoutError:
                raise ApiError(408, f"The body did not arrive within {_READ_SECONDS:.0f} s.") from None
            request = parse_request(kind, body)
            if request.model not in {None, self._options.served_model_name}:
                message = f"The model `{request.model}` does not exist."
                raise ApiError(404, message, param="model", code="model_not_found")
            prompt = request.prompt_tokens()
            max_tokens = request.wanted_tokens(self._options.max_model_len - len(prompt))
            if refusal := core.refusal(len(prompt), max_tokens):
                raise ApiError(400, refusal, param="messages" if kind is ChatRequest else "prompt")
            answer = ResponseBuilder(self._options.served_model_name, chat=kind is ChatRequest)
            async with _submit_request(core, prompt, max_tokens, request) as events:
                if request.stream:
                    wants_usage = request.stream_options is not None and request.stream_options.include_usage
                    return await _stream_response(http, answer, events, wants_usage=wants_usage)
                return await _collect_response(answer, events)

    def _require_serving_core(self) -> EngineCore:
        """Returns the core. Raises ``ApiError`` 503 while the engine starts or stops."""
        if self._status == Status.STOPPING:
            raise ApiError(503, "The engine is stopping.", code="stopping")
        if self._status == Status.STARTING:
            raise ApiError(503, "The engine is starting.", code="starting")
        return self.core

    @contextlib.contextmanager
    def _track_active_request(self) -> Any:
        """Counts a request as active during the block, so that :meth:`drain` waits for it."""
        self._active_requests += 1
        self._idle.clear()
        try:
            yield
        finally:
            self._active_requests -= 1
            if not self._active_requests:
                self._idle.set()


@contextlib.asynccontextmanager
async def _submit_request(
    core: EngineCore, prompt: list[int], max_tokens: int, request: CompletionRequest | ChatRequest
) -> AsyncIterator[asyncio.Queue[Event]]:
    """Submits a request and yields its event queue. Cancels it on exit, including a client disconnect.

    Raises ``ApiError``: 429 if the queue is full, and 503 if the engine is stopping.
    """
    loop = asyncio.get_running_loop()
    # Not bounded by itself, but by max_tokens: the engine never waits for a slow reader.
    events: asyncio.Queue[Event] = asyncio.Queue()

    def sink(event: Event) -> None:
        """Passes an event from the compute thread to the request's queue in the event loop."""
        loop.call_soon_threadsafe(events.put_nowait, event)

    try:
        cancel = core.submit(
            prompt,
            max_tokens,
            ignore_eos=request.ignore_eos,
            sink=sink,
            candidates=request.candidates,
            cache_salt=request.cache_salt or "",
        )
    except QueueFullError:
        raise ApiError(429, "Too many requests are waiting. Try again later.", code="queue_full") from None
    except StoppingError:
        raise ApiError(503, "The engine is stopping.", code="stopping") from None
    try:
        yield events
    finally:
        cancel()


async def _collect_response(answer: ResponseBuilder, events: asyncio.Queue[Event]) -> web.Response:
    """Waits for all tokens and returns one JSON response. Raises ``ApiError`` if the request fails or is aborted."""
    tokens: list[Token] = []
    while not isinstance(event := await events.get(), Finished):
        tokens.append(event)
    if event.reason == FinishReason.ERROR:
        raise ApiError(500, "The engine failed on this request; its log says why.")
    if event.reason == FinishReason.ABORT:
        raise ApiError(503, "The engine stopped before the answer was complete.", code="stopping")
    text = decode([each.token for each in tokens])
    return web.json_response(answer.whole(text, event.reason, event.usage, logprobs_body(tokens)))


async def _stream_response(
    http: web.Request, answer: ResponseBuilder, events: asyncio.Queue[Event], *, wants_usage: bool
) -> web.StreamResponse:
    """Sends the tokens as server-sent events until the request ends, or the client disconnects or stops reading.

    A failed request ends with an error event, and raises nothing.
    """
    response = web.StreamResponse(
        headers={"Content-Type": "text/event-stream; charset=utf-8", "Cache-Control": "no-cache"}
    )

    async def send_event(data: str) -> None:
        # A client that stops reading counts as disconnected.
        await asyncio.wait_for(response.write(f"data: {data}\n\n".encode()), _WRITE_SECONDS)

    try:
        await response.prepare(http)
        first = True
        while not isinstance(event := await events.get(), Finished):
            await send_event(json.dumps(answer.chunk(decode([event.token]), first=first)))
            first = False
        if event.reason == FinishReason.ERROR:
            await send_event(
                json.dumps(error_body(500, "The engine failed on this request; its log says why."))
            )
        else:
            await send_event(json.dumps(answer.chunk("", finish_reason=event.reason, first=first)))
            if wants_usage:
                await send_event(json.dumps(answer.usage_chunk(event.usage)))
        await send_event("[DONE]")
        await response.write_eof()
    except (ConnectionError, asyncio.TimeoutError) as error:
        _log.info("a client went away during its stream: %s", type(error).__name__)
    return response


@web.middleware
async def _render_openai_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Runs the handler, and turns any exception into a JSON response in OpenAI's form with its status."""
    headers: dict[str, str] = {}
    try:
        return await handler(request)
    except ApiError as error:
        status = error.status
        body = error.body()
        if status in {429, 503}:
            headers["Retry-After"] = "1"
    except web.HTTPException as error:
        status = error.status
        body = error_body(status, error.text or error.reason)
        if allow := error.headers.get("Allow"):
            headers["Allow"] = allow
    except Exception:  # noqa: BLE001 - the client gets an answer, the log the traceback
        _log.exception("%s %s failed", request.method, request.path)
        status = 500
        body = error_body(status, "Internal error; the engine's log says more.")
    return web.json_response(body, status=status, headers=headers)
