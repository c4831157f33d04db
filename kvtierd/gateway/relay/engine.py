"""One listed engine: the calls to it, its health checks, and what it tells of its models and its cache."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
from collections.abc import Callable, Sequence
from typing import Any, Final

from yarl import URL

from kvtierd.base.json_fields import Text
from kvtierd.gateway.relay import doors
from kvtierd.gateway.relay.cache_shape import CacheShape, read_sglang_shape, read_vllm_shape
from kvtierd.gateway.relay.choice import Cache, Lane
from kvtierd.gateway.relay.failures import Failures
from kvtierd.gateway.relay.link import EngineLink, EngineLinks, UnreachableError, Way
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.routes import MODELS_ROUTE

CHECK_SECONDS: Final = 5.0
RECHECK_SECONDS: Final = 0.5  # while it is out
# SGLang's /health waits for up to 20 s in a long step. kvtierd takes dead and hung engines out itself.
HEALTH_SECONDS: Final = 30.0
MISSED_CHECKS: Final = 3
ASK_SECONDS: Final = 3.0


@dataclasses.dataclass(frozen=True, slots=True)
class Listing:
    """An entry of the list of workers.

    Attributes:
        id: ``NODE/ENGINE/INSTANCE``.
        transfers: It hands KV over by ``kv_transfer_params``.
    """

    id: str
    url: str
    role: str = "both"
    bootstrap_port: int | None = None
    transfers: bool = False

    @property
    def host(self) -> str:
        return URL(self.url).host or ""


class Engine:
    """An engine, for as long as it is listed or has requests.

    Attributes:
        name: ``NODE/ENGINE``.
        key: The one that it requires; "" for none, or if that is not known.
        planned_name: Its served name by the settings; "" if that is not known.
        cards: Its answer to ``/v1/models``, by name.
        lanes: One, or with ``routes_to_ranks`` one for each rank behind its port.
        is_healthy: It has answered a health check, and has not missed three since.
        is_unreachable: The last connection to it has failed.
    """

    def __init__(
        self, listing: Listing, on_change: Callable[[], None] = lambda: None, *, routes_to_ranks: bool = False
    ) -> None:
        self.listing = listing
        self.name = "/".join(listing.id.split("/")[:2])
        self.key = ""
        self.planned_name = ""
        self.cards: dict[str, dict[str, Any]] = {}
        self.lanes = [Lane(listing.id, only_decodes=listing.role == "decode")]
        self.links = EngineLinks(Way(listing.url))
        self.failures = Failures()
        self.is_healthy = False
        self.is_unreachable = False
        self._on_change = on_change
        self._routes_to_ranks = routes_to_ranks
        self._knows_cache = False

    @property
    def served_name(self) -> str:
        """It is "" for an engine that tells none, and so takes any."""
        return next(iter(self.cards), self.planned_name)

    @property
    def is_sglang(self) -> bool:
        return any(card.get("owned_by") == "sglang" for card in self.cards.values())

    def follow_way(self, way: Way) -> None:
        """Later requests go that way. Open ones go on."""
        if way != self.links.way:
            self.links.close()
            self.links = EngineLinks(way)

    async def send(
        self, method: bytes, target: bytes, header_lines: bytes, body: Sequence[Text], *, with_key: bool
    ) -> EngineLink:
        """Returns a link to ``give_back``. Raises ``UnreachableError`` or ``RefusalError``."""
        link = await self.begin(method, target, header_lines, sum(map(len, body)), with_key=with_key)
        link.write(body)
        return link

    async def begin(
        self, method: bytes, target: bytes, header_lines: bytes, length_bytes: int, *, with_key: bool
    ) -> EngineLink:
        """Like ``send``, but the caller writes the body."""
        if with_key and self.links.way.door is not None:
            header_lines += b"%b: 1\r\n" % doors.KEY_HEADER
        elif with_key and self.key:
            header_lines += b"Authorization: Bearer %b\r\n" % self.key.encode()
        try:
            link = await self.links.begin(method, target, header_lines, length_bytes)
        except UnreachableError:
            self.is_unreachable = True
            raise
        self.is_unreachable = False
        return link

    async def watch(self) -> None:
        """Checks its health until cancelled."""
        missed = 0
        try:
            while True:
                with contextlib.suppress(RefusalError):  # the gateway's own lack says nothing of the engine
                    missed = 0 if await self._check() else missed + 1
                    self._set_healthy(is_healthy=not missed or (self.is_healthy and missed < MISSED_CHECKS))
                is_in_doubt = self.is_unreachable or not self.is_healthy
                await asyncio.sleep(RECHECK_SECONDS if is_in_doubt else CHECK_SECONDS)
        finally:
            self.links.close()

    async def ask_for_cards(self) -> None:
        """Learns its models. Raises ``OSError`` or ``RefusalError``, and then keeps the last ones."""
        status, body = await self._get(MODELS_ROUTE, ASK_SECONDS)
        if status >= 500:
            raise ConnectionError
        with contextlib.suppress(ValueError, LookupError, TypeError):
            cards = {str(card["id"]): card for card in json.loads(body)["data"]} if status == 200 else {}
            has_changed = bool(cards) and list(cards) != list(self.cards)
            self.cards = cards or self.cards
            if has_changed:
                self._on_change()

    async def _check(self) -> bool:
        try:
            status, _ = await self._get("/health", HEALTH_SECONDS)
            if status == 200 and not self.is_healthy:
                await self.ask_for_cards()
        except OSError:
            return False
        if status == 200 and not self._knows_cache:
            with contextlib.suppress(OSError):  # it is asked again at the next check
                self._take_shape(await self.ask_for_shape())
        return status == 200

    def _set_healthy(self, *, is_healthy: bool) -> None:
        if is_healthy != self.is_healthy:
            self.is_healthy = is_healthy
            self._on_change()

    async def ask_for_shape(self) -> CacheShape:
        """Needs its cards. Raises ``OSError`` or ``RefusalError``."""
        if self.links.way.door is not None:
            status, shape = await self._get(doors.SHAPE_ROUTE, 3 * ASK_SECONDS)
            if status != 200:
                raise ConnectionError
            return CacheShape(*json.loads(shape)[: len(CacheShape._fields)])
        if not self.is_sglang:
            _, metrics = await self._get("/metrics", ASK_SECONDS)
            return read_vllm_shape(metrics)
        status, facts = await self._get("/server_info", ASK_SECONDS)
        if status == 404:
            _, facts = await self._get("/get_server_info", ASK_SECONDS)
        return read_sglang_shape(facts)

    def _take_shape(self, shape: CacheShape) -> None:
        self._knows_cache = True
        first, *_ = self.lanes
        lanes = shape.ranks if self._routes_to_ranks and self.is_sglang else 1
        further_names = [f"{first.name}#{rank}" for rank in range(1, lanes)]
        self.lanes = [
            first,
            *(Lane(name, only_decodes=first.only_decodes, has_pool=first.has_pool) for name in further_names),
        ]
        for lane in self.lanes:
            lane.l1 = Cache(shape.rank_tokens * shape.ranks // lanes)
            lane.hit_unit_tokens = shape.hit_unit_tokens
        self._on_change()

    async def _get(self, target: str, limit_seconds: float) -> tuple[int, bytes]:
        async with asyncio.timeout(limit_seconds):
            link = await self.send(b"GET", target.encode(), b"", (), with_key=True)
            try:
                body = await link.read_whole()
            finally:
                link.give_back()
        if link.status == doors.ENGINE_UNREACHABLE:
            self.is_unreachable = True
            raise UnreachableError
        return link.status, body
