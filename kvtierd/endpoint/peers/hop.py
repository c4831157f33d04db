"""The handshake between two endpoints that precedes a client's bytes. Pure.

All hops use one port, with ALPN ``kvtierd-hop/1``. The client's node connects and sends one hello. The master's
endpoint replies once and closes unless the verdict is ``ACCEPTED``. After that the connection carries the traffic
between the client and the MetaService (or its config store) unchanged.

A hello is 152 bytes, big-endian: magic ``kvth``, version u8 (1), port u8 (1 meta, 2 config store), flags u16 (1:
the client had joined before; 2: a health check without a client), epoch u64, connection generation u64, cluster and
node as UTF-8 in 64 zero-padded bytes each. A reply is 32 bytes: magic ``kvta``, version u8, verdict u8, two zero
bytes, the replying side's epoch u64, instance id u64, connection generation u64.

The *instance id* changes with the MetaService process; lookups then wait for a purge. The *connection generation*
changes when all links to the MetaService break together (the master's endpoint restarted or cut them).

Measured on MemCache 1.3.0: when one memory provider's link breaks, the config store notifies all other ranks, which
release its memory permanently. If that process reconnects, the MetaService fills its segment with values that
nobody can write or read. When all links break at once, nobody is notified and the pool keeps working. So the hello
carries the generation of a provider's last link, and a provider that reconnects within the same generation is
*fenced*.
"""

import dataclasses
import enum
import struct

ALPN = "kvtierd-hop/1"
VERSION = 1
MAX_EPOCH = 2**63 - 1
_HELLO = struct.Struct("!4sBBHQQ64s64s")
_ANSWER = struct.Struct("!4sBBHQQQ")
HELLO_BYTES = _HELLO.size
ANSWER_BYTES = _ANSWER.size
_HELLO_MAGIC = b"kvth"
_ANSWER_MAGIC = b"kvta"
_JOINED = 1
_HEALTH_CHECK = 2


class Port(enum.IntEnum):
    """Which of the two ports of a MetaService."""

    META = 1
    CONFIG_STORE = 2


class HopVerdict(enum.IntEnum):
    """The result of a hello. The names, in lower case, are the reasons in ``status``."""

    ACCEPTED = 0
    STALE_EPOCH = 1  # the connecting side has an older epoch
    DEPOSED = 2  # the accepting side is a former master
    NOT_MASTER = 3  # it has no local MetaService, and hops are never chained
    META_GONE = 4  # it is master and its MetaService is gone
    META_SILENT = 5  # it is master and its MetaService does not answer, or was not asked yet
    OTHER_CLUSTER = 6
    UNKNOWN_PEER = 7  # not listed, or the certificate is somebody else's
    NOT_ADMITTED = 8  # a new client, and survivors come first
    TOO_MANY = 9
    OTHER_VERSION = 10
    LATE_RETURN = 11  # a memory provider reconnecting in the same connection generation

    @property
    def reason(self) -> str:
        """The verdict's name for logs and the status, such as ``stale-epoch``."""
        return self.name.lower().replace("_", "-")


class HopProtocolError(ValueError):
    """The bytes are not a hello or an answer. The text is a reason for ``status``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Hello:
    """The connecting endpoint's request. With ``connection_generation`` 0 the client is never fenced."""

    port: Port
    epoch: int
    cluster: str
    node: str
    connection_generation: int = 0
    joined: bool = False
    health_check: bool = False

    def encode(self) -> bytes:
        flags = _JOINED * self.joined | _HEALTH_CHECK * self.health_check
        # ``pack`` would silently cut a name at 64 bytes. ``parse_config`` allows 63 at most.
        names = self.cluster.encode(), self.node.encode()
        return _HELLO.pack(
            _HELLO_MAGIC, VERSION, self.port, flags, self.epoch, self.connection_generation, *names
        )

    @classmethod
    def decode(cls, data: bytes) -> Hello:
        """Parses a hello. Raises ``HopProtocolError`` with ``not-hop`` or ``other-version``."""
        if not _HELLO_MAGIC.startswith(data[:4]) or len(data) != HELLO_BYTES:
            raise HopProtocolError("not-hop")
        _, version, port, flags, epoch, connection_generation, cluster, node = _HELLO.unpack(data)
        if version != VERSION:
            raise HopProtocolError("other-version")
        try:
            return cls(
                Port(port),
                epoch,
                cluster.rstrip(b"\0").decode(),
                node.rstrip(b"\0").decode(),
                connection_generation=connection_generation,
                joined=bool(flags & _JOINED),
                health_check=bool(flags & _HEALTH_CHECK),
            )
        except ValueError:
            raise HopProtocolError("not-hop") from None


@dataclasses.dataclass(frozen=True, slots=True)
class HopReply:
    """The reply to a hello. ``verdict`` is a plain number, since a newer peer may send an unknown one."""

    verdict: int
    epoch: int
    instance_id: int = 0
    connection_generation: int = 0

    def encode(self) -> bytes:
        return _ANSWER.pack(
            _ANSWER_MAGIC, VERSION, self.verdict, 0, self.epoch, self.instance_id, self.connection_generation
        )

    @classmethod
    def decode(cls, data: bytes) -> HopReply:
        """Parses a reply of any version. Raises ``HopProtocolError`` for a wrong length or magic."""
        if len(data) != ANSWER_BYTES or not data.startswith(_ANSWER_MAGIC):
            raise HopProtocolError("not-hop")
        # The version is ignored, so that an ``OTHER_VERSION`` from another version can be read.
        _, _, verdict, _, epoch, instance_id, connection_generation = _ANSWER.unpack(data)
        return cls(verdict, epoch, instance_id, connection_generation)

    @property
    def reason(self) -> str:
        """The verdict's name, such as ``stale-epoch``, or ``verdict-N`` for an unknown number."""
        try:
            return HopVerdict(self.verdict).reason
        except ValueError:
            return f"verdict-{self.verdict}"
