"""Keeps a reconnected client from using the memory of a provider that was replaced. Pure.

The config store does not tell such a client what it missed, and describes a rank's next process just like the last
(see docs/recovery.md). So each provider's endpoint writes the rank's *owner* into the store. A client's endpoint reads
the owners after a reconnect and before each "add rank". Where one has changed, it has the client remove the rank and
the store introduce it again. No other rank may be removed: the client may be copying from it.

A new store has no owner for a rank until its provider has reconnected. A client that may have missed something waits for
these *absent* providers, and releases the ranks of those that do not come.
"""

from __future__ import annotations

import re

from kvtierd.memcache import store_messages as store
from kvtierd.memcache.framing import HANDSHAKE_ACCEPTED, HEADER, HEADER_BYTES, MAX_BODY_BYTES

REQUEST_ID = b"kvtierd\x7f"  # the acknowledgement repeats it; the config store ignores that message
READ_SEQUENCE, WRITE_SEQUENCE = 0xFFFF_FFF0, 0xFFFF_FFF1  # clients count from 0
KEY_PREFIX = b"kvtierd/owner/"
RELEASED = "-"  # in place of an owner, and unlike any
_ENTRY = re.compile(KEY_PREFIX + rb"(\d{1,4}) (joined|reconnected|client) ([\w.]{0,40})")


