"""Calls the engines with their own keys, and learns the names under which they serve."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Mapping
from typing import Any

import aiohttp
from yarl import URL

from kvtierd.gateway.relay.config import Engine, EngineList
from kvtierd.gateway.relay.routes import RefusalError

MODELS_ROUTE = "/v1/models"
CONNECT_SECONDS = 5.0
KEEP_ALIVE_SECONDS = 2.0  # below uvicorn's 5 s, or a request could meet the engine's closing
ASK_SECONDS = 3.0
FRESH_SECONDS = 1.0  # so that made-up names cannot flood the engines with questions
MAX_NAMES = 65536

ENGINE_ERRORS = (aiohttp.ClientError, OSError)
CONNECT_ERRORS = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)


def open_session(keep_alive_seconds: float) -> aiohttp.ClientSession:
    """Returns a session that adds nothing to a request and changes nothing in an answer. SMG limits both."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=keep_alive_seconds),
        timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_SECONDS),
        cookie_jar=aiohttp.DummyCookieJar(),
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        auto_decompress=False,
    )


class Engines:
    """The listed engines, as an HTTP client sees them.

    Args:
        aliases: Further names of models, from the settings.
    """

    def __init__(self, workers_file: str, aliases: Mapping[str, str]) -> None:
        self.list = EngineList(workers_file)
        self._aliases = aliases
        self._session = open_session(KEEP_ALIVE_SECONDS)
        # The served name behind each name that an engine has shown. It outlasts the engine, so that the name gets 503.
        self._served_names: dict[str, str] = {}
        self._asking: asyncio.Future[Any] | None = None
        self._asked_seconds = -FRESH_SECONDS

    async def call(
        self,
        engine: Engine,
        target: str,
        headers: Mapping[str, str],
        body: bytes | None,
        *,
        with_key: bool = True,
    ) -> aiohttp.ClientResponse:
        """Sends a POST, or without a body a GET. Raises one of ``ENGINE_ERRORS``."""
        if engine.key and with_key:
            headers = {**headers, "Authorization": f"Bearer {engine.key}"}
        method = "GET" if body is None else "POST"
        url = URL(engine.url + target, encoded=True)
        try:
            answer = await self._session.request(
                method, url, headers=headers, data=body, allow_redirects=False
            )
        except CONNECT_ERRORS:
            engine.is_unreachable = True
            raise
        engine.is_unreachable = False
        return answer

    async def get(self, engine: Engine, target: str) -> tuple[int, bytes]:
        """Returns the status and the body, and learns from a list of models. Raises one of ``ENGINE_ERRORS``."""
        async with await self.call(engine, target, {}, None) as answer:
            body = await answer.read()
        if target == MODELS_ROUTE and answer.status == 200:
            self._record_cards(engine, body)
        return answer.status, body

    async def find_served_name(self, name: str) -> str | None:
        """Returns the name under which SMG knows the model, alias or adapter; ``None`` if it is unknown.

        Without a name, that is the only model. Raises ``RefusalError`` if there are several.
        """
        self.list.refresh()
        if not name:
            return self._find_only_model()
        if served_name := self._look_up(name):
            return served_name
        await self._ask_for_cards()  # an adapter may have been loaded since
        return self._look_up(name)

    def has_name(self, name: str) -> bool:
        """Returns whether an engine or the settings have given this name, so that it is no text of a client."""
        return name in self._served_names or name in self._aliases or name in self.list.known_models

    async def list_cards(self) -> list[dict[str, Any]]:
        """Returns the engines' own entries of ``/v1/models``, one for each name."""
        self.list.refresh()
        await self._ask_for_cards()
        cards = {name: card for engine in self.list.listed for name, card in engine.cards.items()}
        without_engine = [name for name in self.list.known_models if name not in cards]
        return [*cards.values(), *({"id": name, "object": "model"} for name in without_engine)]

    async def find_adapter(self, chosen: Engine, name: str) -> Engine:
        """Returns ``chosen``, unless the name is that of an adapter which only other engines of its role have loaded."""
        if name in chosen.cards or name in self._aliases or self._served_names.get(name, name) == name:
            return chosen
        await self._ask_for_cards()
        others = [each for each in self.list.listed if each.role == chosen.role and not each.is_unreachable]
        return next((engine for engine in (chosen, *others) if name in engine.cards), chosen)

    def name_for(self, engine: Engine, name: str) -> str:
        """Returns the served name for an alias that this engine lacks; else ""."""
        return "" if name in engine.cards else self._aliases.get(name, "")

    def _look_up(self, name: str) -> str | None:
        known = {*self.list.known_models, *self._list_running_models()}
        base_name, _, _ = name.partition(":")  # SGLang's way to name an adapter
        candidates = (name, self._aliases.get(name), self._served_names.get(name), base_name)
        return next((candidate for candidate in candidates if candidate in known), None)

    def _list_running_models(self) -> set[str]:
        return {next(iter(engine.cards)) for engine in self.list.listed if engine.cards}

    def _find_only_model(self) -> str:
        names = sorted({*self.list.known_models, *self._list_running_models()})
        if len(names) != 1:
            raise RefusalError(400, "model_missing", "the request names no model; GET /v1/models lists them")
        return names[0]

    async def _ask_for_cards(self) -> None:
        """Asks all engines for their models, unless that was done just now. Callers share one round."""
        is_asking = self._asking is not None and not self._asking.done()
        if not is_asking and time.monotonic() - self._asked_seconds > FRESH_SECONDS:
            self._asked_seconds = time.monotonic()
            self._asking = asyncio.gather(*map(self._ask_engine, self.list.listed))
        if self._asking is not None:
            await asyncio.shield(self._asking)  # a client that leaves must not end it for the others

    async def _ask_engine(self, engine: Engine) -> None:
        with contextlib.suppress(*ENGINE_ERRORS):  # it keeps its last cards
            async with asyncio.timeout(ASK_SECONDS):
                await self.get(engine, MODELS_ROUTE)

    def _record_cards(self, engine: Engine, body: bytes) -> None:
        with contextlib.suppress(ValueError, LookupError, TypeError):
            engine.cards = {str(card["id"]): card for card in json.loads(body)["data"]}
        if engine.cards and len(self._served_names) < MAX_NAMES:
            self._served_names |= dict.fromkeys(engine.cards, next(iter(engine.cards)))
