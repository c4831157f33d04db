"""Validates this node's certificate before a peer rejects it.

An in-memory TLS handshake, as both client and server, gives the result that a peer's OpenSSL would give. It needs
only the standard library, so the daemon can run it.
"""

import contextlib
import dataclasses
import math
import socket
import ssl
import stat
import time
from pathlib import Path
from typing import Any

import psutil

from kvtierd.base.clock import unix_seconds
from kvtierd.endpoint.peers.names import certificate_names, dns_names, matches_node
from kvtierd.errors import ClusterError, EndpointError
from kvtierd.settings import Settings
from kvtierd.settings.cluster import ClusterSettings, PeerSettings, TlsSettings

# The text of the event ``certs.renewed`` in ``coordination`` also names these 30 days.
EXPIRES_SOON_SECONDS = 30 * 86400.0
PEER_TIMEOUT_SECONDS = 3.0
_DAY_SECONDS = 86400.0
_IGNORE_TIME = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which ssl has no name for
# Bounds the turns that client and server take in the in-memory handshake, which needs only a few.
_MAX_FLIGHTS = 20
_RENEW_HINT = (
    "run kvtierctl certs bundle where the CA is, then kvtierctl certs install here; nothing restarts"
)
# OpenSSL verify codes for "no chain to a trusted CA".
_WRONG_CA = frozenset({2, 18, 19, 20, 21})
# OpenSSL's X509_V_ERR_INVALID_PURPOSE.
_WRONG_PURPOSE = 26


@dataclasses.dataclass(frozen=True, slots=True)
class CertificateProblem:
    """A certificate problem. ``fatal``: peers reject this node, or it can be impersonated."""

    code: str
    message: str
    hint: str = ""
    fatal: bool = True
    access_denied: bool = False


def resolve_node_name(settings: Settings) -> str:
    """Returns this node's name as the planner resolves it: from the settings, by address, else the host name."""
    if settings.node.name:
        return settings.node.name
    mine = {entry.address for entries in psutil.net_if_addrs().values() for entry in entries}
    if settings.node.address:
        mine.add(settings.node.address)
    by_address = (peer.name for peer in settings.cluster.peers if peer.address in mine)
    return next(by_address, socket.gethostname())


@dataclasses.dataclass(frozen=True, slots=True)
class OwnCertificate:
    """This node's certificate and trusted CAs, in the format of ``ssl``.

    Attributes:
        certificate: ``SSLSocket.getpeercert()``.
        authorities: Those that are trusted, ``SSLContext.get_ca_certs()``.
    """

    certificate: dict[str, Any]
    authorities: list[dict[str, Any]]

    @property
    def dns_names(self) -> tuple[str, ...]:
        """The DNS names in the certificate."""
        return dns_names(self.certificate)

    @property
    def authority_ends_unix_seconds(self) -> float:
        """The expiry time of the issuing CA; infinity if that CA is not among ``authorities``.

        Other trusted CAs do not count, because they may be about to be retired.
        """
        issuers = [a for a in self.authorities if a.get("subject") == self.certificate.get("issuer")]
        return max((validity_period(issuer)[1] for issuer in issuers), default=math.inf)

    @property
    def ends_unix_seconds(self) -> float:
        """The expiry time of the certificate or of its CA, whichever comes first."""
        return min(validity_period(self.certificate)[1], self.authority_ends_unix_seconds)


def find_certificate_problems(
    settings: Settings, *, node: str = "", now_unix_seconds: float | None = None
) -> list[CertificateProblem]:
    """Returns the problems of this node's certificate files, fatal ones first; empty if the node needs no TLS.

    Args:
        settings: Name the files.
        node: This node; by default what ``resolve_node_name`` finds.
        now_unix_seconds: Wall clock; by default the present.
    """
    cluster = settings.cluster
    if cluster.mode == "standalone" or cluster.insecure:
        return []
    tls = cluster.tls
    problems = [
        p for p in (find_file_problem(tls.ca), find_file_problem(tls.cert), find_file_problem(tls.key)) if p
    ]
    if problems:
        return problems
    now = unix_seconds() if now_unix_seconds is None else now_unix_seconds
    problems = _key_permission_problems(tls.key)
    try:
        certificate = read_own_certificate(tls)
    except ClusterError as error:
        return [CertificateProblem(error.stable_code, error.message, error.hint), *problems]
    problems += validity_problems(tls, certificate, now)
    problems += _name_problems(tls.cert, certificate, node or resolve_node_name(settings), cluster.name)
    return sorted(problems, key=lambda problem: not problem.fatal)


