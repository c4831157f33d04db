"""Sends one prompt to the engine under test, and reads the answer and which tier has served it."""

import asyncio
import contextlib
import enum
import functools
import json
import secrets
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvtierd.base.foreign import DeadlineCalls
from kvtierd.base.http import fetch_text
from kvtierd.engines.client import EngineRefusedError
from kvtierd.engines.probes import DRIVER_SECONDS
from kvtierd.engines.ranks import RankAddress
from kvtierd.engines.scraper import fetch_metrics
from kvtierd.engines.verify.answers import CANDIDATES, Generated, TokenChoice, read_answer
from kvtierd.engines.verify.engine_under_test import EngineUnderTest
from kvtierd.errors import KvtierError, WorkloadError
from kvtierd.plan.engine import EngineObservation, HttpCall, TierTokens

SCRAPE_SECONDS: Final = 5.0
COUNTER_LAG_SECONDS: Final = 5.0
MAX_PROBE_TOKENS: Final = 64
"""The prompt tokens that kvtierd's readiness probe may account for on an otherwise unused engine."""
TOO_LONG_STATUSES: Final = frozenset({400, 413})
# An engine that has just answered the same request says so of NaN in its result.
_BROKEN_STATUSES: Final = frozenset({400, 500})
_MAX_PREFILLED_TOKENS: Final = 4


class Route(enum.StrEnum):
    """Which tier may serve a probe, in an engine with a guard. ``CONTINUE`` is ``POOL``, but is saved as ``L1`` is."""

    L1 = "l1"
    POOL = "pool"
    CONTINUE = "continue"
    COMPUTE = "compute"


class Reply(NamedTuple):
    """An answer, and which tier has served how much of its prompt."""

    answer: Generated
    tokens: TierTokens
    seconds: float = 0.0


