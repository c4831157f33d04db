"""One request of a client, from the choice of an engine to the end of the answer."""

import asyncio
import dataclasses
import functools
import secrets
import time
from collections.abc import Callable
from typing import Final

from aiohttp import web

from kvtierd.gateway.relay import endings, handover
from kvtierd.gateway.relay.doors import ENGINE_UNREACHABLE
from kvtierd.gateway.relay.endings import Ending, StreamJudge
from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.headers import ClientHeaders, Headers, filter_answer_headers
from kvtierd.gateway.relay.link import EngineLink, UnreachableError
from kvtierd.gateway.relay.misses import explain_miss
from kvtierd.gateway.relay.models import Models
from kvtierd.gateway.relay.prefill_facts import PrefillFacts, take_cached_tokens, take_prompt_logprobs
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.request_log import LogEntry
from kvtierd.gateway.relay.router import Demand, Place, Router
from kvtierd.gateway.relay.routes import (
    CHAT,
    GENERATING_ROUTES,
    MESSAGES,
    RESPONSES,
    TOKENIZER_ROUTES,
    Changes,
    InferenceRequest,
    encode_changes,
)
from kvtierd.gateway.relay.stream import EventResponse, Stream
from kvtierd.gateway.relay.usage import UsageReader

ATTEMPTS: Final = 2  # a prompt that crashes an engine must not reach all of them
FREE_ATTEMPTS: Final = 3
_ROUTED_TO: Final = "X-SMG-Routed-Worker-Id"
_STREAM_TYPE: Final = "text/event-stream"
# Streams of these routes may begin before prefill has.
_DELTA_ROUTES: Final = frozenset({CHAT, MESSAGES, RESPONSES})


@dataclasses.dataclass(frozen=True, slots=True)
class Shared:
    """What all exchanges have in common."""

    router: Router
    models: Models
    attempt_seconds: float
    is_disaggregated: bool


class _AnsweredError(Exception):
    """A prefill engine has refused the request, so that answer is the attempt's."""

    def __init__(self, link: EngineLink, body: bytes) -> None:
        self.link = link
        self.body = body


