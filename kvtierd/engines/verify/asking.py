"""Sends one prompt to the engine under test, and reads the answer and which tier has served it."""

from __future__ import annotations

import contextlib
import enum
import functools
import json
import secrets
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeVar

from kvtierd.base.foreign import DeadlineCalls
from kvtierd.base.http import fetch_text
from kvtierd.engines.client import EngineRefusedError
from kvtierd.engines.probes import DRIVER_SECONDS
from kvtierd.engines.ranks import RankAddress
from kvtierd.engines.scraper import fetch_metrics
from kvtierd.engines.verify.comparison import CANDIDATES, ProbeAnswer, read_answer
from kvtierd.engines.verify.engine_under_test import EngineUnderTest
from kvtierd.errors import KvtierError, WorkloadError
from kvtierd.plan.engine import EngineObservation, HttpCall, TierTokens

SCRAPE_SECONDS: Final = 5.0
# An engine that has just answered the same request says so of NaN in its result.
_BROKEN_STATUSES: Final = frozenset({400, 500})
T = TypeVar("T")


class Route(enum.StrEnum):
    """Which tier may serve a probe, in an engine with a guard. Only a probe of L1 is saved."""

    L1 = "l1"
    POOL = "pool"
    COMPUTE = "compute"


class Reply(NamedTuple):
    """An answer, and which tier has served how much of its prompt."""

    answer: ProbeAnswer
    tokens: TierTokens


class Asker:
    """Sends greedy completions of a fixed length.

    Attributes:
        model: Its name in the requests; set it before the first.
        sent_tokens: The prompt tokens of all answered requests.
    """

    def __init__(self, subject: EngineUnderTest, *, max_tokens: int, timeout_seconds: float) -> None:
        self.model = ""
        self.sent_tokens = 0
        self._subject = subject
        self._max_tokens = max_tokens
        self._timeout_seconds = timeout_seconds
        self._has_logprobs = True
        self._calls = DeadlineCalls()

    async def ask(self, prompt: str, route: Route, rank: RankAddress | None = None) -> Reply:
        """Returns the engine's answer. Without a guard, the route is only what is expected.

        Raises ``UnitError``, or ``WorkloadError`` if the driver cannot read the answer.
        """
        try:
            body = await self._send(prompt, route, rank)
        except EngineRefusedError as error:
            if error.status not in {400, 422} or self.sent_tokens or not self._has_logprobs:
                raise
            self._has_logprobs = False  # not every engine has them
            try:
                body = await self._send(prompt, route, rank)
            except EngineRefusedError:
                self._has_logprobs = True
                raise
        try:
            tokens = await self._call_driver(self._subject.driver.tokens, body)
            text = await self._call_driver(self._subject.driver.generated, body)
        except ValueError as error:
            raise WorkloadError(
                f"{self._subject.spec.name} gave an answer that its driver cannot read",
                why=str(error),
                hint="is --engine right?",
                code="verify.answer",
            ) from None
        self.sent_tokens += tokens.prompt or 1
        return Reply(read_answer(body, text), tokens)

    async def ask_pool(self, prompt: str, rank: RankAddress | None = None) -> Reply:
        """Asks for a prompt that the engine has answered before. An error in place of the answer is a broken one."""
        try:
            return await self.ask(prompt, Route.POOL, rank)
        except EngineRefusedError as error:
            if error.status not in _BROKEN_STATUSES:
                raise
            return Reply(ProbeAnswer(f"HTTP {error.status}", is_broken=True), TierTokens())

    async def fill_l1(self, prompt: str, rank: RankAddress | None) -> None:
        """Has the engine compute the prompt, and does not read the answer."""
        await self._send(prompt, Route.L1, rank, max_tokens=1)

    async def _send(self, prompt: str, route: Route, rank: RankAddress | None, **fields: Any) -> bytes:
        body: dict[str, Any] = {
            "model": self.model,
            "prompt": prompt,
            "max_tokens": self._max_tokens,
            "temperature": 0,
            "seed": 0,
            "ignore_eos": True,
            "return_cached_tokens_details": True,  # SGLang's; other engines ignore it
        }
        if self._has_logprobs:
            # The second is vLLM's: different tokens can have the same text.
            body |= {"logprobs": CANDIDATES, "return_tokens_as_token_ids": True}
        if key := self._subject.probe_key:
            # With the nonce, a guard that does not know the key gives no hit at all, instead of one from the wrong tier.
            body[self._subject.probe_field] = f"kvtierd-{route}-{secrets.token_hex(4)}-{key}"
        call = HttpCall(path="/v1/completions", body=body | fields)
        return await self._subject.send_request(call, timeout_seconds=self._timeout_seconds, rank=rank)

    async def fetch_served_model(self) -> tuple[str, int]:
        """Returns the first listed model's name and token limit, which adapters share. An unknown limit is 0.

        Raises ``WorkloadError`` if the engine lists no model.
        """
        call = HttpCall(method="GET", path="/v1/models")
        body = await self._subject.send_request(call, timeout_seconds=10.0)
        try:
            model = json.loads(body)["data"][0]
            return str(model["id"]), int(model.get("max_model_len") or 0)
        except (ValueError, LookupError, TypeError) as error:
            raise WorkloadError(
                f"{self._subject.spec.name} lists no model at /v1/models",
                why=f"{type(error).__name__}: {error}",
                hint="is it an OpenAI-compatible server?",
                code="verify.answer",
            ) from None

    async def scrape(self) -> EngineObservation | None:
        """Scrapes the engine's metrics; ``None`` if they are unavailable."""
        if urls := self._subject.spec.metrics_urls:
            with contextlib.suppress(KvtierError, ValueError):
                fetch = functools.partial(fetch_text, timeout_seconds=SCRAPE_SECONDS)
                return await self._call_driver(self._subject.driver.observe, await fetch_metrics(urls, fetch))
        return None

    async def _call_driver(self, method: Callable[[Any], T], argument: object) -> T:
        name = f"{method.__name__}() for {self._subject.spec.id}"
        return await self._calls.ask(name, functools.partial(method, argument), seconds=DRIVER_SECONDS)