class Asker:
    """Sends greedy completions of a fixed length.

    Attributes:
        model: Its name in the requests; set it before the first.
        sent_tokens: The prompt tokens of all answered requests.
        has_counted_others: Tiers were read from counters that had other requests too.
    """

    def __init__(self, subject: EngineUnderTest, *, max_tokens: int, timeout_seconds: float) -> None:
        self.model = ""
        self.sent_tokens = 0
        self.has_counted_others = False
        self._subject = subject
        self._max_tokens = max_tokens
        self._timeout_seconds = timeout_seconds
        self._has_logprobs = True
        self._do_answers_tell_tiers = bool(subject.probe_key)
        self._calls = DeadlineCalls()

    async def ask(
        self, prompt: str, route: Route, rank: RankAddress | None = None, *, chunk_tokens: int = 0
    ) -> Reply:
        """Returns the engine's answer. Without a guard, the route is only what is expected.

        Only a guard with ``block_tokens`` heeds ``chunk_tokens``. Raises ``UnitError``, or ``WorkloadError`` if the
        driver cannot read the answer.
        """
        before = None if self._do_answers_tell_tiers else await self.scrape()
        started = time.perf_counter()
        body = await self._send_with_logprobs(prompt, route, rank, chunk_tokens)
        seconds = time.perf_counter() - started
        try:
            tokens = await self._call_driver(self._subject.driver.tokens, body)
            text = await self._call_driver(self._subject.driver.generated, body)
        except ValueError as error:
            raise self._unreadable(error) from None
        self.sent_tokens += tokens.prompt or 1
        self._do_answers_tell_tiers |= bool(tokens.l1)
        if tokens.l1 is None and self._subject.probe_key:
            # Its load has failed, and the guard has computed it anew.
            tokens = TierTokens(prompt=tokens.prompt, l1=0, l3=0, computed=tokens.prompt)
        elif tokens.l1 is None:
            tokens = await self._measure_by_counters(tokens, before)
        return Reply(read_answer(body, text), tokens, seconds)

    async def ask_pool(
        self,
        prompt: str,
        rank: RankAddress | None = None,
        route: Route = Route.POOL,
        *,
        chunk_tokens: int = 0,
    ) -> Reply:
        """Asks for a prompt that the engine has answered before. An error in place of the answer is a broken one."""
        try:
            return await self.ask(prompt, route, rank, chunk_tokens=chunk_tokens)
        except EngineRefusedError as error:
            if error.status not in _BROKEN_STATUSES:
                raise
            return Reply(Generated(f"HTTP {error.status}", is_broken=True), TierTokens())

    async def ask_decoded_and_prefilled(
        self, prompt: str, rank: RankAddress | None
    ) -> tuple[Generated, Generated]:
        """Returns a computed answer, and one of which each token is the first after a prompt with the earlier ones.

        The second has had no decoding step. Only for vLLM, which tells the tokens' ids.
        """
        body = await self._send(prompt, Route.COMPUTE, rank, return_token_ids=True)
        try:
            choice = json.loads(body)["choices"][0]
            prompt_ids = list(choice["prompt_token_ids"])
            answer_ids = list(choice["token_ids"])
        except (ValueError, LookupError, TypeError) as error:
            raise self._unreadable(error) from None
        positions: list[TokenChoice] = []
        for count in range(min(len(answer_ids), _MAX_PREFILLED_TOKENS)):
            longer = await self._send(prompt_ids + answer_ids[:count], Route.COMPUTE, rank, max_tokens=1)
            positions += read_answer(longer, "").positions
        return read_answer(body, ""), Generated("", tuple(positions))

    async def fill_l1(self, prompt: str, rank: RankAddress | None) -> None:
        """Has the engine compute the prompt, and does not read the answer."""
        await self._send(prompt, Route.L1, rank, max_tokens=1)

    def _unreadable(self, error: Exception) -> WorkloadError:
        return WorkloadError(
            f"{self._subject.spec.name} gave an answer that its driver cannot read",
            why=str(error),
            hint="is --engine right?",
            code="verify.answer",
        )

    async def _send_with_logprobs(
        self, prompt: str, route: Route, rank: RankAddress | None, chunk_tokens: int
    ) -> bytes:
        """Not every engine has them: if the first request is refused, it is tried without."""
        try:
            return await self._send(prompt, route, rank, chunk_tokens)
        except EngineRefusedError as error:
            if error.status not in {400, 422} or self.sent_tokens or not self._has_logprobs:
                raise
        self._has_logprobs = False
        try:
            return await self._send(prompt, route, rank, chunk_tokens)
        except EngineRefusedError:
            self._has_logprobs = True
            raise

    async def _send(
        self,
        prompt: str | list[int],
        route: Route,
        rank: RankAddress | None,
        chunk_tokens: int = 0,
        **fields: Any,
    ) -> bytes:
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
            nonce = secrets.token_hex(4)
            chunks = f".{chunk_tokens}" if chunk_tokens and self._subject.block_tokens else ""
            body[self._subject.probe_field] = f"kvtierd-{route}-{nonce}{chunks}-{key}"
        call = HttpCall(path="/v1/completions", body=body | fields)
        return await self._subject.send_request(call, timeout_seconds=self._timeout_seconds, rank=rank)

    async def _measure_by_counters(self, tokens: TierTokens, before: EngineObservation | None) -> TierTokens:
        """Polls the engine's counters and returns the tokens per tier, for engines whose responses lack them.

        Returns ``tokens`` unchanged if the counters do not show the request.
        """
        if before is None or before.l1_query_tokens is None or tokens.prompt is None:
            return tokens
        query_tokens = 0
        deadline = time.monotonic() + COUNTER_LAG_SECONDS
        while True:
            after = await self.scrape()
            if after is not None:
                # With prefix caching off, vLLM never asks L1, and asks L3 for the whole prompt.
                counter = "l1_query_tokens" if after.l1_query_tokens else "l3_query_tokens"
                query_tokens = _counter_delta(before, after, counter) or 0
            if query_tokens >= tokens.prompt or time.monotonic() > deadline:
                break
            await asyncio.sleep(0.1)
        if after is None or query_tokens < tokens.prompt:
            return tokens
        self.has_counted_others |= query_tokens > tokens.prompt + MAX_PROBE_TOKENS  # more than an idle probe
        l1, l2, l3 = (_counter_delta(before, after, f"{tier}_hit_tokens") for tier in ("l1", "l2", "l3"))
        hit_tokens = sum(part or 0 for part in (l1, l2, l3))
        return TierTokens(
            prompt=tokens.prompt, l1=l1, l2=l2, l3=l3, computed=max(0, tokens.prompt - hit_tokens)
        )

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

    async def _call_driver[T](self, method: Callable[[Any], T], argument: object) -> T:
        name = f"{method.__name__}() for {self._subject.spec.id}"
        return await self._calls.ask(name, functools.partial(method, argument), seconds=DRIVER_SECONDS)


def _counter_delta(before: EngineObservation, after: EngineObservation, field: str) -> int | None:
    """Returns a counter's increase, from zero if absent in ``before``; ``None`` if absent in ``after``."""
    new = getattr(after, field)
    return None if new is None else new - (getattr(before, field) or 0)
