"""A small certificate authority: creates the CA, issues node certificates and describes certificates.

The daemon imports this only for a revision's signature, and checks its certificate with ``validation``, which does
not need ``cryptography``. All stored private keys are RSA 3072, the only kind that MemCache's own TLS is sure to accept.
"""

import contextlib
import dataclasses
import datetime
import ipaddress
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvtierd.base.files import write_atomic
from kvtierd.endpoint.peers.names import certificate_names, matches_node, operator_name
from kvtierd.errors import ClusterError

KEY_BITS = 3072
NODE_DAYS = 825
CA_DAYS = 3650
OPERATOR_DAYS = 30  # longer than any wait of the command that holds the key
MAX_DAYS = 36500
CA_CERTIFICATE = "ca.pem"
CA_KEY = "ca.key"
# A node's clock may be behind that of the machine that issues.
BACKDATE = datetime.timedelta(minutes=10)
OPERATOR_BACKDATE = datetime.timedelta(days=1)  # nothing keeps the clock of a laptop with those of the nodes
_MAX_BYTES = 1024 * 1024
_ORGANIZATION = "kvtierd"
_SIGNATURE_PADDING = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.DIGEST_LENGTH)


@dataclasses.dataclass(frozen=True, slots=True)
class IssuedCertificate:
    """A node's new certificate and private key, as PEM.

    ``shortened`` is true if the certificate expires earlier than requested, together with the CA.
    """

    certificate: x509.Certificate
    certificate_pem: bytes
    key_pem: bytes
    shortened: bool


