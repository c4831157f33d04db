"""One listed engine: the calls to it, its health checks, and what it tells of its models and its cache."""

import asyncio
import contextlib
import dataclasses
import json
import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from yarl import URL

from kvtierd.base.json_fields import Text
from kvtierd.gateway.relay import doors, gauges
from kvtierd.gateway.relay.cache_shape import CacheShape, read_sglang_shape, read_version, read_vllm_shape
from kvtierd.gateway.relay.choice import Cache, Lane
from kvtierd.gateway.relay.failures import Failures
from kvtierd.gateway.relay.link import EngineLink, EngineLinks, UnreachableError, Way
from kvtierd.gateway.relay.misses import LostHits
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.room import Load
from kvtierd.gateway.relay.routes import MODELS_ROUTE
from kvtierd.gateway.relay.salted_routes import list_unsalted_routes

CHECK_SECONDS: Final = 5.0
RECHECK_SECONDS: Final = 0.5  # while it is out
# SGLang's /health waits for up to 20 s in a long step. kvtierd takes dead and hung engines out itself.
HEALTH_SECONDS: Final = 30.0
MISSED_CHECKS: Final = 3
ASK_SECONDS: Final = 3.0
FRESH_LOAD_SECONDS: Final = 0.08  # so that many gateways cost an engine behind a door no more than one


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
        knows_cache: It has told its ``CacheShape``.
        reports_cached_tokens: By its driver, an answer without that count had no hit.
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
        self.knows_cache = False
        self.reports_cached_tokens = False
        self.lost_hits = LostHits()
        self._on_change = on_change
        self._routes_to_ranks = routes_to_ranks
        self._shape = CacheShape()
        self._planned_max_running_requests = 0
        self._load_page_number = 0
        self._last_loads: tuple[list[Load], float] = ([], -math.inf)

    @property
    def served_name(self) -> str:
        """It is "" for an engine that tells none, and so takes any."""
        return next(iter(self.cards), self.planned_name)

    @property
    def kind(self) -> str:
        """It is "vllm" or "sglang" for those two."""
        return next((str(card.get("owned_by")) for card in self.cards.values()), "")

    @property
    def is_sglang(self) -> bool:
        return self.kind == "sglang"

    @property
    def has_cache(self) -> bool:
        return self._shape.has_prefix_cache or self.lanes[0].has_pool

    def keeps_apart(self, route: str) -> bool:
        """Returns whether a request on this route can hit only blocks of its own salt."""
        return not self.has_cache or route not in list_unsalted_routes(self.kind, self._shape.version)

    def set_tells_load(self, *, tells_load: bool) -> None:
        if any(lane.tells_load != tells_load for lane in self.lanes):
            for lane in self.lanes:
                lane.tells_load = tells_load
            self._on_change()

    def follow_plan(self, max_running_requests: int, *, has_pool: bool, is_on_trial: bool) -> None:
        """Takes what its daemon says. The limit is that of one rank, and counts if the engine tells none."""
        self._planned_max_running_requests = max_running_requests
        rank_limit = self._shape.rank_max_running_requests or max_running_requests
        for lane in self.lanes:
            lane.has_pool = has_pool
            lane.is_on_trial = is_on_trial
            lane.max_running_requests = rank_limit * self._shape.ranks // len(self.lanes)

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
        if status == 200 and not self.knows_cache:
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
            _, version = await self._get("/version", ASK_SECONDS) if self.kind == "vllm" else (0, b"")
            return read_vllm_shape(metrics)._replace(version=read_version(version))
        status, facts = await self._get("/server_info", ASK_SECONDS)
        if status == 404:
            _, facts = await self._get("/get_server_info", ASK_SECONDS)
        return read_sglang_shape(facts)

    async def ask_for_loads(self) -> tuple[list[Load], float]:
        """Returns those of its ranks, if it tells them, and when it was asked. Raises ``OSError`` or ``RefusalError``."""
        now_seconds = time.monotonic()
        _, asked_seconds = self._last_loads
        if self.links.way.door is not None:
            status, page = await self._get(doors.LOAD_ROUTE, ASK_SECONDS)
            loads, age_seconds = json.loads(page) if status == 200 else ([], 0)
            return [Load(*each) for each in loads], now_seconds - age_seconds
        if now_seconds - asked_seconds > FRESH_LOAD_SECONDS:
            self._last_loads = (await self._read_loads(), now_seconds)
        return self._last_loads

    async def _read_loads(self) -> list[Load]:
        """Begins with the page that had them last."""
        pages = gauges.SGLANG_PAGES if self.is_sglang else gauges.VLLM_PAGES
        read = gauges.read_sglang_loads if self.is_sglang else gauges.read_vllm_loads
        for _ in pages:
            _, page = await self._get(pages[self._load_page_number % len(pages)], ASK_SECONDS)
            if loads := read(page):
                return loads
            self._load_page_number += 1
        return []

    def _take_shape(self, shape: CacheShape) -> None:
        self._shape = shape
        self.knows_cache = True
        first, *_ = self.lanes
        lanes = shape.ranks if self._routes_to_ranks and self.is_sglang else 1
        further_names = [f"{first.name}#{rank}" for rank in range(1, lanes)]
        self.lanes = [
            first,
            *(Lane(name, only_decodes=first.only_decodes) for name in further_names),
        ]
        for lane in self.lanes:
            lane.l1 = Cache(shape.rank_tokens * shape.ranks // lanes)
            lane.hit_unit_tokens = shape.hit_unit_tokens
        self.follow_plan(
            self._planned_max_running_requests, has_pool=first.has_pool, is_on_trial=first.is_on_trial
        )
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
