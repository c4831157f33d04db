"""Answers the gateway's clients: checks the key, admits the route and the body, and logs the request."""

import asyncio
import functools
import hmac
import os
import re
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from aiohttp import web

from kvtierd.base.json_fields import Passes
from kvtierd.base.prompts import find_prompt
from kvtierd.base.secrets.client_keys import ClientKey, digest_key
from kvtierd.gateway.relay import headers, reports
from kvtierd.gateway.relay.admission import Bodies, DescriptorBudget
from kvtierd.gateway.relay.choice import Blocks, hash_blocks
from kvtierd.gateway.relay.endings import Ending
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.exchange import Exchange, Shared
from kvtierd.gateway.relay.forms import parse_form
from kvtierd.gateway.relay.isolation import isolate, scope_id
from kvtierd.gateway.relay.link import refuse_for_descriptors
from kvtierd.gateway.relay.models import Models, Wanted
from kvtierd.gateway.relay.overflow import OverflowQueue, Party
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.request_log import LogEntry, RequestLog
from kvtierd.gateway.relay.router import Demand, Router, refuse_unknown_model
from kvtierd.gateway.relay.routes import (
    FORM_ROUTES,
    INFERENCE_ROUTES,
    MODELS_ROUTE,
    TOKENIZER_ROUTES,
    Changes,
    InferenceRequest,
    parse_request,
)
from kvtierd.gateway.relay.shared_choice import SharedChooser
from kvtierd.gateway.relay.teams import KeyHolder, Teams
from kvtierd.gateway.relay.usage import ask_for_usage

_OWN_ID: Final = re.compile(r"[\w.:-]{1,128}", re.ASCII)
_MAX_DUMMY_KEY_CHARS: Final = 8  # clients that need no key send one such as "EMPTY"
_ROUTING_KEY: Final = "X-SMG-Routing-Key"