class CertificateAuthority:
    """The CA certificate and the private key that signs node certificates."""

    def __init__(self, certificate: x509.Certificate, key: rsa.RSAPrivateKey) -> None:
        self.certificate = certificate
        self._key = key

    @classmethod
    def load(cls, directory: Path, *, now: datetime.datetime | None = None) -> CertificateAuthority:
        """Loads and validates the CA that ``make_authority`` wrote to this directory.

        Raises:
            ClusterError: ``certs.no-authority``, ``certs.unreadable``, ``certs.key-mismatch``, ``certs.expired``.
        """
        certificate_file = directory / CA_CERTIFICATE
        key_file = directory / CA_KEY
        if not certificate_file.exists() and not key_file.exists():
            raise ClusterError(
                f"there is no certificate authority in {directory}",
                hint="make one with: kvtierctl certs init DIR; or name where it is with --ca DIR",
                code="certs.no-authority",
            )
        # ``read_certificates`` raises for a file without a certificate. Of several, the first is the one that signs.
        certificate = read_certificates(certificate_file)[0]
        key = _read_private_key(key_file)
        if key.public_key().public_numbers() != _rsa_public_numbers(certificate):
            raise ClusterError(
                f"{key_file} is not the key of {certificate_file}",
                hint="both are made by one kvtierctl certs init; put the pair that belongs together there",
                code="certs.key-mismatch",
            )
        if not _is_authority(certificate):
            raise ClusterError(
                f"{certificate_file} is not the certificate of an authority: what it signs counts nowhere",
                code="certs.no-authority",
            )
        if certificate.not_valid_after_utc <= (now or _utc_now()):
            raise ClusterError(
                f"the authority in {directory} expired on {certificate.not_valid_after_utc:%Y-%m-%d}",
                why="no node would accept what it signs now",
                hint="make a new one in another directory, put its ca.pem behind the old one in every node's ca.pem, and"
                " issue new certificates",
                code="certs.expired",
            )
        return cls(certificate, key)

    def issue(
        self,
        node: str,
        cluster: str,
        addresses: Iterable[str] = (),
        *,
        days: int = NODE_DAYS,
        now: datetime.datetime | None = None,
    ) -> IssuedCertificate:
        """Returns a new private key and a server and client certificate for one node. Writes no file.

        The certificate expires with the CA at the latest, whatever ``days`` says.

        Host names among ``addresses`` are left out: nodes check each other's names, which do not come from DNS.

        Raises:
            EndpointError: ``endpoint.names``: the names cannot be in a certificate.
            ClusterError: ``certs.days``.
        """
        _check_days(days)
        began = now or _utc_now()
        asked_until = began + datetime.timedelta(days=days)
        until = min(asked_until, self.certificate.not_valid_after_utc)
        names: list[x509.GeneralName] = [x509.DNSName(name) for name in certificate_names(node, cluster)]
        names += [x509.IPAddress(address) for address in _parse_ip_addresses(addresses)]
        key = rsa.generate_private_key(public_exponent=65537, key_size=KEY_BITS)
        builder = (
            _make_certificate_builder(
                _distinguished_name(node), self.certificate.subject, key, began - BACKDATE, until
            )
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(key_encipherment=True), critical=True)
            .add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False
            )
        )
        certificate = builder.sign(self._key, hashes.SHA256())
        return IssuedCertificate(
            certificate,
            _certificate_to_pem(certificate),
            _private_key_to_pem(key),
            shortened=until < asked_until,
        )

    def issue_to_operator(self, cluster: str) -> IssuedCertificate:
        """Returns a client certificate with which one run of kvtierctl calls the nodes. Its key is never stored."""
        began = _utc_now()
        key = ec.generate_private_key(ec.SECP256R1())  # an RSA key takes up to a second
        until = began + datetime.timedelta(days=OPERATOR_DAYS)
        subject = _distinguished_name("kvtierctl")
        certificate = (
            _make_certificate_builder(
                subject, self.certificate.subject, key, began - OPERATOR_BACKDATE, until
            )
            .add_extension(
                x509.SubjectAlternativeName([x509.DNSName(operator_name(cluster))]), critical=False
            )
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        pem = _certificate_to_pem(certificate)
        return IssuedCertificate(certificate, pem, _private_key_to_pem(key), shortened=False)

    def sign(self, data: bytes) -> bytes:
        """Returns the signature that ``verify_signature`` checks."""
        return self._key.sign(data, _SIGNATURE_PADDING, hashes.SHA256())

    def check_issued_to_node(self, file: Path, node: str, cluster: str) -> None:
        """Raises ``ClusterError`` (``certs.exists``) unless this CA issued the file's certificate to this node."""
        # ``read_certificates`` never returns an empty list. In a chain the node's own certificate comes first.
        certificate = read_certificates(file)[0]
        if not _is_signed_by(certificate, self.certificate):
            what = "was signed by another authority"
        elif not matches_node(_dns_names(certificate), node, cluster):
            what = f"is not for {node} of cluster {cluster}"
        else:
            return
        raise ClusterError(
            f"{file} is there already and {what}",
            hint="nothing was written; move it away, or make a new one in its place with --force",
            code="certs.exists",
        )


def verify_signature(ca_file: Path, data: bytes, signature: bytes) -> bool:
    """Returns whether a CA of this file has signed the data. Raises ``ClusterError`` (``certs.unreadable``)."""
    for certificate in filter(_is_authority, read_certificates(ca_file)):
        key = certificate.public_key()
        if isinstance(key, rsa.RSAPublicKey):
            with contextlib.suppress(InvalidSignature):
                key.verify(signature, data, _SIGNATURE_PADDING, hashes.SHA256())
                return True
    return False


def make_authority(
    directory: Path, *, days: int = CA_DAYS, force: bool = False, now: datetime.datetime | None = None
) -> CertificateAuthority:
    """Creates a CA and writes ``ca.pem`` and ``ca.key`` (0600) to the directory, created (0700) if missing.

    Raises:
        ClusterError: ``certs.exists``: one is there and ``force`` is not given; ``certs.days``.
        StateError: it cannot be written.
    """
    _check_days(days)
    check_files_absent([directory / CA_CERTIFICATE, directory / CA_KEY], force=force)
    key = rsa.generate_private_key(public_exponent=65537, key_size=KEY_BITS)
    began = now or _utc_now()
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    # During a rotation the old and new CA must have different names.
    name = _distinguished_name(f"kvtierd CA {identifier.digest.hex()[:8]}")
    certificate = (
        _make_certificate_builder(name, name, key, began - BACKDATE, began + datetime.timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    if not directory.exists():
        directory.mkdir(mode=0o700, parents=True)
    write_certificate_and_key(
        directory / CA_CERTIFICATE,
        _certificate_to_pem(certificate),
        directory / CA_KEY,
        _private_key_to_pem(key),
    )
    return CertificateAuthority(certificate, key)


def check_files_absent(files: Iterable[Path], *, force: bool) -> None:
    """Raises ``ClusterError`` (``certs.exists``) if any of the files exists, unless ``force`` is set."""
    there = [str(file) for file in files if file.exists() or file.is_symlink()]
    if there and not force:
        raise ClusterError(
            f"{' and '.join(there)} {'is' if len(there) == 1 else 'are'} there already",
            hint="nothing was written; --force makes new ones in their place",
            code="certs.exists",
        )


def write_certificate_and_key(
    certificate_file: Path, certificate_pem: bytes, key_file: Path, key_pem: bytes
) -> None:
    """Writes the private key, then the certificate. A reader in between sees a mismatch and keeps its old pair.

    Raises:
        StateError: they cannot be written.
    """
    write_atomic(key_file, key_pem, mode=0o600)
    write_atomic(certificate_file, certificate_pem, mode=0o644)


def read_certificates(file: Path) -> list[x509.Certificate]:
    """Returns all certificates of a PEM file, in file order.

    Raises:
        ClusterError: ``certs.unreadable``.
    """
    data = _read_file(file)
    if b"PRIVATE KEY-----" in data and b"-----BEGIN CERTIFICATE-----" not in data:
        raise _unreadable_error(file, "it holds a private key, not a certificate")
    try:
        return x509.load_pem_x509_certificates(data)
    except ValueError:
        raise _unreadable_error(file, "it is not a certificate in PEM form") from None


@dataclasses.dataclass(frozen=True, slots=True)
class CertificateDescription:
    """One certificate as ``kvtierctl certs show`` prints it. Times are UTC; ``days_left`` may be negative."""

    file: str
    subject: str
    issuer: str
    dns_names: tuple[str, ...]
    ip_addresses: tuple[str, ...]
    authority: bool
    not_before: str
    not_after: str
    days_left: int
    valid: bool
    key: str
    serial: str
    fingerprint_sha256: str


def describe_certificates(
    file: Path, *, now: datetime.datetime | None = None
) -> list[CertificateDescription]:
    """Returns a description of every certificate in the file. ``valid`` goes by the dates only.

    Raises:
        ClusterError: ``certs.unreadable``.
    """
    return [
        _describe_certificate(file, certificate, now or _utc_now()) for certificate in read_certificates(file)
    ]


def _describe_certificate(
    file: Path, certificate: x509.Certificate, now: datetime.datetime
) -> CertificateDescription:
    names = _alternative_names(certificate)
    begins = certificate.not_valid_before_utc
    ends = certificate.not_valid_after_utc
    public_key = certificate.public_key()
    kind = type(public_key).__name__.removeprefix("_").removesuffix("PublicKey")
    return CertificateDescription(
        file=str(file),
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        dns_names=_dns_names(certificate),
        ip_addresses=tuple(str(a) for a in names.get_values_for_type(x509.IPAddress)) if names else (),
        authority=_is_authority(certificate),
        not_before=f"{begins:%Y-%m-%dT%H:%M:%SZ}",
        not_after=f"{ends:%Y-%m-%dT%H:%M:%SZ}",
        days_left=(ends - now) // datetime.timedelta(days=1),
        valid=begins <= now < ends,
        key=f"{kind} {getattr(public_key, 'key_size', '')}".strip(),
        serial=f"{certificate.serial_number:x}",
        fingerprint_sha256=certificate.fingerprint(hashes.SHA256()).hex(":").upper(),
    )


def _alternative_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName | None:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return None


def _dns_names(certificate: x509.Certificate) -> tuple[str, ...]:
    names = _alternative_names(certificate)
    return tuple(names.get_values_for_type(x509.DNSName)) if names else ()


def _is_signed_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def _utc_now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC).replace(microsecond=0)


def _check_days(days: int) -> None:
    """Raises ``ClusterError`` (``certs.days``) unless the validity period is 1 to ``MAX_DAYS`` days."""
    if not 1 <= days <= MAX_DAYS:
        raise ClusterError(
            f"a certificate cannot be valid for {days} days",
            hint=f"choose 1 to {MAX_DAYS}",
            code="certs.days",
        )


def _distinguished_name(common_name: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, _ORGANIZATION),
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
        ]
    )