class Exchange:
    """Keeps ``entry`` true at each step, since a client that leaves cancels the task.

    Args:
        changes: What every engine gets in place of the client's fields, with those of ``ask_for_usage``.
        finish_head: Adds the gateway's own headers to a response.
    """

    def __init__(
        self,
        shared: Shared,
        client: web.BaseRequest,
        request: InferenceRequest,
        headers: ClientHeaders,
        changes: Changes,
        demand: Demand,
        entry: LogEntry,
        finish_head: Callable[[web.StreamResponse], None],
    ) -> None:
        self._shared = shared
        self._client = client
        self._request = request
        self._headers = headers
        self._changes = changes
        self._demand = demand
        self._entry = entry
        self._finish_head = finish_head
        self._tried: list[Engine] = []
        self._attempts_left = ATTEMPTS
        self._free_attempts_left = FREE_ATTEMPTS
        self._response: web.StreamResponse | None = None  # the last attempt's
        self._delivering: Stream | None = None  # once it is set, no other attempt can follow
        # Of the present attempt:
        self._cleanups: list[Callable[[], object]] = []
        self._awaited: Engine  # the one whose fault a failure now would be
        self._facts: PrefillFacts | None = None
        self._deadline: asyncio.Timeout
        self._usage: UsageReader
        self._computing: Place | None = None  # where the prompt is computed, or found

    async def run(self) -> web.StreamResponse:
        """Returns the response, whose head has gone out if it is a stream. Raises ``RefusalError``."""
        ending = await self._attempt()
        while self._may_retry(ending):
            if ending.is_free and self._free_attempts_left:
                self._free_attempts_left -= 1
            else:
                self._attempts_left -= 1
            self._entry.retries += 1
            try:
                ending = await self._attempt()
            except RefusalError:
                break  # no engine is left, and the last answer says more than that
        self._entry.ending = ending
        if ending.message and self._delivering is not None:
            self._delivering.write(ending.to_refusal().event)
        elif ending.message:
            raise ending.to_refusal()
        assert self._response is not None
        return self._response

    def _may_retry(self, ending: Ending) -> bool:
        has_attempt = self._attempts_left > 1 or (ending.is_free and self._free_attempts_left > 0)
        return ending.is_worth_retrying and has_attempt and self._delivering is None

    async def _attempt(self) -> Ending:
        """Raises ``RefusalError`` if there is no engine to try."""
        self._facts = self._computing = None
        self._usage = UsageReader(is_unasked="stream_options" in self._changes)
        try:
            try:
                async with asyncio.timeout(None) as self._deadline:
                    ending = await self._ask()
            finally:
                self._record_tokens()
                while self._cleanups:
                    self._cleanups.pop()()
        except _AnsweredError as refusal:
            ending = self._take_whole(refusal.link, refusal.body)
        except UnreachableError:
            ending = endings.UNREACHABLE
        except TimeoutError:
            ending = endings.TIMED_OUT if self._delivering is None else endings.STREAM_TIMED_OUT
        except ConnectionError:
            ending = endings.NO_ANSWER
        except asyncio.CancelledError:
            self._record_departure()
            raise
        if ending.is_worth_retrying:
            self._tried.append(self._awaited)
        if ending.is_server_failure and not ending.is_free:
            self._awaited.failures.add(self._demand.client, time.monotonic())
        elif ending.status < 300:
            self._awaited.failures.clear()
        return ending

    def _record_tokens(self) -> None:
        """Records the engine's counts, and why they show no hit."""
        tokens = self._usage.tokens
        if tokens is None or self._computing is None or self._request.route in TOKENIZER_ROUTES:
            return
        engine, _, ticket = self._computing
        if engine.reports_cached_tokens or engine.is_sglang:
            tokens = tokens._replace(cached=tokens.cached or 0)
        elif self._facts is not None and not tokens.cached:
            tokens = tokens._replace(cached=None)  # the answer has 0 if the prefill engine has not told
        self._entry.tokens = tokens
        self._shared.router.token_ratios[self._demand.wanted.served_name].add(
            self._demand.blocks.tokens, tokens.prompt
        )
        # The gateway's picture of the caches is one of whole prompts.
        is_one_prompt = self._request.route in GENERATING_ROUTES and not handover.is_batch(self._request)
        if tokens.cached is not None and is_one_prompt and engine.has_cache and not ticket.lane.only_decodes:
            miss = explain_miss(ticket.outlook, tokens.prompt, tokens.cached, ticket.lane.hit_unit_tokens)
            self._entry.miss = miss
            engine.lost_hits.record(miss, time.monotonic())

    def _record_departure(self) -> None:
        """Records how far a stream had come when its client left."""
        if self._delivering is None:
            return
        judge = self._delivering.judge
        if judge.failure is not None:
            self._entry.ending = judge.failure  # clients leave at an error event
        elif judge.has_sent_all:
            self._entry.ending = endings.SERVED
            self._awaited.failures.clear()
        else:
            self._entry.ending = Ending(200, "client_left")

    async def _ask(self) -> Ending:
        if not self._shared.is_disaggregated:
            return await self._ask_alone(await self._place("both"))
        router = self._shared.router
        if self._request.route not in GENERATING_ROUTES:
            return await self._ask_alone(await self._place("decode"))  # nothing is handed over
        router.require_engines(self._demand.wanted, "decode")
        prefill_engine, *_ = router.require_engines(self._demand.wanted, "prefill")
        if prefill_engine.listing.bootstrap_port or prefill_engine.is_sglang:
            return await self._ask_both_at_once()
        if handover.count_choices(self._request) > 1:
            # The first choice's copy would free prefill's blocks under the others.
            return await self._ask_alone(await self._place("decode"))
        return await self._ask_one_after_the_other()

    async def _ask_alone(self, place: Place) -> Ending:
        has_own_rank = "routed_dp_rank" in self._request.fields
        is_ranked = place.rank is not None and self._request.route in GENERATING_ROUTES and not has_own_rank
        changes = encode_changes(routed_dp_rank=place.rank) if is_ranked else {}
        return await self._take(place, await self._send(place, changes))

    async def _ask_one_after_the_other(self) -> Ending:
        prefill = await self._place("prefill")
        limit = handover.limit_to_prefill(self._request, transfers=prefill.engine.listing.transfers)
        answer = await self._read_prefill(prefill, await self._send(prefill, limit))
        self._facts = take_cached_tokens(answer)
        decode = await self._place("decode")  # only now, since its load may have changed during the prefill
        transfer = handover.take_transfer(answer) if prefill.engine.listing.transfers else {}
        return await self._take(decode, await self._send(decode, transfer))

    async def _ask_both_at_once(self) -> Ending:
        prefill = await self._place("prefill")
        # Decode lists a request as waiting during all of its prefill, and a full decode engine holds prefill up.
        decode = await self._place("decode", has_had_turn=True)
        draw = functools.partial(secrets.randbits, 63)
        listing = prefill.engine.listing
        rooms = handover.make_rooms(self._request, listing.host, listing.bootstrap_port, draw)
        needs_logprobs = handover.asks_for_prompt_logprobs(self._request)
        for_prefill = encode_changes(routed_dp_rank=prefill.rank) if prefill.rank is not None else {}
        for_prefill |= encode_changes(stream=False) if needs_logprobs else {}
        ranks = {"routed_dp_rank": decode.rank, "disagg_prefill_dp_rank": prefill.rank}
        for_decode = encode_changes(**{name: rank for name, rank in ranks.items() if rank is not None})
        prefill_link = await self._send(prefill, {**rooms, **for_prefill})
        decode_link = await self._send(decode, {**rooms, **for_decode})
        if needs_logprobs:
            self._facts = take_prompt_logprobs(await self._read_prefill(prefill, prefill_link))
            self._awaited = decode.engine
            return await self._take(decode, decode_link)
        # Decode would wait minutes for a prefill that has failed. Its answer need not wait for prefill's.
        computing = asyncio.create_task(self._watch_prefill(prefill, prefill_link, decode_link))
        self._cleanups.append(computing.cancel)
        try:
            ending = await self._take(decode, decode_link)
        except ConnectionError:
            ending = endings.NO_ANSWER
        failure = computing.result() if computing.done() else None
        if failure is not None and self._delivering is None and ending.status >= 300:
            self._awaited = prefill.engine
            raise failure
        return ending

    async def _watch_prefill(
        self, place: Place, link: EngineLink, decode_link: EngineLink
    ) -> Exception | None:
        """Returns prefill's failure, and with one ends the wait for decode unless the client has its stream."""
        try:
            await _read_success(place, link)
        except (_AnsweredError, ConnectionError) as failure:
            if self._delivering is None:
                decode_link.abort()
            return failure
        return None

    async def _read_prefill(self, place: Place, link: EngineLink) -> bytes:
        self._awaited = place.engine
        return await _read_success(place, link)

    async def _place(self, role: str, *, has_had_turn: bool = False) -> Place:
        """The wait for a turn does not count against ``request_timeout``."""
        demand = self._demand._replace(takes_turns=False) if has_had_turn else self._demand
        loop = asyncio.get_running_loop()
        began_seconds = loop.time()
        deadline_seconds = self._deadline.when() or began_seconds + self._shared.attempt_seconds
        self._deadline.reschedule(None)
        try:
            place = await self._shared.router.place(demand, role, self._tried)
        finally:
            wait_seconds = loop.time() - began_seconds
            self._entry.wait_seconds += wait_seconds
        self._cleanups.append(place.ticket.close)
        self._deadline.reschedule(deadline_seconds + wait_seconds)
        self._computing = self._computing or place
        return place

    async def _send(self, place: Place, changes: Changes) -> EngineLink:
        engine = self._awaited = place.engine
        self._entry.engines.append(engine.name)
        served_name = self._shared.models.name_for(engine, self._request.model)
        renaming = encode_changes(model=served_name) if served_name else {}
        body = self._request.make_body({**self._changes, **renaming, **changes})
        headers = self._headers
        lines = headers.format_lines(has_chosen_rank="routed_dp_rank" in changes)
        link = await engine.send(b"POST", headers.target, lines, body, with_key=headers.has_key)
        self._cleanups.append(link.give_back)
        return link

    async def _take(self, place: Place, link: EngineLink) -> Ending:
        await link.wait_for_head()
        if link.status >= 300 or not link.find_header("content-type").startswith(_STREAM_TYPE):
            return self._take_whole(link, await link.read_whole())
        judge = StreamJudge(stops_at_mark=endings.may_stop_at_mark(self._request))
        token_mark = b"delta" if self._request.route in _DELTA_ROUTES else b"data:"
        on_first_token = functools.partial(_record_first_token, place, self._entry)
        stream = Stream(link, judge, self._facts, self._usage, token_mark, on_first_token)
        await stream.wait_for_first_event()
        ending = stream.judge_so_far()
        if ending is not None and ending.message and not stream.has_events:
            return endings.NO_ANSWER if ending is endings.STREAM_BROKEN else ending
        if ending is not None and self._may_retry(ending):
            return ending._replace(message=ending.message or endings.NO_ANSWER.message)
        self._response = EventResponse(status=link.status, headers=self._copy_headers(link))
        self._finish_head(self._response)
        self._delivering = stream
        self._entry.head_status = link.status
        return await stream.deliver(self._client, self._response)

    def _take_whole(self, link: EngineLink, body: bytes) -> Ending:
        if link.status == ENGINE_UNREACHABLE:
            self._awaited.is_unreachable = True
            return endings.UNREACHABLE
        ending = endings.judge_whole(link.status, body, stops_at_mark=endings.may_stop_at_mark(self._request))
        if self._facts is not None and ending.status < 300:
            body = self._facts.add_to_answer(body)
        if ending.status < 300:
            self._usage.read_whole(body)
        self._response = web.Response(status=link.status, headers=self._copy_headers(link), body=body)
        return ending

    def _copy_headers(self, link: EngineLink) -> Headers:
        return [*filter_answer_headers(link.headers), (_ROUTED_TO, self._awaited.listing.url)]


def _record_first_token(place: Place, entry: LogEntry) -> None:
    place.ticket.on_first_token()
    entry.ttft_seconds = time.monotonic() - entry.began_seconds


async def _read_success(place: Place, link: EngineLink) -> bytes:
    """Returns a prefill engine's answer, with which its work has ended. Raises ``_AnsweredError`` for a refusal."""
    body = await link.read_whole()
    place.ticket.close()
    if link.status >= 300:
        raise _AnsweredError(link, body)
    place.engine.failures.clear()
    return body