class Front:
    """The handler of the clients' port.

    Attributes:
        active: By the connection of each open request of a client, its task and the digest of its key.
    """

    def __init__(
        self,
        options: dict[str, Any],
        keys: Sequence[ClientKey],
        admin_key: str,
        engines: EngineList,
        budget: DescriptorBudget,
        log: RequestLog,
        shared_chooser: SharedChooser,
    ) -> None:
        self.active: dict[web.RequestHandler, tuple[asyncio.Task[Any], str]] = {}
        self.router = Router(engines, options["policy"], shared_chooser, options["request_timeout_secs"])
        self.queue = OverflowQueue(
            budget.running_requests,
            options["queue_size"],
            options["queue_timeout_secs"],
            self.router.count_held,
        )
        self.teams = Teams(keys)
        self._admin_digest = digest_key(admin_key)
        self._engines = engines
        self._models = Models(engines, options["model_aliases"])
        self._shared = Shared(
            self.router,
            self._models,
            options["request_timeout_secs"],
            options["pd_disaggregation"],
        )
        self._bodies = Bodies(options["max_payload_size"])
        self._has_sessions: bool = options["routing_key_override"]
        self._may_change_all: bool = options["pd_disaggregation"] or options.get("dp_aware", False)
        self._aliases = options["model_aliases"]
        self._max_open_requests = budget.open_requests
        self._log = log
        self._read_keys: Callable[[], Sequence[ClientKey]] | None = None

    def retire(self, read_keys: Callable[[], Sequence[ClientKey]]) -> None:
        """From now on each answer closes its connection, and the keys are those that ``read_keys`` finds."""
        self._read_keys = read_keys
        self._engines.is_retired = True
        self.follow_keys()

    def follow_keys(self) -> None:
        """Once retired, takes the present keys, and ends the requests of those that were withdrawn."""
        if self._read_keys is None:
            return
        keys = self._read_keys()
        if keys is self.teams.keys:
            return
        self.teams = Teams(keys)
        for task, digest in self.active.values():
            if digest and keys and digest not in self.teams.callers:
                task.cancel()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.follow_keys()
        if request.path in reports.PROBES and request.method in {"GET", "HEAD"}:
            is_disaggregated = self._shared.is_disaggregated
            response = reports.answer_probe(
                request.path, self._engines.listed, is_disaggregated=is_disaggregated
            )
        elif self._is_daemon(request):
            self._engines.refresh()  # the daemon takes the answer as the promise that a removed engine gets no more
            response = reports.answer_workers(self._engines.listed)
        elif self.teams.keys and headers.is_preflight(request):
            response = headers.answer_preflight(request)
        else:
            return await self._serve_client(request)
        self._finish_head(request, "", response)
        return response

    def _is_daemon(self, request: web.BaseRequest) -> bool:
        if request.method != "GET" or request.path != reports.WORKERS_ROUTE:
            return False
        return hmac.compare_digest(digest_key(_find_key(request)), self._admin_digest)

    def _finish_head(self, request: web.BaseRequest, request_id: str, response: web.StreamResponse) -> None:
        if request_id:
            response.headers[headers.REQUEST_ID] = request_id
        if self.teams.keys:
            headers.allow_origin(request, response)
        is_short_of_descriptors = len(self.active) >= self._max_open_requests
        if self._read_keys is not None or is_short_of_descriptors:
            response.force_close()

    async def _serve_client(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answers and logs a request, also one that is refused or whose client leaves."""
        route = MODELS_ROUTE if request.path.startswith(f"{MODELS_ROUTE}/") else request.path
        is_known_route = route in INFERENCE_ROUTES or route == MODELS_ROUTE
        entry = LogEntry(self._choose_id(request), route if is_known_route else "other")
        try:
            caller = self._admit(request, entry)
            if request.method == "POST" and route in INFERENCE_ROUTES:
                response = await self._infer(request, entry, caller)
            elif request.method == "GET" and route == MODELS_ROUTE:
                response = await self._list_models(request.path, caller)
                entry.ending = Ending(response.status)
            else:
                raise RefusalError(404, "route_not_found", "the gateway passes only routes of inference")
        except RefusalError as refusal:
            entry.ending = Ending(refusal.status, refusal.code)
            response = web.Response(status=refusal.status, headers=refusal.headers, body=refusal.body)
        except Exception:
            entry.ending = Ending(500, "gateway_failed")
            raise
        finally:
            self.active.pop(request.protocol, None)
            self._log.add(entry)
        # A stream that began before has promised to keep its connection, and the next request may be on its way.
        if not response.prepared:
            self._finish_head(request, entry.id, response)
        return response

    def _choose_id(self, request: web.BaseRequest) -> str:
        """Returns the client's id if it is plain and has no key in it; else a new one."""
        given = request.headers.get(headers.REQUEST_ID, "")
        if given and _OWN_ID.fullmatch(given) and not self._has_key_in(given, _find_key(request)):
            return given
        return os.urandom(12).hex()

    def _has_key_in(self, text: str, sent_key: str) -> bool:
        is_sent_key_secret = len(sent_key) > _MAX_DUMMY_KEY_CHARS
        return (is_sent_key_secret and sent_key in text) or self.teams.has_key_in(text)

    def _admit(self, request: web.BaseRequest, entry: LogEntry) -> KeyHolder:
        """Raises ``RefusalError``."""
        if self.teams.keys:
            caller = self.teams.callers.get(digest_key(_find_key(request)))
            if caller is None:
                raise RefusalError(401, "invalid_api_key", "send a valid key as Authorization: Bearer KEY")
            entry.team = caller.team
        else:
            caller = KeyHolder()
            headers.refuse_foreign_page(request)
        if len(self.active) >= self._max_open_requests:
            raise refuse_for_descriptors()
        task = asyncio.current_task()
        assert task is not None
        self.active[request.protocol] = (task, caller.digest)
        return caller

    async def _list_models(self, path: str, caller: KeyHolder) -> web.Response:
        cards = [card for card in await self._models.list_cards() if self._may_use(caller, card["id"])]
        if path == MODELS_ROUTE:
            return web.json_response({"object": "list", "data": cards})
        for card in cards:
            if path == f"{MODELS_ROUTE}/{card['id']}":
                return web.json_response(card)
        raise refuse_unknown_model()

    def _may_use(self, caller: KeyHolder, name: str) -> bool:
        """An alias goes with its model. An adapter does not, since it may be another team's."""
        return caller.may_use(name) or caller.may_use(self._aliases.get(name, ""))

    def _check_model(self, caller: KeyHolder, request: InferenceRequest, wanted: Wanted) -> None:
        """Raises ``RefusalError`` as if a model or an adapter that the key does not open were not there."""
        names = [request.model or wanted.served_name]
        if "lora_path" in request.fields:  # SGLang's other way to name adapters
            adapters = request.option("lora_path")
            names += (
                [str(each) for each in adapters if each] if isinstance(adapters, list) else [str(adapters)]
            )
        if not all(self._may_use(caller, name) for name in names):
            raise refuse_unknown_model()

    async def _infer(self, client: web.BaseRequest, entry: LogEntry, caller: KeyHolder) -> web.StreamResponse:
        key = _find_key(client) if caller.digest else ""
        for_engines = headers.ClientHeaders(client, scope_id(entry.id, caller.tag), key)
        body = await self._bodies.read(client)
        try:
            request = await self._bodies.work_on(body, _parse(client, body))
            wanted = await self._models.find(request.model)
            if caller.models:
                self._check_model(caller, request, wanted)
            entry.served_name = wanted.served_name
            entry.model = request.model if self._models.has_name(request.model) else wanted.served_name
            blocks, changes = await self._bodies.work_on(body, self._read_prompt(request, wanted, caller))
            demand = Demand(
                wanted,
                blocks,
                client=caller.team if caller.digest else client.remote or "",
                session=client.headers.get(_ROUTING_KEY, "") if self._has_sessions else "",
                caller=caller,
                salted_route=request.route if self.teams.has_several_caches else "",
                takes_turns=self.teams.has_turns and request.route not in TOKENIZER_ROUTES,
                is_streamed=request.is_streamed,
            )
            finish_head = functools.partial(self._finish_head, client, entry.id)
            exchange = Exchange(
                self._shared, client, request, for_engines, changes, demand, entry, finish_head
            )
            return await self._run_in_queue(
                exchange, Party(wanted.served_name, caller.team, caller.is_batch), entry
            )
        finally:
            self._bodies.release(body)

    async def _run_in_queue(self, exchange: Exchange, party: Party, entry: LogEntry) -> web.StreamResponse:
        began_seconds = time.monotonic()
        try:
            await self.queue.enter(party)
        finally:
            entry.wait_seconds += time.monotonic() - began_seconds
        try:
            return await exchange.run()
        finally:
            self.queue.leave(party)

    def _read_prompt(
        self, request: InferenceRequest, wanted: Wanted, caller: KeyHolder
    ) -> Passes[tuple[Blocks, Changes]]:
        """Returns the prompt's blocks, and the fields that every engine gets in place of the client's."""
        yield
        prompt = find_prompt(request.fields)
        parts = () if request.route in TOKENIZER_ROUTES else prompt.parts.values()
        # With the salt in it, not even the choice of an engine tells of another team's prompts.
        blocks = hash_blocks(f"{wanted.served_name}\0{wanted.adapter}\0{caller.salt}", parts)
        changes: Changes = prompt.without_billing_line
        if changes:
            request.fields = {**request.fields, **prompt.without_billing_line}
        changes = {**changes, **(yield from isolate(request, caller)), **ask_for_usage(request)}
        may_change_more = self._may_change_all or request.model in self._aliases
        if request.text and (may_change_more or (changes and not request.only_adds(changes))):
            yield from request.locate_fields()  # now, since an attempt would do it in one pass
        return blocks, changes


def _parse(client: web.BaseRequest, body: bytes) -> Passes[InferenceRequest]:
    if client.path in FORM_ROUTES:
        return parse_form(client.path, client.headers.get("Content-Type", ""), body)
    return parse_request(client.path, body)


def _find_key(request: web.BaseRequest) -> str:
    """Returns the key as OpenAI's or Anthropic's clients send it."""
    scheme, _, key = request.headers.get("Authorization", "").partition(" ")
    return key.strip() if scheme.lower() == "bearer" else request.headers.get("X-Api-Key", "")
