"""The names under which the engines serve: models, aliases and adapters."""

import asyncio
import contextlib
import math
import time
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.refusals import RefusalError

FRESH_SECONDS: Final = 1.0  # so that made-up names cannot flood the engines with questions
ADAPTERS_FRESH_SECONDS: Final = 5.0
MAX_NAMES: Final = 65536


class Wanted(NamedTuple):
    """What a client's name stands for.

    Attributes:
        served_name: It is "" for a name that is not known.
        adapter: The name under which engines list it, if it is one.
    """

    served_name: str
    adapter: str = ""


class Models:
    """Knows the names of the listed engines, and asks those again when a client has another.

    Args:
        aliases: Further names of models, from the settings.
    """

    def __init__(self, engines: EngineList, aliases: Mapping[str, str]) -> None:
        self._engines = engines
        self._aliases = aliases
        self._version = -1
        self._models: set[str] = set()
        # The served name behind each name that an engine has shown. It outlasts the engine, so that the name gets 503.
        self._served_names: dict[str, str] = {}
        self._asking: asyncio.Future[Any] | None = None
        self._asked_seconds = -math.inf

    async def find(self, name: str) -> Wanted:
        """Without a name, finds the only model. Raises ``RefusalError`` if there are several."""
        if not name:
            self._engines.refresh()
            return Wanted(self._find_only_model())
        wanted = self._look_up(name)
        if wanted.adapter:
            self._begin_asking(ADAPTERS_FRESH_SECONDS)  # engines load and unload them while they run
        elif not wanted.served_name:
            self._engines.refresh()
            await self._ask_for_cards()
            wanted = self._look_up(name)
        return wanted

    def has_name(self, name: str) -> bool:
        """Returns whether an engine or the settings have given this name, so that it is no text of a client."""
        return name in self._served_names or name in self._aliases or name in self._models

    async def list_cards(self) -> list[dict[str, Any]]:
        """Returns the engines' own entries of ``/v1/models``, one for each name."""
        self._engines.refresh()
        await self._ask_for_cards()
        cards = {name: card for engine in self._engines.listed for name, card in engine.cards.items()}
        without_engine = [name for name in self._engines.known_models if name not in cards]
        return [*cards.values(), *({"id": name, "object": "model"} for name in without_engine)]

    def name_for(self, engine: Engine, name: str) -> str:
        """Returns the served name for an alias that this engine lacks; else ""."""
        return "" if name in engine.cards else self._aliases.get(name, "")

    def _look_up(self, name: str) -> Wanted:
        self._follow_engines()
        served_name = name if name in self._models else self._aliases.get(name, "")
        if served_name in self._models:
            return Wanted(served_name)
        if (served_name := self._served_names.get(name, "")) in self._models:
            return Wanted(served_name, name)
        base_name, _, adapter = name.partition(":")  # SGLang's way to name an adapter
        return Wanted(base_name, adapter) if base_name in self._models else Wanted("")

    def _find_only_model(self) -> str:
        self._follow_engines()
        if len(self._models) != 1:
            raise RefusalError(400, "model_missing", "the request names no model; GET /v1/models lists them")
        return min(self._models)

    def _follow_engines(self) -> None:
        engines = self._engines
        if self._version == engines.version:
            return
        self._version = engines.version
        self._models = {*engines.known_models, *(engine.served_name for engine in engines.listed)} - {""}
        for engine in engines.listed:
            if len(self._served_names) < MAX_NAMES:
                self._served_names |= dict.fromkeys(engine.cards, engine.served_name)

    async def _ask_for_cards(self) -> None:
        self._begin_asking(FRESH_SECONDS)
        if self._asking is not None:
            await asyncio.shield(self._asking)  # a client that leaves must not end it for the others

    def _begin_asking(self, fresh_seconds: float) -> None:
        """Asks all engines for their models, unless that was done so lately. Callers share one round."""
        is_asking = self._asking is not None and not self._asking.done()
        if not is_asking and time.monotonic() - self._asked_seconds > fresh_seconds:
            self._asked_seconds = time.monotonic()
            self._asking = asyncio.gather(*map(_ask_engine, self._engines.listed))


async def _ask_engine(engine: Engine) -> None:
    with contextlib.suppress(OSError, RefusalError):
        await engine.ask_for_cards()