def validity_problems(
    tls: TlsSettings, own: OwnCertificate, now_unix_seconds: float
) -> list[CertificateProblem]:
    """Returns a problem each for the certificate and its CA if not valid now or expiring within 30 days."""
    return _certificate_date_problems(tls.cert, own.certificate, now_unix_seconds) + _authority_date_problems(
        tls.ca, own, now_unix_seconds
    )


def read_own_certificate(tls: TlsSettings) -> OwnCertificate:
    """Loads the certificate through an in-memory handshake, ignoring its validity period.

    Raises:
        ClusterError: ``certs.missing``, ``certs.unreadable``, ``certs.key-mismatch``, ``certs.wrong-ca``,
            ``certs.purpose``, ``certs.weak``, ``certs.refused``.
    """
    for path in (tls.ca, tls.cert, tls.key):
        if problem := find_file_problem(path):
            raise ClusterError(problem.message, hint=problem.hint, code=problem.code)
    server, client = _make_ssl_contexts(tls)
    try:
        certificate = _handshake_in_memory(server, client)
    except ssl.SSLError as error:
        raise _handshake_error(error, tls) from None
    return OwnCertificate(certificate, client.get_ca_certs())


def probe_tls_trust(cluster: ClusterSettings, peer: PeerSettings) -> str | None:
    """Tests mutual trust by a TLS handshake with a peer's daemon, using the certificate of ``cluster.tls``.

    Expiry of the peer's certificate is ignored.

    Returns:
        Why one of the two does not trust the other; "" if both do; ``None`` if the peer does not answer.
    """
    context = _make_ssl_contexts(cluster.tls)[1]
    context.set_alpn_protocols(["h2"])
    refused = "it does not accept this certificate"
    try:
        with (
            socket.create_connection((peer.address, cluster.port), PEER_TIMEOUT_SECONDS) as plain,
            context.wrap_socket(plain) as secure,
        ):
            names = dns_names(secure.getpeercert() or {})
            if not matches_node(names, peer.name, cluster.name):
                return f"{peer.address} answers as {', '.join(names)}"
            # With TLS 1.3 the server judges a client after the handshake: it then speaks HTTP/2 or hangs up.
            return "" if secure.recv(1) else refused
    except ssl.SSLCertVerificationError:
        return "its certificate is of a CA that the bundle does not trust"
    except ssl.SSLError, ConnectionResetError:
        return refused
    except OSError:
        return None


def find_file_problem(path: str) -> CertificateProblem | None:
    """Returns a problem if the certificate or key file cannot be opened, else ``None``. Checks no content."""
    try:
        with Path(path).open("rb"):
            return None
    except FileNotFoundError:
        hint = "make certificates with kvtierctl certs init and certs issue, and copy this node's there"
        return CertificateProblem("certs.missing", f"{path} is missing", hint)
    except OSError as error:
        message = f"{path} cannot be read: {error.strerror or error}"
        return CertificateProblem(
            "certs.unreadable", message, access_denied=isinstance(error, PermissionError)
        )


def _key_permission_problems(path: str) -> list[CertificateProblem]:
    """Returns a fatal problem if the private key file's mode gives the group or others any access."""
    mode = stat.S_IMODE(Path(path).stat().st_mode)
    if not mode & 0o077:
        return []
    message = f"{path} has mode {mode:04o}: anyone who can read it can impersonate this node"
    return [CertificateProblem("certs.key-readable", message, f"chmod 600 {path}")]


def _make_ssl_contexts(tls: TlsSettings) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Returns the server's and the client's context. Raises ``ClusterError`` if a file cannot be loaded."""
    # Both contexts ignore names and dates, which are checked separately.
    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in contexts:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= _IGNORE_TIME
        try:
            context.load_verify_locations(cafile=tls.ca)
        except (ssl.SSLError, ValueError, OSError) as error:
            raise ClusterError(
                f"{tls.ca} is not a certificate in PEM form: {_describe_ssl_error(error)}",
                code="certs.unreadable",
            ) from None
        try:
            # A password would be asked for on the terminal.
            context.load_cert_chain(tls.cert, tls.key, password=lambda: b"")
        except (ssl.SSLError, ValueError, OSError) as error:
            raise _key_pair_error(tls, error) from None
    return contexts


def _key_pair_error(tls: TlsSettings, error: Exception) -> ClusterError:
    """Returns the error that explains why OpenSSL could not load the certificate with its private key."""
    reason = getattr(error, "reason", "")
    if reason == "KEY_VALUES_MISMATCH":
        hint = "both are made by one kvtierctl certs issue; put the pair that belongs together there"
        return ClusterError(f"{tls.key} is not the key of {tls.cert}", hint=hint, code="certs.key-mismatch")
    if reason in {"EE_KEY_TOO_SMALL", "CA_MD_TOO_WEAK", "CA_KEY_TOO_SMALL"}:
        return ClusterError(
            f"{tls.cert} is too weak for OpenSSL: {_describe_ssl_error(error)}",
            hint=_RENEW_HINT,
            code="certs.weak",
        )
    return ClusterError(
        f"{tls.cert} and {tls.key} are not a certificate and its key in PEM form: {_describe_ssl_error(error)}",
        code="certs.unreadable",
    )


def _handshake_in_memory(server: ssl.SSLContext, client: ssl.SSLContext) -> dict[str, Any]:
    """Returns the certificate as a client sees it. Raises ``ssl.SSLError`` if either side refuses it."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server, server_side=False)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    unfinished = [client_side, server_side]
    for _ in range(_MAX_FLIGHTS):
        for side in tuple(unfinished):
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
                unfinished.remove(side)
        if not unfinished:
            break
    return client_side.getpeercert() or {}


