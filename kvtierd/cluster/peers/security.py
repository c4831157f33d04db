"""The TLS interface used by the peer server and links; ``certificates.tls.PeerTls`` implements it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import grpc


class PeerSecurity(Protocol):
    """The authentication of this node and of its callers. The methods raise ``ClusterError``."""

    @property
    def generation(self) -> int:
        """A counter that rises when the certificate files are reloaded; an open channel keeps its old certificate."""
        ...

    @property
    def handshakes(self) -> int:
        """The number of TLS handshakes begun at the server's port; 0 without TLS."""
        ...

    def add_port(self, server: grpc.aio.Server, address: str) -> int:
        """Binds the server to ``host:port`` and returns the bound port."""
        ...

    def channel(self, peer: str, *, options: Sequence[tuple[str, Any]] = ()) -> grpc.aio.Channel:
        """Opens an authenticated channel to a configured peer."""
        ...

    def identify(self, auth_context: Mapping[str, Iterable[bytes]], claimed: str = "") -> str:
        """Authenticates a caller and returns its peer name.

        Raises unless it is listed and matches any ``claimed`` name.
        """
        ...
