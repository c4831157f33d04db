"""The [observe] section: the sampling interval and the metrics server."""

import ipaddress
from typing import Annotated, Self

from pydantic import BeforeValidator, Field, model_validator

from kvtierd.settings.cluster import TlsSettings
from kvtierd.settings.section import AbsolutePath, Duration, Section


class ObserveTlsSettings(TlsSettings):
    """[observe] tls: certificates for the exporter; clients need a certificate signed by ``ca``."""

    ca: AbsolutePath = Field(
        "/etc/kvtierd/tls/ca.pem", description="CA certificate that signs the certificates of clients"
    )


def _check_listen_address(value: object) -> object:
    """Returns the value, or raises ``ValueError`` for a text that is neither "off" nor a usable HOST:PORT.

    The host must be an IP address or localhost, and the port above 1024.
    """
    if value == "off" or not isinstance(value, str):
        return value
    host, _, port = value.rpartition(":")
    try:
        ipaddress.ip_address("127.0.0.1" if host == "localhost" else host.strip("[]"))
        usable = port.isascii() and port.isdigit() and 1024 < int(port) <= 65535
    except ValueError:
        usable = False
    if not usable or (":" in host) != host.startswith("["):
        raise ValueError(f'{value!r} is not an address to listen on, such as 127.0.0.1:9476, and not "off"')
    return value


class ObserveSettings(Section):
    """[observe]: how often metrics are sampled, and where they are served."""

    interval: Duration = Field(
        1.0,
        description="time between two samples of the metrics; it is added again for each 32 engines beyond the first 32",
        examples=["1s"],
    )
    exporter: Annotated[str, BeforeValidator(_check_listen_address)] = Field(
        "127.0.0.1:9476",
        description="listen address of /metrics and the status page, or off; any address but loopback needs tls",
        examples=["127.0.0.1:9476", "off"],
    )
    tls: ObserveTlsSettings | None = Field(
        None,
        description="mutual TLS for the exporter",
        examples=[
            {
                "ca": "/etc/kvtierd/tls/ca.pem",
                "cert": "/etc/kvtierd/tls/node.pem",
                "key": "/etc/kvtierd/tls/node.key",
            }
        ],
    )

    @model_validator(mode="after")
    def _require_tls_beyond_loopback(self) -> Self:
        """Raises ``ValueError`` if the exporter listens beyond loopback without ``tls``."""
        host = self.exporter.rpartition(":")[0].strip("[]")
        loopback = self.exporter == "off" or host == "localhost" or ipaddress.ip_address(host).is_loopback
        if not loopback and self.tls is None:
            raise ValueError(
                f"exporter {self.exporter} would show this node to anybody in the network; "
                'write tls = { ca = "/path/ca.pem", cert = "/path/cert.pem", key = "/path/key.pem" }'
                " as well, or an address on loopback"
            )
        return self
