"""What a gateway and a door agree on. ``docs/design/door.md`` has the reasons.

Each trusts only the very certificates that its daemon has been given by the peers. A certificate is DER in base64.
"""

import base64
import dataclasses
import functools
import ssl
from typing import Final

IDENTITY_FILE: Final = "identity.pem"  # the host's key and certificate, beside the gateway's other files
# The protocols of ALPN.
REQUESTS: Final = "http/1.1"
CHOICES: Final = "kvtierd-choices/1"

ENGINE_HEADER: Final = b"x-kvtierd-engine"  # the worker's id
KEY_HEADER: Final = b"x-kvtierd-with-key"  # the door is to add the engine's key
# The door reads these pages of an engine itself, since SGLang's with its cache's size also has its key.
SHAPE_ROUTE: Final = "/cache_shape"
LOAD_ROUTE: Final = "/load"
ENGINE_UNREACHABLE: Final = 523  # the door's status when the engine has got nothing
IDLE_SECONDS: Final = 60.0  # then a gateway closes its connection; a door waits twice as long


@dataclasses.dataclass(frozen=True, slots=True)
class DoorAddress:
    """Where a door listens, and what it must show."""

    host: str
    port: int
    certificate: str


@dataclasses.dataclass(frozen=True, slots=True)
class Identity:
    """A host's own credentials. With the certificate in it, a new key makes another ``Identity``."""

    file: str
    certificate: str


def trust(context: ssl.SSLContext, certificate: str) -> None:
    """Raises ``OSError`` or ``ValueError`` if it is no certificate."""
    context.load_verify_locations(cadata=base64.b64decode(certificate))


@functools.lru_cache(maxsize=1024)
def make_caller_context(identity: Identity, door: DoorAddress, protocol: str) -> ssl.SSLContext:
    """Raises ``OSError`` if the identity cannot be read."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.set_alpn_protocols([protocol])
    context.load_cert_chain(identity.file)
    trust(context, door.certificate)
    return context


def make_door_context() -> ssl.SSLContext:
    """Returns one that still needs the identity, and the callers' certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0
    context.set_alpn_protocols([REQUESTS, CHOICES])
    return context
