"""Answers the gateway's clients: checks the key, admits the route, and lets SMG choose an engine."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import re
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

from aiohttp import web

from kvtierd.base.secrets.client_keys import ClientKey, digest_key
from kvtierd.gateway.relay.engines import ENGINE_ERRORS, MODELS_ROUTE, Engines
from kvtierd.gateway.relay.exchange import REQUEST_ID, Exchange, WholeAnswer, answer_refusal
from kvtierd.gateway.relay.request_log import LogEntry, RequestLog
from kvtierd.gateway.relay.routes import (
    INFERENCE_ROUTES,
    RefusalError,
    make_stand_in,
    parse_request,
    refuse_handover_headers,
)
from kvtierd.gateway.relay.smg_process import SmgProcess
from kvtierd.gateway.relay.smg_proxy import SmgProxy

PROBES: Final = frozenset({"/health", "/liveness", "/readiness"})
BODY_SECONDS: Final = 300.0
MIN_BUFFER_BYTES: Final = 1024**3  # for the bodies of all requests together
_WORKERS_ROUTE: Final = re.compile(r"/workers(/[\w-]+)?", re.ASCII)
_OWN_ID: Final = re.compile(r"[\w.:-]{1,128}", re.ASCII)
_MAX_DUMMY_KEY_CHARS: Final = 8  # clients that need no key send one such as "EMPTY"
_ROUTING_KEY: Final = "X-SMG-Routing-Key"


class Front:
    """The handler of the clients' port.

    Attributes:
        active: By the task of each open request of a client, the digest of its key.
    """

    def __init__(
        self,
        options: dict[str, Any],
        keys: Sequence[ClientKey],
        engines: Engines,
        smg: SmgProcess,
        proxy: SmgProxy,
        log: RequestLog,
    ) -> None:
        self.active: dict[asyncio.Task[Any], str] = {}
        self._keys = keys
        self._names = {digest_key(each.key): each.name for each in keys}
        self._engines = engines
        self._smg = smg
        self._proxy = proxy
        self._log = log
        self._is_disaggregated: bool = options["pd_disaggregation"]
        self._max_body_bytes: int = options["max_payload_size"]
        self._free_bytes = max(MIN_BUFFER_BYTES, 4 * self._max_body_bytes)
        self._read_keys: Callable[[], Sequence[ClientKey]] | None = None
        self._finishing: set[asyncio.Task[WholeAnswer]] = set()

    def retire(self, read_keys: Callable[[], Sequence[ClientKey]]) -> None:
        """From now on each answer closes its connection, and the keys are those that ``read_keys`` finds."""
        self._read_keys = read_keys
        self.follow_keys()

    def follow_keys(self) -> None:
        """Once retired, takes the present keys, and ends the requests of those that were withdrawn."""
        if self._read_keys is None:
            return
        self._keys = self._read_keys()
        self._names = {digest_key(each.key): each.name for each in self._keys}
        for task, digest in self.active.items():
            if digest and self._names and digest not in self._names:
                task.cancel()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.follow_keys()
        is_probe = request.path in PROBES and request.method in {"GET", "HEAD"}
        if is_probe or self._is_daemon(request):
            response: web.StreamResponse = await self._pass_to_smg(request, is_probe=is_probe)
        else:
            response = await self._serve_client(request)
        # A stream that began before has promised to keep its connection, and the next request may be on its way.
        if self._read_keys is not None and not response.prepared:
            response.force_close()
        return response

    def _is_daemon(self, request: web.BaseRequest) -> bool:
        if request.method not in {"GET", "DELETE"} or not _WORKERS_ROUTE.fullmatch(request.path):
            return False
        return hmac.compare_digest(digest_key(_find_key(request)), digest_key(self._smg.admin_key))

    async def _pass_to_smg(self, request: web.BaseRequest, *, is_probe: bool) -> web.Response:
        try:
            answer = await self._smg.ask("GET" if is_probe else request.method, request.path)
        except ENGINE_ERRORS:
            answer = _answer_without_smg()
        return answer.to_response()

    async def _serve_client(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answers and logs a request, also one that is refused or whose client leaves."""
        route = MODELS_ROUTE if request.path.startswith(f"{MODELS_ROUTE}/") else request.path
        is_known_route = route in INFERENCE_ROUTES or route == MODELS_ROUTE
        entry = LogEntry(self._choose_id(request), route if is_known_route else "other")
        task = asyncio.current_task()
        assert task is not None
        try:
            self.active[task] = self._check_key(request, entry)
            if request.method == "POST" and route in INFERENCE_ROUTES:
                response = await self._infer(request, entry)
            elif request.method == "GET" and route == MODELS_ROUTE:
                response = await self._list_models(request.path)
            else:
                raise RefusalError(404, "route_not_found", "the gateway passes only routes of inference")
            entry.status = response.status
        except RefusalError as refusal:
            entry.status = refusal.status
            entry.error = refusal.code
            response = answer_refusal(refusal).to_response()
        finally:
            self.active.pop(task, None)
            self._log.add(entry)
        if not response.prepared:
            response.headers[REQUEST_ID] = entry.id
        return response

    def _choose_id(self, request: web.BaseRequest) -> str:
        """Returns the client's id if it is plain and has no key in it; else a new one."""
        given = request.headers.get(REQUEST_ID, "")
        if _OWN_ID.fullmatch(given) and not self._has_key_in(given, _find_key(request)):
            return given
        return secrets.token_hex(12)

    def _has_key_in(self, text: str, sent_key: str) -> bool:
        is_sent_key_secret = len(sent_key) > _MAX_DUMMY_KEY_CHARS
        return (is_sent_key_secret and sent_key in text) or any(each.key in text for each in self._keys)

    def _check_key(self, request: web.BaseRequest, entry: LogEntry) -> str:
        """Returns the digest of the client's key; "" if none is needed. Raises ``RefusalError``."""
        if not self._names:
            return ""
        digest = digest_key(_find_key(request))  # so that the time of the lookup tells nothing of a key
        if digest not in self._names:
            raise RefusalError(401, "invalid_api_key", "send a valid key as Authorization: Bearer KEY")
        entry.team = self._names[digest]
        return digest

    async def _list_models(self, path: str) -> web.Response:
        cards = await self._engines.list_cards()
        if path == MODELS_ROUTE:
            return web.json_response({"object": "list", "data": cards})
        for card in cards:
            if path == f"{MODELS_ROUTE}/{card['id']}":
                return web.json_response(card)
        raise _unknown_model()

    async def _infer(self, client: web.BaseRequest, entry: LogEntry) -> web.StreamResponse:
        refuse_handover_headers(client.headers)
        async with self._hold_body(client) as body:
            request = parse_request(client.path, body)
            served_name = await self._engines.find_served_name(request.model)
            entry.served_name = served_name or ""
            entry.model = request.model if self._engines.has_name(request.model) else entry.served_name
            # An engine that tells no name takes any. SMG logs a name that it lacks, so it never gets a client's.
            route, stand_in = make_stand_in(
                request, served_name or "(none)", is_disaggregated=self._is_disaggregated
            )
            exchange = Exchange(client, request, entry.id, self._engines, has_key=bool(self._names))
            exchange.closes_connection = self._read_keys is not None
            entry.engines = exchange.engine_names
            verdict = await self._route(exchange, route, stand_in, client.headers.get(_ROUTING_KEY), entry)
        if exchange.stream is not None:
            entry.error = "" if exchange.has_ended else "stream_broken"
            await exchange.end_stream()
            return exchange.stream
        answer = exchange.answer
        # An engine's success does not count if SMG has failed the handover that it was half of.
        if answer is not None and (answer.status < 400) == (verdict.status < 400):
            return answer.to_response()
        if verdict.status == 404 and served_name:
            raise RefusalError(503, "no_available_workers", f"no engine serves {served_name} now")
        if verdict.status == 404:
            raise _unknown_model()
        entry.error = verdict.headers.get("X-SMG-Error-Code", "")
        return verdict.to_response()

    async def _route(
        self, exchange: Exchange, route: str, stand_in: bytes, routing_key: str | None, entry: LogEntry
    ) -> WholeAnswer:
        """Gives SMG the stand-in, and returns its answer, which comes when the exchange's last attempt has ended."""
        with self._proxy.expect(exchange) as ticket:
            headers = {REQUEST_ID: ticket} | ({_ROUTING_KEY: routing_key} if routing_key else {})
            asking = asyncio.create_task(self._ask_smg(route, headers, stand_in))
            self._finishing.add(asking)
            asking.add_done_callback(self._finishing.discard)
            try:
                return await asyncio.shield(asking)
            except asyncio.CancelledError:
                # Clients leave at a stream's last event. SMG must still hear of the success, for its circuit breaker.
                if not exchange.has_ended:
                    asking.cancel()
                if exchange.stream is not None:
                    entry.status = exchange.stream.status
                    entry.error = "" if exchange.has_ended else "client_left"
                raise

    async def _ask_smg(self, route: str, headers: dict[str, str], stand_in: bytes) -> WholeAnswer:
        try:
            return await self._smg.route(route, headers, stand_in)
        except ENGINE_ERRORS:
            return _answer_without_smg()

    @contextlib.asynccontextmanager
    async def _hold_body(self, client: web.BaseRequest) -> AsyncIterator[bytes]:
        """Yields the body, which counts against the room for all of them until the block ends. Raises ``RefusalError``."""
        parts: list[bytes] = []
        try:
            async with asyncio.timeout(BODY_SECONDS):
                await self._read_body(client, parts)
        except TimeoutError:
            raise RefusalError(
                408, "body_timeout", f"the body has not come within {BODY_SECONDS:g} s"
            ) from None
        except web.RequestPayloadError:
            raise RefusalError(400, "invalid_body", "the body cannot be decoded") from None
        else:
            parts = [b"".join(parts)]
            yield parts[0]
        finally:
            self._free_bytes += sum(map(len, parts))

    async def _read_body(self, client: web.BaseRequest, parts: list[bytes]) -> None:
        """Appends the body to ``parts``, and takes each part's size from the free room."""
        if (client.content_length or 0) > self._max_body_bytes:
            raise self._too_large()
        if client.headers.get("Expect", "").lower() == "100-continue" and client.transport is not None:
            client.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        size_bytes = 0
        while data := await client.content.readany():
            size_bytes += len(data)
            if size_bytes > self._max_body_bytes:
                raise self._too_large()
            if len(data) > self._free_bytes:
                raise RefusalError(429, "too_many_bytes", "the gateway holds too many large requests")
            self._free_bytes -= len(data)
            parts.append(data)

    def _too_large(self) -> RefusalError:
        message = f"the body has more than the {self._max_body_bytes} bytes of [gateway] max_body"
        return RefusalError(413, "body_too_large", message)


def _find_key(request: web.BaseRequest) -> str:
    """Returns the key as OpenAI's or Anthropic's clients send it."""
    scheme, _, key = request.headers.get("Authorization", "").partition(" ")
    return key.strip() if scheme.lower() == "bearer" else request.headers.get("X-Api-Key", "")


def _unknown_model() -> RefusalError:
    return RefusalError(404, "model_not_found", "no such model; GET /v1/models lists them")


def _answer_without_smg() -> WholeAnswer:
    return answer_refusal(RefusalError(503, "router_failed", "the gateway's router does not answer"))
