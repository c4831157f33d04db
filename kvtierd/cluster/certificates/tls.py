"""Mutual TLS for gRPC between nodes: credentials and caller authentication.

The names in a caller's certificate (``kvtierd.endpoint.peers.names``) must match a configured peer. Changed
certificate files are reloaded without a restart. With ``[cluster] insecure = true`` there is no TLS and the claimed
name is trusted.
"""

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, cast

import grpc
import structlog
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.cluster.certificates.validation import (
    CertificateProblem,
    OwnCertificate,
    read_own_certificate,
    validity_problems,
)
from kvtierd.endpoint.peers.names import certificate_names, matches_node, operator_name
from kvtierd.errors import ClusterError, EndpointError, KvtierError
from kvtierd.settings.cluster import ClusterSettings, TlsSettings

_log = structlog.get_logger()
RELOAD_INTERVAL_SECONDS = 1.0
# Must equal the suffix that ``certificate_names`` appends.
NAME_SUFFIX = ".kvtierd"


class GrpcApi(Protocol):
    """The part of ``grpc.aio`` that a peer network without TLS uses."""

    @property
    def server(self) -> Callable[..., grpc.aio.Server]: ...

    @property
    def insecure_channel(self) -> Callable[..., grpc.aio.Channel]: ...


class PeerTls:
    """This node's TLS credentials, and the authentication of peers.

    ``generation`` increases with each reload. A channel keeps its original certificate, so its owner must then
    recreate it. ``problem`` is the last reload error, or ""; after an error the previous files stay in use.
    """

    def __init__(self, cluster: ClusterSettings, grpc_api: GrpcApi = grpc.aio) -> None:
        """Stores the settings; the certificate files are read on first use.

        Args:
            cluster: May be replaced (``self.cluster``) when the settings are read again.
            grpc_api: Opens the channels.
        """
        self.cluster = cluster
        self._grpc_api = grpc_api
        self.problem = ""
        self._generation = 0
        self.handshakes = 0
        self._files: _TlsFiles | None = None
        self._checked_at = float("-inf")
        self._lock = threading.Lock()  # gRPC asks for certificates in a thread of its own

    @property
    def generation(self) -> int:
        """The number of certificate loads so far. Reading it reloads changed files, at most once a second."""
        if not self.cluster.insecure:
            self._reload_if_changed()
        return self._generation

    @property
    def own_certificate(self) -> OwnCertificate | None:
        """The certificate in use, reloaded if changed; ``None`` without TLS, peers or a usable certificate."""
        # Reading ``generation`` loads the files, so it must come before the test of ``_files``.
        return self._files.own if self.cluster.peers and self.generation and self._files is not None else None

    def validity_problems(self) -> list[CertificateProblem]:
        """Returns a problem each for the certificate in use and its CA if not valid now or expiring soon."""
        identity = self.own_certificate
        return [] if identity is None else validity_problems(self.cluster.tls, identity, unix_seconds())

    def add_port(self, server: grpc.aio.Server, address: str) -> int:
        """Binds the server to ``host:port``, with mutual TLS unless insecure, and returns the bound port.

        Raises:
            ClusterError: a certificate cannot be used (``certs.*``); ``cluster.listen``: the port is unavailable.
        """
        try:
            if self.cluster.insecure:
                port = server.add_insecure_port(address)
            else:
                port = server.add_secure_port(address, self._make_server_credentials())
        except RuntimeError as error:
            raise _cannot_listen_error(address, str(error)) from None
        if port == 0:
            raise _cannot_listen_error(address, "")
        return port

    def channel(self, peer: str, *, options: Sequence[tuple[str, Any]] = ()) -> grpc.aio.Channel:
        """Opens an authenticated channel to a configured peer.

        Args:
            peer: Its name.
            options: Further channel arguments.

        Raises:
            ClusterError: ``cluster.no-such-node``; a certificate cannot be used (``certs.*``).
        """
        return cast("grpc.aio.Channel", self._open_channel(self._grpc_api, peer, options))

    def probe_health(self, peer: str, timeout_seconds: float) -> bool:
        """Sends a blocking health check and returns whether it succeeded, which with TLS proves mutual trust.

        Try this before a bare connection, which the peer logs as a failed handshake.
        """
        try:
            if not self.cluster.insecure:
                read_own_certificate(self.cluster.tls)  # fails without the warning that a reload would log
            with self._open_channel(grpc, peer, [("grpc.use_local_subchannel_pool", 1)]) as channel:
                health = health_pb2_grpc.HealthStub(channel)
                health.Check(health_pb2.HealthCheckRequest(), timeout=timeout_seconds)
        except grpc.RpcError, ClusterError:
            return False
        return True

    def _open_channel(self, api: Any, peer: str, options: Sequence[tuple[str, Any]]) -> Any:
        """Opens a channel to a configured peer, with mutual TLS unless insecure. Raises ``ClusterError``.

        ``api`` is ``grpc.aio``, or ``grpc`` for a channel whose calls block.
        """
        listed = next((p for p in self.cluster.peers if p.name == peer), None)
        if listed is None:
            raise ClusterError(f"{peer} is not among the peers", code="cluster.no-such-node")
        host = f"[{listed.address}]" if ":" in listed.address else listed.address
        target = f"{host}:{self.cluster.port}"
        arguments: list[tuple[str, Any]] = [("grpc.enable_http_proxy", 0), *options]
        if self.cluster.insecure:
            return api.insecure_channel(target, options=arguments)
        files = self._require_files()
        arguments.append(("grpc.ssl_target_name_override", files.expected_peer_name(peer, self.cluster.name)))
        credentials = grpc.ssl_channel_credentials(files.ca, files.key, files.certificate)
        return api.secure_channel(target, credentials, options=arguments)

    def identify(self, auth_context: Mapping[str, Iterable[bytes]], claimed: str = "") -> str:
        """Authenticates a caller and returns its peer name. With ``insecure``, any listed name is believed.

        Args:
            auth_context: Of the call.
            claimed: Who its message says it is from; "" when the message does not say.

        Raises:
            ClusterError: ``cluster.not-listed``, ``cluster.not-that-node``, ``cluster.no-certificate``. The caller is to
                be refused.
        """
        listed = [peer.name for peer in self.cluster.peers]
        if claimed and claimed not in listed:
            raise _not_listed_error(claimed)
        if self.cluster.insecure:
            if not claimed:
                raise ClusterError("the caller does not say who it is", code="cluster.no-certificate")
            return claimed
        names = _verified_names(auth_context)
        if names is None:
            raise ClusterError("the caller has shown no certificate", code="cluster.no-certificate")
        if claimed and matches_node(names, claimed, self.cluster.name):
            return claimed  # fast path: this runs for every call
        known_by = [name for name in listed if matches_node(names, name, self.cluster.name)]
        shown = ", ".join(names) or "no names"
        if claimed:
            raise ClusterError(
                f"the caller says it is {claimed}, but its certificate is not: {shown}",
                hint="each node needs its own certificate: kvtierctl certs issue",
                code="cluster.not-that-node",
            )
        if len(known_by) != 1:
            raise _not_listed_error(shown)
        return known_by[0]

    def is_operator(self, auth_context: Mapping[str, Iterable[bytes]]) -> bool:
        """Returns whether the caller has the certificate that kvtierctl makes for itself; never without TLS."""
        return operator_name(self.cluster.name) in (_verified_names(auth_context) or ())

    # -- internals

    def _make_server_credentials(self) -> grpc.ServerCredentials:
        """Returns credentials that require a client certificate and pick up renewed files at a handshake."""
        served = self._require_files()

        def on_handshake() -> grpc.ServerCertificateConfiguration | None:
            """Counts the handshake and returns the reloaded certificate, or ``None`` to keep the current one."""
            nonlocal served
            self.handshakes += 1
            try:
                self._reload_if_changed()
                files = self._files
                if files is None or files is served:
                    return None
                configuration = files.server_configuration()
            except (OSError, ValueError, KvtierError) as error:
                _log.warning("certificates cannot be used", error=str(error))
                return None
            served = files
            return configuration

        return grpc.dynamic_ssl_server_credentials(
            served.server_configuration(),
            on_handshake,  # type: ignore[arg-type]  # the stubs do not know of None
            require_client_authentication=True,
        )

    def _require_files(self) -> _TlsFiles:
        """Returns the TLS files, reloaded if changed. Raises ``ClusterError`` if none have ever been usable."""
        self._reload_if_changed()
        if self._files is None:
            self._files = _TlsFiles.read(self.cluster.tls)  # says what is wrong
            self._generation += 1
        return self._files

    def _reload_if_changed(self) -> None:
        """Reloads changed TLS files, at most once a second. A failure sets ``problem`` and keeps the old files."""
        with self._lock:
            now = monotonic_seconds()
            if now - self._checked_at < RELOAD_INTERVAL_SECONDS:
                return
            self._checked_at = now
            tls = self.cluster.tls
            if self._files is not None and self._files.stamp == _stat_tls_files(tls):
                self.problem = ""
                return
            try:
                files = _TlsFiles.read(tls)
            except ClusterError as error:
                if error.message != self.problem:
                    _log.warning("certificates cannot be read", error=error.message)
                self.problem = error.message
                return
            self.problem = ""
            if self._files is not None:
                _log.info("certificate read again", path=str(tls.cert))
            self._files = files
            self._generation += 1


