"""TLS contexts for hops, reloaded when a PEM file changes, and classification of handshake errors.

TLS 1.3 with mutual authentication and without resumption, which would skip certificate verification. Names are
checked after the handshake, because the connecting node names itself in the hello.
"""

import logging
import ssl
import time
from pathlib import Path
from typing import Any

from kvtierd.endpoint.peers import hop
from kvtierd.endpoint.targets import HopTlsFiles
from kvtierd.errors import EndpointError

_log = logging.getLogger(__name__)
RELOAD_INTERVAL_SECONDS = 1.0

# OpenSSL's numbers for what is wrong with a certificate.
_BY_VERIFY_CODE = {
    9: "not-yet-valid",
    10: "expired",
    18: "wrong-ca",
    19: "wrong-ca",
    20: "wrong-ca",
    21: "wrong-ca",
}
_NOT_TLS = ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "HTTPS_PROXY_REQUEST", "PACKET_LENGTH_TOO_LONG")


def classify_handshake_error(error: BaseException) -> str:
    """Returns the short reason that the status shows for a failed handshake, such as "expired" or "slow"."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _BY_VERIFY_CODE.get(error.verify_code, "bad-certificate")
    if isinstance(error, ssl.SSLError):
        reason = error.reason or ""
        if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return "no-certificate"
        if reason in _NOT_TLS:
            return "not-tls"
        if "ALERT" in reason:
            return "refused-by-peer"
        if reason in ("UNSUPPORTED_PROTOCOL", "NO_APPLICATION_PROTOCOL", "NO_SHARED_CIPHER"):
            return "tls-version"
        return "bad-handshake"
    # asyncio raises the second when its own time is over.
    if isinstance(error, TimeoutError | ConnectionAbortedError):
        return "slow"
    return "hung-up"


class HopTlsContexts:
    """This node's TLS contexts for hops, which are reloaded when their files change.

    ``problem`` says why the files could not be read the last time, and is empty when they could; what was read before
    that stays in use. Files are checked once a second at most, when a connection is made.
    """

    def __init__(self, files: HopTlsFiles) -> None:
        self._files = files
        self._server: ssl.SSLContext | None = None
        self._client: ssl.SSLContext | None = None
        self._signature: object = None
        self._checked_at = float("-inf")
        self.loaded_unix_seconds: float | None = None
        self.problem = ""

    def server_context(self) -> ssl.SSLContext:
        """Returns the TLS context for incoming links, after reloading changed files.

        Raises ``EndpointError`` (``endpoint.tls``) when no files could ever be read.
        """
        self._reload_if_changed()
        return self._require_context(self._server)

    def client_context(self) -> ssl.SSLContext:
        """Returns the TLS context for outgoing links. Reloads and raises as ``server_context`` does."""
        self._reload_if_changed()
        return self._require_context(self._client)

    def as_dict(self) -> dict[str, Any]:
        """Returns the "tls" object of the endpoint's status."""
        return {"loaded_unix_seconds": self.loaded_unix_seconds, "problem": self.problem}

    def _require_context(self, context: ssl.SSLContext | None) -> ssl.SSLContext:
        """Returns the context. Raises ``EndpointError`` if it is ``None``."""
        if context is None:
            raise EndpointError(
                f"no TLS between nodes: {self.problem}",
                hint="put ca, cert and key in place; they are read again without a restart",
                code="endpoint.tls",
            )
        return context

    def _reload_if_changed(self) -> None:
        """Rebuilds both contexts if a file has changed, checking once a second at most.

        A failure is logged and kept in ``problem``, and the old contexts stay.
        """
        now = time.monotonic()
        if now - self._checked_at < RELOAD_INTERVAL_SECONDS:
            return
        self._checked_at = now
        try:
            # Taken before the files are read, so that one that is replaced meanwhile is read again next time.
            signature = [
                (path, stat.st_mtime_ns, stat.st_size, stat.st_ino)
                for path in (self._files.ca, self._files.cert, self._files.key)
                for stat in (Path(path).stat(),)
            ]
            if signature == self._signature:
                self.problem = ""
                return
            server = self._make_context(ssl.PROTOCOL_TLS_SERVER)
            client = self._make_context(ssl.PROTOCOL_TLS_CLIENT)
        except (OSError, ValueError) as error:  # SSLError is an OSError
            problem = f"{getattr(error, 'filename', None) or 'certificate files'}: {_describe_error(error)}"
            if problem != self.problem:
                _log.warning("TLS between nodes: %s", problem)
            self.problem = problem
            return
        # Only after both contexts are made: a half-replaced set of files keeps the old ones and is tried again.
        self._signature = signature
        self._server = server
        self._client = client
        self.loaded_unix_seconds = time.time()
        self.problem = ""
        _log.info("certificate %s read", self._files.cert)

    def _make_context(self, protocol: int) -> ssl.SSLContext:
        """Reads the files into a TLS 1.3 context that requires the peer's certificate, but does not check its name."""
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # ``Dialer._connect_to_peer`` and ``PeerListener._authenticate_peer`` check the name instead.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cafile=self._files.ca)
        # A password would be asked for on the terminal.
        context.load_cert_chain(self._files.cert, self._files.key, password=lambda: b"")
        context.set_alpn_protocols([hop.ALPN])
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0
        return context


def _describe_error(error: Exception) -> str:
    reason = getattr(error, "strerror", None) or getattr(error, "reason", None)
    return str(reason or error)
