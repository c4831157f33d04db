"""Which headers pass between a client and an engine, and which pages in a browser may use the gateway."""

from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

from aiohttp import web

from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.routes import HANDOVER_HEADERS, refuse_handover

Headers = list[tuple[str, str]]

REQUEST_ID: Final = "X-Request-Id"
_HOP_HEADERS: Final = frozenset({
    "connection", "keep-alive", "proxy-authorization", "proxy-connection", "te", "trailer", "transfer-encoding",
    "upgrade", "content-length", "x-request-id",
})  # fmt: skip
# What engines read. Any other header could be a client's credential, as a cookie is.
_FOR_ENGINES: Final = frozenset({
    b"content-type", b"accept", b"user-agent", b"traceparent", b"tracestate", b"anthropic-version", b"anthropic-beta",
    b"x-vllm-priority", b"endpoint-load-metrics-format", b"x-override-priority", b"x-smg-routing-key",
    b"x-custom-labels", b"x-sglext-return-input-ids", b"x-sglext-return-output-ids", b"x-sglext-ids-framed",
})  # fmt: skip
_RANK_HEADERS: Final = frozenset({b"x-data-parallel-rank", b"x-override-routed-dp-rank"})
# With the second, vLLM's handover guard says on every route that an answer is cut. Other engines ignore it.
_OWN_LINES: Final = b"X-Request-Id: %b\r\nX-Kvtierd-Report-Cuts: 1\r\n"
_PREFLIGHT_SECONDS: Final = 600


class ClientHeaders:
    """What engines get of a client's request beside its body. Raises ``RefusalError`` for a header of a handover.

    Attributes:
        has_key: The client has shown one. A gateway that asks for no key must not open an engine that does.
    """

    __slots__ = ("_lines", "_rank_lines", "has_key", "target")

    def __init__(self, client: web.BaseRequest, request_id: str, key: str) -> None:
        """``key`` is the valid one that the client has shown; "" if the gateway asks for none."""
        self.has_key = bool(key)
        query = client.rel_url.raw_query_string
        if key and query and key in unquote(query):  # engines log it
            query = ""
        self.target = (client.path + (f"?{query}" if query else "")).encode(errors="surrogateescape")
        self._rank_lines = b""
        lines = [_OWN_LINES % request_id.encode()]
        for header in client.raw_headers:
            name = header[0].lower()
            if name in HANDOVER_HEADERS:
                raise refuse_handover(name.decode())
            if name in _RANK_HEADERS:
                self._rank_lines += b"%b: %b\r\n" % header
            elif name in _FOR_ENGINES:
                lines.append(b"%b: %b\r\n" % header)
        self._lines = b"".join(lines)

    def format_lines(self, *, has_chosen_rank: bool) -> bytes:
        """For SGLang, a client's header would outweigh the rank that the gateway has chosen, so it is left out."""
        return self._lines if has_chosen_rank else self._lines + self._rank_lines


def filter_answer_headers(headers: Iterable[tuple[str, str]]) -> Headers:
    """Engines let every page in a browser read their answers. Here the gateway decides that."""
    return [
        (name, value)
        for name, value in headers
        if (key := name.lower()) not in _HOP_HEADERS and not key.startswith("access-control-")
    ]


def is_preflight(request: web.BaseRequest) -> bool:
    return request.method == "OPTIONS" and "Access-Control-Request-Method" in request.headers


def answer_preflight(request: web.BaseRequest) -> web.Response:
    """For a gateway with keys. A page that lacks one gains nothing by it."""
    headers = {"Access-Control-Allow-Methods": "GET, POST", "Access-Control-Max-Age": str(_PREFLIGHT_SECONDS)}
    asked = request.headers.get("Access-Control-Request-Headers", "")
    if asked and asked.isascii():
        headers["Access-Control-Allow-Headers"] = asked
    return web.Response(status=204, headers=headers)


def allow_origin(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """For a gateway with keys: lets the page read the response."""
    if "Origin" in request.headers:
        response.headers["Access-Control-Allow-Origin"] = "*"
        response.headers["Access-Control-Expose-Headers"] = "*"


def refuse_foreign_page(request: web.BaseRequest) -> None:
    """For a gateway without keys, which any page could use through its reader's browser. Raises ``RefusalError``."""
    headers = request.headers
    if "Origin" not in headers or headers.get("Sec-Fetch-Site") == "same-origin":
        return
    # For another origin, a browser sends JSON only after a preflight. Forms and plain text need none.
    needs_no_preflight = request.method == "POST" and request.content_type != "application/json"
    if is_preflight(request) or needs_no_preflight:
        message = "pages in a browser can use only a gateway that has keys; set [gateway] api_key_file"
        raise RefusalError(403, "origin_refused", message)
