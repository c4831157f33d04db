"""The exporter: /metrics for Prometheus, / and /status.json for people. Read-only, on loopback or with mutual TLS."""

import base64
import hashlib
import importlib.resources
import ipaddress
from collections.abc import Callable
from typing import Final, NamedTuple, Self

from aiohttp import web

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import survive_errors
from kvtierd.daemon.export.families import encode, metric_families
from kvtierd.daemon.export.http_server import HttpServer
from kvtierd.daemon.export.metric_table import ExporterState
from kvtierd.daemon.export.status import ChartSamples, ClusterOverview, status_json
from kvtierd.daemon.export.tls import ServerFiles, ServerTls
from kvtierd.errors import KvtierError
from kvtierd.observe.snapshot import Snapshot

OFF: Final = "off"
CACHE_SECONDS: Final = 0.5
"""Responses are cached for this long, so many clients cost little more than one."""
TEXT_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS_CONTENT_TYPE: Final = "application/openmetrics-text; version=1.0.0; charset=utf-8"


class ExporterError(KvtierError):
    """The exporter cannot start with these settings."""

    code = "exporter"


class ListenAddress(NamedTuple):
    """The IP address and port from ``[observe] exporter``."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, *, tls: bool) -> Self | None:
        """Parses ``HOST:PORT`` with an IP address (IPv6 in brackets) or localhost. Returns ``None`` for "off".

        Raises:
            ExporterError: ``exporter.address``: malformed; ``exporter.plain``: not loopback and ``tls`` is false.
        """
        if text == OFF:
            return None
        host, colon, port = text.rpartition(":")
        bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
        try:
            address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else bare)
        except ValueError:
            address = None
        bracketed = host.startswith("[")
        has_port = bool(colon) and port.isascii() and port.isdigit() and int(port) <= 65535
        needs_brackets = address is not None and address.version == 6
        if address is None or not has_port or bracketed != needs_brackets:
            raise ExporterError(
                f"[observe] exporter is {text!r}, not an address to listen on",
                hint='write it as "127.0.0.1:9476" or "[::1]:9476"; "off" for none',
                code="exporter.address",
            )
        if not address.is_loopback and not tls:
            raise ExporterError(
                f"[observe] exporter = {text!r} would show this node to anybody in the network",
                why="it is not a loopback address, and there are no certificates",
                hint="write [observe] tls = { ca, cert, key }: clients then need a certificate too; or listen on 127.0.0.1",
                code="exporter.plain",
            )
        return cls(str(address), int(port))


class StatusPage(NamedTuple):
    """One HTML document with its style and script, and the ``Content-Security-Policy`` that allows nothing else.

    Everything the script shows goes in as text (``textContent``), never as HTML: reasons and events contain engine output.
    """

    body: bytes
    policy: str


def load_page() -> StatusPage:
    """Builds the status page and its security policy from the package's files. The exporter calls it once."""
    files = importlib.resources.files("kvtierd.daemon.export") / "status_page"
    style = (files / "status.css").read_text(encoding="utf-8")
    script = (files / "status.js").read_text(encoding="utf-8")
    html = (files / "status.html").read_text(encoding="utf-8")
    policy = "; ".join(
        (
            "default-src 'none'",
            f"script-src {_csp_hash(script)}",
            f"style-src {_csp_hash(style)}",
            "connect-src 'self'",
            "img-src data:",
            "base-uri 'none'",
            "form-action 'none'",
            "frame-ancestors 'none'",
        )
    )
    return StatusPage(html.replace("%STYLE%", style).replace("%SCRIPT%", script).encode(), policy)


