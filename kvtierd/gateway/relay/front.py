"""Answers the gateway's clients: checks the key, admits the route and the body, and logs the request."""

from __future__ import annotations

import asyncio
import functools
import hmac
import os
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from aiohttp import web

from kvtierd.base.json_fields import Passes
from kvtierd.base.prompts import find_prompt
from kvtierd.base.secrets.client_keys import ClientKey, digest_key
from kvtierd.gateway.relay import headers, reports
from kvtierd.gateway.relay.admission import Bodies, DescriptorBudget, Queue
from kvtierd.gateway.relay.choice import Blocks, hash_blocks
from kvtierd.gateway.relay.endings import Ending
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.exchange import Exchange, Shared
from kvtierd.gateway.relay.forms import parse_form
from kvtierd.gateway.relay.link import refuse_for_descriptors
from kvtierd.gateway.relay.models import Models, Wanted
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
        self.queue = Queue(budget.running_requests, options["queue_size"], options["queue_timeout_secs"])
        self._keys = keys
        self._names = {digest_key(each.key): each.name for each in keys}
        self._admin_digest = digest_key(admin_key)
        self._engines = engines
        self._models = Models(engines, options["model_aliases"])
        self._shared = Shared(
            Router(engines, options["policy"], shared_chooser),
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
        self._keys = self._read_keys()
        self._names = {digest_key(each.key): each.name for each in self._keys}
        for task, digest in self.active.values():
            if digest and self._names and digest not in self._names:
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
        elif self._names and headers.is_preflight(request):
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
        if self._names:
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
            digest = self._admit(request, entry)
            if request.method == "POST" and route in INFERENCE_ROUTES:
                response = await self._infer(request, entry, digest)
            elif request.method == "GET" and route == MODELS_ROUTE:
                response = await self._list_models(request.path)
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
        return (is_sent_key_secret and sent_key in text) or any(each.key in text for each in self._keys)

    def _admit(self, request: web.BaseRequest, entry: LogEntry) -> str:
        """Returns the digest of the client's key; "" if none is needed. Raises ``RefusalError``."""
        digest = ""
        if self._names:
            digest = digest_key(_find_key(request))  # so that the time of the lookup tells nothing of a key
            if digest not in self._names:
                raise RefusalError(401, "invalid_api_key", "send a valid key as Authorization: Bearer KEY")
            entry.team = self._names[digest]
        else:
            headers.refuse_foreign_page(request)
        if len(self.active) >= self._max_open_requests:
            raise refuse_for_descriptors()
        task = asyncio.current_task()
        assert task is not None
        self.active[request.protocol] = (task, digest)
        return digest

    async def _list_models(self, path: str) -> web.Response:
        cards = await self._models.list_cards()
        if path == MODELS_ROUTE:
            return web.json_response({"object": "list", "data": cards})
        for card in cards:
            if path == f"{MODELS_ROUTE}/{card['id']}":
                return web.json_response(card)
        raise refuse_unknown_model()

    async def _infer(self, client: web.BaseRequest, entry: LogEntry, digest: str) -> web.StreamResponse:
        for_engines = headers.ClientHeaders(client, entry.id, has_key=bool(digest))
        body = await self._bodies.read(client)
        try:
            request = await self._bodies.work_on(body, _parse(client, body))
            wanted = await self._models.find(request.model)
            entry.served_name = wanted.served_name
            entry.model = request.model if self._models.has_name(request.model) else wanted.served_name
            blocks, changes = await self._bodies.work_on(body, self._read_prompt(request, wanted))
            session = client.headers.get(_ROUTING_KEY, "") if self._has_sessions else ""
            demand = Demand(wanted, blocks, digest or client.remote or "", session)
            finish_head = functools.partial(self._finish_head, client, entry.id)
            exchange = Exchange(
                self._shared, client, request, for_engines, changes, demand, entry, finish_head
            )
            async with self.queue:
                return await exchange.run()
        finally:
            self._bodies.release(body)

    def _read_prompt(self, request: InferenceRequest, wanted: Wanted) -> Passes[tuple[Blocks, Changes]]:
        """Returns the prompt's blocks, and the fields that engines get without a billing line."""
        yield
        prompt = find_prompt(request.fields)
        parts = () if request.route in TOKENIZER_ROUTES else prompt.parts.values()
        blocks = hash_blocks(f"{wanted.served_name}\0{wanted.adapter}", parts)
        changes = prompt.without_billing_line
        if request.text and (changes or self._may_change_all or request.model in self._aliases):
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
