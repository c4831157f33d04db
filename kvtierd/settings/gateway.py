"""[gateway]: one address for clients in front of the engines."""

import ipaddress
from typing import Literal, Self

from pydantic import Field, model_validator

from kvtierd.settings.section import AbsolutePath, Duration, Port, Section, Size, UnitName

DEFAULT_DOOR_PORT = 5502


class GatewaySettings(Section):
    """[gateway]: one address for clients in front of all engines. Without the table there is no gateway."""

    name: UnitName = Field("main", description="name of the gateway; its unit is kvtier-gateway-NAME")
    plugin: str = Field("smg", description="name of the gateway driver")
    nodes: tuple[UnitName, ...] = Field(
        (), description="nodes that run the gateway; default: every node", examples=[["host-a"]]
    )
    host: str = Field(
        "127.0.0.1", description="address that the gateway listens on", examples=["127.0.0.1", "0.0.0.0"]
    )
    port: Port = Field(8080, description="port for clients", examples=[8080])
    metrics_port: Port | None = Field(
        None,
        description="port of the gateway's own metrics, loopback only; default 29000 or the next free one",
        examples=[29000],
    )
    door_port: Port | None = Field(
        None,
        description="port at which other nodes' gateways reach this node's engines; default 5502 or the next free one",
        examples=[DEFAULT_DOOR_PORT],
    )
    policy: Literal["cache_aware", "round_robin", "least_load"] = Field(
        "cache_aware", description="how an engine is chosen; cache_aware: by its cache and its waiting work"
    )
    sticky_sessions: bool = Field(
        False, description="send requests with the same X-SMG-Routing-Key header to the same engine"
    )
    route_to_ranks: bool = Field(
        False,
        description="choose among the data-parallel ranks of an engine too, so that prefixes stay in their L1",
    )
    model: str | None = Field(
        None,
        description="only the engines with this model are workers; default: all engines",
        examples=["/data/weights/Qwen3-32B"],
    )
    mixed_weights: bool = Field(
        False,
        description="let engines whose model differs serve under one name, as during a rollout of new weights",
    )
    engine_addresses: dict[UnitName, tuple[str, ...]] = Field(
        default_factory=dict,
        description="by node, further addresses of its engines; needed only for a node of 0.7.0 or a plugin's gateway",
        examples=[{"host-b": ["192.168.5.2"]}],
    )
    api_key_file: AbsolutePath | None = Field(
        None,
        description="file with the keys of the clients, one KEY or NAME: KEY a line; default: no key",
        examples=["/etc/kvtierd/gateway.key"],
    )
    tls_cert_file: AbsolutePath | None = Field(
        None,
        description="certificate chain (PEM) for HTTPS; default: plain HTTP",
        examples=["/etc/kvtierd/gateway-cert.pem"],
    )
    tls_key_file: AbsolutePath | None = Field(
        None, description="private key (PEM) of that certificate", examples=["/etc/kvtierd/gateway-key.pem"]
    )
    max_requests: int = Field(
        1024, ge=1, le=1_000_000, description="requests served at once; further ones wait in the queue"
    )
    queue_size: int = Field(
        1024,
        ge=0,
        le=1_000_000,
        description="requests that may wait beyond max_requests; then the longest line gets 429",
    )
    queue_timeout: Duration = Field(
        60.0, gt=0, description="how long a request of the longest line may wait there", examples=["60s"]
    )
    request_timeout: Duration = Field(
        1800.0,
        gt=0,
        description="how long each attempt of a request may take, including its stream",
        examples=["30m"],
    )
    max_body: Size = Field(
        32 * 1024**2, gt=0, description="largest request body; larger ones get status 413", examples=["32MiB"]
    )
    user: str | None = Field(
        None,
        description="user that runs the gateway and reads its key files; default: kvtier-gateway for a new gateway"
        " from the packages, else the user of kvtierd",
        examples=["kvtier-gateway"],
    )
    python: AbsolutePath | None = Field(
        None,
        description="Python interpreter for a plugin's gateway; default: kvtierd's own",
        examples=["/opt/router/bin/python"],
    )

    @model_validator(mode="after")
    def _check_host_and_tls(self) -> Self:
        """Raises ``ValueError`` if ``host`` is no IP address, or if only one of the two TLS files is set."""
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            raise ValueError(f"host {self.host!r} is not an IP address") from None
        if (self.tls_cert_file is None) != (self.tls_key_file is None):
            raise ValueError("HTTPS needs both tls_cert_file and tls_key_file")
        return self