def _csp_hash(text: str) -> str:
    """Returns the quoted SHA-256 source by which a Content-Security-Policy allows this inline text."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


class Exporter:
    """Serves the node's metrics and status page.

    Args:
        get_state: Returns the current state without blocking. Called at most twice a second per page.
        get_overview: Returns the other nodes, for the status page only.
        tls: Required beyond loopback; clients must present a certificate signed by ``ca``.
        clock: A monotonic clock.
    """

    def __init__(
        self,
        get_state: Callable[[], ExporterState],
        *,
        get_overview: Callable[[], ClusterOverview] = ClusterOverview,
        tls: ServerFiles | None = None,
        clock: Callable[[], float] = monotonic_seconds,
    ) -> None:
        self.chart_samples = ChartSamples()
        self._get_state = get_state
        self._get_overview = get_overview
        self._tls_files = tls
        self._tls: ServerTls | None = None
        self._clock = clock
        self._document = load_page()
        self._cache: dict[str, tuple[float, bytes]] = {}
        # It has no socket until ``start`` succeeds. From then on, the caller of ``start`` must call ``close``.
        self._server = HttpServer(
            {
                "/": self._serve_status_page,
                "/metrics": self._serve_metrics,
                "/status.json": self._serve_status_json,
            },
            local_only=tls is None,
        )

    @property
    def tls_problem(self) -> str:
        """Why renewed certificates could not be read; "" when they could."""
        return self._tls.problem if self._tls is not None else ""

    async def start(self, address: ListenAddress) -> int:
        """Starts listening and returns the bound port.

        Raises:
            ExporterError: ``exporter.listen``: the port cannot be bound; ``exporter.tls``: a certificate cannot be used.
        """
        if self._tls_files is not None:
            try:
                self._tls = ServerTls(self._tls_files)
            except OSError as error:
                raise ExporterError(
                    "the exporter's certificates cannot be used",
                    why=f"{getattr(error, 'filename', None) or self._tls_files.cert}: {error.strerror or error}",
                    hint="check the files in [observe] tls",
                    code="exporter.tls",
                ) from error
        context = self._tls.context if self._tls is not None else None
        try:
            return await self._server.start(address.host, address.port, context)
        except OSError as error:
            raise ExporterError(
                f"the exporter cannot listen on {address.host}:{address.port}",
                why=error.strerror or str(error),
                hint="set [observe] exporter to another address",
                code="exporter.listen",
            ) from error

    async def close(self) -> None:
        await self._server.close()

    def refresh(self, snapshot: Snapshot | None = None) -> None:
        """Adds a chart sample if one is due, and reloads changed certificates. Call it periodically.

        Passing the newest snapshot saves collecting the whole state.
        """
        if self._tls is not None:
            self._tls.renew()
        with survive_errors("record the status page's history"):
            snapshot = snapshot or self._get_state().snapshot
            if snapshot is not None:
                self.chart_samples.add(snapshot)

    def _serve_metrics(self, request: web.BaseRequest) -> web.Response:
        """Answers /metrics from the cache, as OpenMetrics if the client accepts that, else as Prometheus text."""
        openmetrics = "application/openmetrics-text" in request.headers.get("accept", "")
        kind = OPENMETRICS_CONTENT_TYPE if openmetrics else TEXT_CONTENT_TYPE
        body = self._cached_body(
            kind, lambda: encode(metric_families(self._get_state()), openmetrics=openmetrics)
        )
        return web.Response(body=body, headers={"Content-Type": kind})

    def _serve_status_json(self, _: web.BaseRequest) -> web.Response:
        body = self._cached_body(
            "status", lambda: status_json(self._get_state(), self.chart_samples, self._get_overview())
        )
        return web.Response(body=body, content_type="application/json")

    def _serve_status_page(self, _: web.BaseRequest) -> web.Response:
        headers = {
            "Content-Security-Policy": self._document.policy,
            "Referrer-Policy": "no-referrer",
            "X-Frame-Options": "DENY",
            "Cross-Origin-Resource-Policy": "same-origin",
        }
        return web.Response(
            body=self._document.body, content_type="text/html", charset="utf-8", headers=headers
        )

    def _cached_body(self, name: str, make: Callable[[], bytes]) -> bytes:
        """Returns the body cached under this name, or makes and caches a new one after ``CACHE_SECONDS``."""
        now = self._clock()
        if name in self._cache:
            made_at, body = self._cache[name]
            if 0 <= now - made_at < CACHE_SECONDS:
                return body
        body = make()
        self._cache[name] = (now, body)
        return body