class _TlsFiles:
    """A consistent snapshot of the CA, certificate and key files."""

    def __init__(self, stamp: object, ca: bytes, certificate: bytes, key: bytes, own: OwnCertificate) -> None:
        self.stamp = stamp
        self.ca = ca
        self.certificate = certificate
        self.key = key
        self.own = own
        self._issued_by_kvtierd = any(name.endswith(NAME_SUFFIX) for name in own.dns_names)

    @classmethod
    def read(cls, tls: TlsSettings) -> _TlsFiles:
        """Reads and validates the files. Raises ``ClusterError`` (``certs.*``) if they are unusable or being replaced."""
        stamp = _stat_tls_files(tls)
        identity = read_own_certificate(tls)
        try:
            ca, certificate, key = (Path(path).read_bytes() for path in (tls.ca, tls.cert, tls.key))
        except OSError as error:
            raise ClusterError(f"{error.filename}: {error.strerror}", code="certs.unreadable") from None
        # The files were read twice, to validate them and to keep them. Only an unchanged stamp shows that the bytes
        # kept are the ones that were validated.
        if stamp is None or _stat_tls_files(tls) != stamp:
            raise ClusterError("the certificate files are just being replaced", code="certs.unreadable")
        return cls(stamp, ca, certificate, key, identity)

    def server_configuration(self) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration(
            [(self.key, self.certificate)], root_certificates=self.ca
        )

    def expected_peer_name(self, peer: str, cluster: str) -> str:
        """Returns the name that a peer's certificate must carry.

        Raises ``ClusterError`` (``cluster.names``) if the names cannot be in a certificate.

        With kvtierd's certificates it includes the cluster, since clusters that share a CA may have nodes of the
        same name. Externally issued certificates have only the plain name.
        """
        try:
            plain, full = certificate_names(peer, cluster)
        except EndpointError as error:
            raise ClusterError(error.message, hint=error.hint, code="cluster.names") from None
        return full if self._issued_by_kvtierd else plain


