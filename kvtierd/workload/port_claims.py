"""Shares out ports among the demos of one machine, which choose their ports long before they bind them.

A process claims a block of ports by binding an abstract unix socket that is named for it. Such a name belongs to the
network namespace, as a port does, holds against all users, and ends with the process.
"""

import collections
import itertools
import random
import socket
import threading

from kvtierd.errors import KvtierError

PORTS = range(20000, 32000)  # below the kernel's ephemeral range
BLOCK_PORTS = 32
MAX_CLAIMS = 8  # the ports of the blocks before them have long been bound


class PortClaims:
    """Hands out unused ports that no other instance, in any process, has handed out lately."""

    def __init__(self, ports: range = PORTS) -> None:
        self._ports = ports
        first_ports = ports[::BLOCK_PORTS]
        self._block_count = len(first_ports)
        self._first_ports = itertools.cycle(random.sample(first_ports, self._block_count))
        self._claims: collections.deque[socket.socket] = collections.deque()
        self._spare: list[int] = []
        self._lock = threading.Lock()

    def take(self) -> int:
        """Hands out an unused port, claiming a new block if needed. Raises ``KvtierError`` if no port is left."""
        with self._lock:
            for _ in range(self._block_count + 1):  # a block is tried in the round after its claim
                while self._spare:
                    port = self._spare.pop()
                    if _can_bind_port(port):
                        return port
                self._try_claim_block(next(self._first_ports))
        raise KvtierError(
            f"there are no free ports between {self._ports.start} and {self._ports.stop}", code="demo.ports"
        )

    def _try_claim_block(self, first_port: int) -> None:
        """Claims the block and makes its ports the spare ports, unless the block is already claimed.

        Releases the oldest claim beyond ``MAX_CLAIMS``.
        """
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0kvtierd-demo-ports-{first_port}")
        except OSError:  # the block is another's
            claim.close()
            return
        self._claims.append(claim)
        if len(self._claims) > MAX_CLAIMS:
            self._claims.popleft().close()
        self._spare = list(range(first_port, first_port + BLOCK_PORTS))


def _can_bind_port(port: int) -> bool:
    """Returns whether the TCP port can be bound on 127.0.0.1 now."""
    with socket.socket() as listener:
        try:
            listener.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