class RankReuseGuard:
    """Filters one config-store connection into ``to_client`` and ``to_server``. Unknown bytes pass unchanged.

    Args:
        identity: Names the client's process; "" if it is not known.
        owners: By rank, the only process whose memory the client can have mapped. Updated in place.
        joins: How often the process has joined. With each further time it brings new memory and is a new owner.
        withheld: The client gets misses, because it may have missed something.
    """

    def __init__(
        self, identity: str, owners: dict[int, str], joins: int = 0, *, withheld: bool = False
    ) -> None:
        self.to_client = bytearray()
        self.to_server = bytearray()
        self.joins = joins
        self.joined_rank: int | None = None  # the one it has asked for on this connection
        self.left = False  # the client has given up its rank
        # Mapped ranks for which this store has not shown an owner.
        self.absent = {rank for rank, owner in owners.items() if owner != RELEASED}
        self._identity = identity
        self._owners = owners
        self._from_client = bytearray()
        self._from_server = bytearray()
        self._rank: int | None = None  # of the handshake
        self._accepted = self._transparent = self._verified = self._reading = self._mapping = False
        self._first_check = bool(owners)
        self._awaits_absent = withheld
        self._overdue = False
        self._description = b""  # from the client's report, which it sends only after a reconnect
        self._held: list[bytes] = []  # an addition and the frames behind it
        self._checked_frames = 0  # those that arrived before the owners did
        self._releasing: dict[int, str] = {}
        self._missed: set[int] = set()

    @property
    def up_to_date(self) -> bool:
        """Whether the client may use the pool."""
        return not self._owners or (self._verified and not self._mapping and not self._awaits_absent)

    def check(self, *, withhold: bool = False) -> None:
        """Reads the owners again. ``withhold``: the client may have missed something, and must wait for the result."""
        self._verified &= not withhold
        self._mapping = False  # a rank that has left again is never introduced
        if self._owners:
            self._read_owners()

    def look_for_absent(self, *, overdue: bool) -> None:
        """Reads the owners again. ``overdue``: every provider has had the time to reconnect."""
        self._overdue = overdue
        if not self._first_check:
            self._read_owners()

    def from_client(self, data: bytes) -> None:
        buffer = self._from_client
        buffer += data
        self._transparent |= self._rank is None and any(buffer[:4])  # not the known handshake
        if self._rank is None and not self._transparent:
            if len(buffer) < store.HELLO.size:
                return
            self._rank = store.HELLO.unpack_from(buffer)[1]
            self.to_server += buffer[: store.HELLO.size]
            del buffer[: store.HELLO.size]
        while frame := self._next_frame(buffer):
            message = store.decode(frame)
            if message.operation == store.JOIN and self._rank == store.UNSPECIFIED:
                self.joins = self.joins + 1
                self.joined_rank = message.rank
            if message.operation in (store.JOIN, store.REPORT):
                self._write_owner(message)
            self.to_server += frame
            if message.operation == store.REPORT:
                self._description = message.values[0]
                self._read_owners()
            elif message.operation == store.LEAVE:
                self.left = True
            elif message.operation == store.CONNECT_ACK:
                self._mapping = False
            elif message.request_id == REQUEST_ID and self._releasing:
                replaced = set(self._releasing.values()) != {RELEASED}
                self._mapping |= replaced and (self._first_check or self._awaits_absent)
                self._finish_check()

    def from_server(self, data: bytes) -> None:
        buffer = self._from_server
        buffer += data
        if not (self._accepted or self._transparent):
            if len(buffer) < len(HANDSHAKE_ACCEPTED):
                return
            self._accepted = self._rank is not None and buffer.startswith(HANDSHAKE_ACCEPTED)
            self._transparent = not self._accepted
            self.to_client += buffer[: len(HANDSHAKE_ACCEPTED)]
            del buffer[: len(HANDSHAKE_ACCEPTED)]
        while frame := self._next_frame(buffer):
            message = store.decode(frame)
            if message.sequence == READ_SEQUENCE:
                self._compare_owners(message)
            elif message.sequence == WRITE_SEQUENCE:
                continue
            elif self._held or store.added_ranks(message):
                self._held.append(frame)
                self._transparent = sum(map(len, self._held)) > MAX_BODY_BYTES
                self._read_owners()
            else:
                self.to_client += frame

    def _next_frame(self, buffer: bytearray) -> bytes:
        end = HEADER_BYTES + (HEADER.unpack_from(buffer)[2] if len(buffer) >= HEADER_BYTES else 0)
        if self._transparent or end > HEADER_BYTES + MAX_BODY_BYTES:
            self._transparent = True
            self._verified = False
            self.to_client += b"".join(self._held) + self._from_server
            self.to_server += self._from_client
            for passed in (self._held, self._from_server, self._from_client):
                passed.clear()
        frame = bytes(buffer[:end]) if end <= len(buffer) else b""
        del buffer[: len(frame)]
        return frame

    def _write_owner(self, message: store.StoreMessage) -> None:
        how = "joined" if message.operation == store.JOIN else "reconnected"
        how = how if message.values[0].endswith(store.PROVIDER_ROLE) else "client"
        owner = f"{self._identity}.{self.joins}" if self.joins > 1 else self._identity
        key = KEY_PREFIX + b"%d" % message.rank
        value = f"{how} {owner}".encode()
        self.to_server += store.StoreMessage(store.SET, (key,), (value,), sequence=WRITE_SEQUENCE).encode()

    def _read_owners(self) -> None:
        if self._accepted and not (self._reading or self._releasing or self._transparent):
            self._reading = True
            self.to_server += store.StoreMessage(
                store.GET_PREFIX, (KEY_PREFIX,), sequence=READ_SEQUENCE
            ).encode()

    def _compare_owners(self, reply: store.StoreMessage) -> None:
        self._reading, self._checked_frames = False, len(self._held)
        added = {rank for frame in self._held for rank in store.added_ranks(store.decode(frame))}
        current = dict.fromkeys(added, ("joined", ""))  # unless they have written an owner
        for entry in zip(reply.keys, reply.values, strict=False):
            if match := _ENTRY.fullmatch(b" ".join(entry)):
                current[int(match[1])] = match[2].decode(), match[3].decode()
        self.absent -= {*current, self._rank}
        if self._first_check:  # the provider of an older endpoint writes no owner, and may have been replaced
            self._releasing = {rank: "" for rank, owner in self._owners.items() if not owner}
        if self._overdue and self._awaits_absent:
            self._releasing |= dict.fromkeys(self._awaited(), RELEASED)
        if self._overdue:  # a rank without an owner may be in use all the same
            unnamed = {rank for rank in self.absent if not self._owners[rank]}
            self._missed, self.absent = self._missed | unnamed, self.absent - unnamed
        for rank, (how, owner) in current.items():
            known = self._owners.get(rank)
            if how == "client" or known == owner:
                continue
            replaced = known or rank in self._releasing or how == "joined"
            if replaced and self._rank not in (store.UNSPECIFIED, rank):
                self._releasing[rank] = owner
            else:
                self._owners[rank] = owner
        if self._releasing:  # additions wait, because the client runs queued ones before queued removals
            self._missed |= self._releasing.keys() - added
            self.to_client += store.removal(self._rank or 0, self._releasing, REQUEST_ID)
        else:
            self._finish_check()

    def _awaited(self) -> list[int]:
        return [rank for rank in self.absent if self._owners[rank] not in ("", RELEASED)]

    def _finish_check(self) -> None:
        self._owners.update(self._releasing)
        self._awaits_absent &= bool(self._awaited())
        self._releasing = {}
        self._verified = True
        self._first_check = False
        if self._missed and self._description:
            self.to_server += store.link_report(
                self._rank or 0, self._description, self._missed, store.LINK_WANTED, WRITE_SEQUENCE
            )
            self._missed = set()
        self.to_client += b"".join(self._held[: self._checked_frames])
        del self._held[: self._checked_frames]
        if self._held:
            self._read_owners()