def _handshake_error(error: ssl.SSLError, tls: TlsSettings) -> ClusterError:
    """Returns the error that explains why the in-memory handshake rejected this node's certificate."""
    code = getattr(error, "verify_code", 0)
    if code in _WRONG_CA:
        return ClusterError(
            f"{tls.cert} was not signed by {tls.ca}",
            hint="all nodes need the same ca.pem, and certificates that were issued with it",
            code="certs.wrong-ca",
        )
    if code == _WRONG_PURPOSE:
        return ClusterError(
            f"{tls.cert} is not for servers and clients both", hint=_RENEW_HINT, code="certs.purpose"
        )
    return ClusterError(
        f"{tls.cert} would be refused: {_describe_ssl_error(error)}", hint=_RENEW_HINT, code="certs.refused"
    )


def _certificate_date_problems(
    path: str, certificate: dict[str, Any], now: float
) -> list[CertificateProblem]:
    """Returns a fatal problem if the certificate is not valid now, a non-fatal one in its last 30 days, else none."""
    begins, ends = validity_period(certificate)
    if now < begins:
        message = f"{path} is not valid yet, by this node's clock, for {(begins - now) / 3600:.1f} h"
        return [CertificateProblem("certs.not-yet-valid", message, "look at the clock")]
    if now >= ends:
        return [
            CertificateProblem("certs.expired", f"{path} expired on {_format_utc_date(ends)}", _RENEW_HINT)
        ]
    if ends - now < EXPIRES_SOON_SECONDS:
        days = int((ends - now) / _DAY_SECONDS)
        left = f"in {days} days" if days > 1 else "in less than 2 days"
        message = f"{path} expires on {_format_utc_date(ends)}, {left}"
        return [CertificateProblem("certs.expires-soon", message, _RENEW_HINT, fatal=False)]
    return []


def _authority_date_problems(path: str, own: OwnCertificate, now: float) -> list[CertificateProblem]:
    """Returns a fatal problem if the issuing CA has expired, a non-fatal one in its last 30 days, else none."""
    ends = own.authority_ends_unix_seconds
    hint = "make a new CA with kvtierctl certs init, and move to it as recipes.md describes under Renew certificates"
    if now >= ends:
        return [
            CertificateProblem("certs.authority-expired", f"{path} expired on {_format_utc_date(ends)}", hint)
        ]
    if ends - now < EXPIRES_SOON_SECONDS:
        message = f"{path} expires on {_format_utc_date(ends)}, and all certificates of the cluster with it"
        return [CertificateProblem("certs.authority-expires-soon", message, hint, fatal=False)]
    return []


def _name_problems(path: str, own: OwnCertificate, node: str, cluster: str) -> list[CertificateProblem]:
    """Returns a fatal problem unless the certificate's DNS names match this node and cluster."""
    try:
        # The second name is the full one, ``<node>.<cluster>.kvtierd``.
        wanted = certificate_names(node, cluster)[1]
        if matches_node(own.dns_names, node, cluster):
            return []
    except EndpointError as error:
        return [CertificateProblem("certs.name", error.message, error.hint)]
    return [
        CertificateProblem(
            "certs.name",
            f"{path} is not {wanted}'s: its names are {', '.join(own.dns_names) or 'none'}",
            "put this node's own certificate there",
        )
    ]


def validity_period(certificate: dict[str, Any]) -> tuple[float, float]:
    """Returns the start and the end of the certificate's validity, in Unix seconds."""
    return (
        ssl.cert_time_to_seconds(certificate["notBefore"]),
        ssl.cert_time_to_seconds(certificate["notAfter"]),
    )


def _format_utc_date(unix_seconds: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(unix_seconds))


def _describe_ssl_error(error: Exception) -> str:
    return str(getattr(error, "verify_message", "") or getattr(error, "reason", "") or error)
