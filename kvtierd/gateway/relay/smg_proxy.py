"""The HTTP proxy through which SMG reaches the engines. It knows only listed engines, and only SMG has its password."""

from __future__ import annotations

import base64
import contextlib
import hmac
import json
from collections.abc import Iterator
from typing import Final

from aiohttp import web

from kvtierd.base.secrets.files import new_secret
from kvtierd.gateway.relay.config import Engine
from kvtierd.gateway.relay.engines import ENGINE_ERRORS, MODELS_ROUTE, Engines
from kvtierd.gateway.relay.exchange import REQUEST_ID, Exchange

_SERVER_INFO: Final = frozenset({"/server_info", "/get_server_info"})
_READ_ROUTES: Final = _SERVER_INFO | {
    "/health", "/version", MODELS_ROUTE, "/model_info", "/get_model_info", "/metrics", "/loads", "/v1/loads",
}  # fmt: skip
# SGLang's answer has all its options, also its keys, and SMG shows it to every account of this host.
_SERVER_FACTS: Final = frozenset({
    "model_id", "model_path", "served_model_name", "version", "dp_size", "tp_size", "pp_size", "page_size",
    "load_balance_method", "disaggregation_mode", "disaggregation_bootstrap_port", "disaggregation_transfer_backend",
    "is_embedding", "context_length", "max_running_requests", "max_total_tokens", "max_prefill_tokens",
})  # fmt: skip


class SmgProxy:
    """Passes SMG's questions on, and turns a stand-in into an attempt of its exchange."""

    def __init__(self, engines: Engines) -> None:
        self.credentials = f"smg:{new_secret()}"
        self._authorization = b"Basic " + base64.b64encode(self.credentials.encode())
        self._engines = engines
        self._exchanges: dict[str, Exchange] = {}
        self._tickets = 0

    @contextlib.contextmanager
    def expect(self, exchange: Exchange) -> Iterator[str]:
        """Yields the request id that the exchange's stand-in must have. A client's own need not be unique."""
        self._tickets += 1
        ticket = f"relay-{self._tickets}"
        self._exchanges[ticket] = exchange
        try:
            yield ticket
        finally:
            del self._exchanges[ticket]

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        given = request.headers.get("Proxy-Authorization", "").encode(errors="replace")
        if not hmac.compare_digest(given, self._authorization):
            return web.Response(status=407)
        self._engines.list.refresh()
        url = request.message.url
        engine = self._engines.list.find(f"{url.scheme}://{url.host_subcomponent}:{url.port}")
        if engine is None:
            return web.Response(status=503)
        if request.method == "GET" and url.path in _READ_ROUTES:
            return await self._read(engine, url.raw_path_qs)
        exchange = self._exchanges.get(request.headers.get(REQUEST_ID, ""))
        if exchange is None:
            return web.Response(status=404)
        outcome = await exchange.attempt(engine, json.loads(await request.content.read()))
        return web.Response(status=outcome.status, body=outcome.body, content_type="application/json")

    async def _read(self, engine: Engine, target: str) -> web.Response:
        try:
            status, body = await self._engines.get(engine, target)
            if target in _SERVER_INFO and status == 200:
                facts = dict(json.loads(body))
                body = json.dumps({name: facts[name] for name in _SERVER_FACTS & facts.keys()}).encode()
        except (*ENGINE_ERRORS, ValueError, TypeError):
            return web.Response(status=502)
        return web.Response(status=status, body=body, content_type="application/json")