def _make_certificate_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey,
    begins: datetime.datetime,
    ends: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _key_usage(*, signs_certificates: bool = False, key_encipherment: bool = False) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_encipherment=key_encipherment,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _parse_ip_addresses(addresses: Iterable[str]) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Returns the distinct IP addresses, in order. Host names are skipped."""
    parsed: dict[ipaddress.IPv4Address | ipaddress.IPv6Address, None] = {}
    for address in addresses:
        try:
            parsed[ipaddress.ip_address(address.strip("[]"))] = None
        except ValueError:
            continue
    return list(parsed)


def _is_authority(certificate: x509.Certificate) -> bool:
    """Returns whether the certificate declares itself a CA. Neither signature nor dates are checked."""
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound, ValueError:
        return False


def _rsa_public_numbers(certificate: x509.Certificate) -> rsa.RSAPublicNumbers | None:
    key = certificate.public_key()
    return key.public_numbers() if isinstance(key, rsa.RSAPublicKey) else None


def _certificate_to_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _private_key_to_pem(key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey) -> bytes:
    """Returns the key as unencrypted PKCS #8."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _read_private_key(file: Path) -> rsa.RSAPrivateKey:
    """Returns the file's unencrypted RSA key, or raises ``ClusterError`` (``certs.unreadable``)."""
    data = _read_file(file)
    try:
        key = serialization.load_pem_private_key(data, password=None)
    except TypeError:
        raise _unreadable_error(file, "it is protected by a password, which kvtierd never asks for") from None
    except ValueError:
        raise _unreadable_error(file, "it is not a private key in PEM form") from None
    if not isinstance(key, rsa.RSAPrivateKey):
        raise _unreadable_error(file, "it is not an RSA key")
    return key


def _read_file(file: Path) -> bytes:
    """Returns at most the first MiB of the file, or raises ``ClusterError`` (``certs.unreadable``)."""
    try:
        with file.open("rb") as stream:
            return stream.read(_MAX_BYTES)
    except OSError as error:
        raise _unreadable_error(file, error.strerror or str(error)) from None


def _unreadable_error(file: Path, why: str) -> ClusterError:
    return ClusterError(f"{file} cannot be used", why=why, code="certs.unreadable")