def _stat_tls_files(tls: TlsSettings) -> object:
    """Returns the path, mtime, size and inode of each file, to detect changes; ``None`` if a stat fails."""
    try:
        return [
            (path, stat.st_mtime_ns, stat.st_size, stat.st_ino)
            for path in (tls.ca, tls.cert, tls.key)
            for stat in (Path(path).stat(),)
        ]
    except OSError:
        return None


def _verified_names(auth_context: Mapping[str, Iterable[bytes]]) -> list[str] | None:
    """Returns the DNS names in the caller's certificate; ``None`` if this handshake has verified none."""
    # A resumed session does not verify the certificate again.
    resumed = "true" in _decode_ascii(auth_context.get("ssl_session_reused", ()))
    has_certificate = bool(_decode_ascii(auth_context.get("x509_pem_cert", ())))
    return _decode_ascii(auth_context.get("peer_dns", ())) if has_certificate and not resumed else None


def _decode_ascii(values: Iterable[bytes]) -> list[str]:
    return [value.decode("ascii", "replace") for value in values]


def _not_listed_error(who: str) -> ClusterError:
    return ClusterError(
        f"the caller is not among the peers: {who}",
        hint="all nodes need the same [cluster] name and peers",
        code="cluster.not-listed",
    )


def _cannot_listen_error(address: str, why: str) -> ClusterError:
    return ClusterError(
        f"cannot listen at {address}",
        why=why,
        hint="is another kvtierd running, or the port taken? [cluster] port",
        code="cluster.listen",
    )
