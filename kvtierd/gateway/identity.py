"""The key with which this host's gateway and door prove who they are.

It signs its own certificate, and the daemon vouches for that to the peers. So it needs no CA, and opens no node's port.
"""

import base64
import contextlib
import datetime
import functools
import re
import secrets
import ssl
from pathlib import Path
from typing import Final

from kvtierd.base.openat import strict_opener
from kvtierd.gateway.relay.doors import trust

_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)
_MAX_BYTES: Final = 16_384


def load_or_make_identity(path: Path) -> bytes:
    """Returns the file's content, or a new one if the file cannot be used. It writes nothing."""
    with contextlib.suppress(OSError):
        # The gateway's user owns the file, so a link must not lead to a node's key.
        with open(path, "rb", opener=strict_opener) as stream:
            content = stream.read(_MAX_BYTES)
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(path, password=lambda: b"")
        if _CERTIFICATE.search(content):
            return content
    return make_identity()


def make_identity() -> bytes:
    """Returns a key and its certificate in PEM. That never expires, so no clock can cut a host off."""
    # Here, since only a node's first start needs the library and its memory.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    # TLS looks trusted certificates up by name, so no two may have the same.
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"kvtierd door {secrets.token_hex(8)}")])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC))
        .not_valid_after(datetime.datetime(9999, 12, 31, tzinfo=datetime.UTC))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    key_pem = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return key_pem + certificate.public_bytes(pem)


def find_certificate(identity: bytes) -> str:
    """Returns the certificate in the form that doors compare."""
    found = _CERTIFICATE.search(identity)
    assert found is not None
    return base64.b64encode(base64.b64decode(found[1])).decode()


@functools.lru_cache(maxsize=1024)  # each report has one
def is_certificate(text: str) -> bool:
    try:
        trust(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), text)
    except OSError, ValueError:
        return False
    return True
