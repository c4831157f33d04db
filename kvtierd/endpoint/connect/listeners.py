"""Binds listening sockets, and names the owner of a port that is in use."""

import errno
import socket

from kvtierd.endpoint.connect.process_lookup import describe_port_owner
from kvtierd.endpoint.targets import Address
from kvtierd.errors import EndpointError

BACKLOG = 512
PORT_TAKEN = "endpoint.port-taken"


def bind(address: Address) -> socket.socket:
    """Returns a non-blocking listening socket.

    Raises ``EndpointError``, with ``endpoint.port-taken`` when another process has the port.
    """
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    # With the protocol named, asyncio sets TCP_NODELAY on what it accepts; without, answers wait 40 ms for an ACK.
    listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address.host, address.port))
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        if error.errno != errno.EADDRINUSE:
            raise EndpointError(
                f"cannot listen on {address}: {error.strerror or error}", code="endpoint.listen"
            ) from error
        owner = describe_port_owner(address.port)
        raise EndpointError(
            f"port {address} is taken" + (f" by {owner}" if owner else ""),
            hint="stop that process, or change the port in [meta]",
            code=PORT_TAKEN,
        ) from error
    return listener
