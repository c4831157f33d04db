"""Keeps a reconnected client from using the memory of a provider that was replaced. Pure.

The config store does not tell such a client what it missed, and describes a rank's next process just like the last
(docs/design/proof-no-wrong-bytes.md). So each provider's endpoint writes the rank's *owner* into the store. A client's
endpoint reads the owners after a reconnect and before each "add rank". Where one has changed, it has the client remove
the rank and the store introduce it again. No other rank may be removed: the client may be copying from it.

A new store has no owner for a rank until its provider has reconnected. A client that may have missed something waits for
these *absent* providers, and releases the ranks of those that do not come.

One *check* has these steps:

1. ``_request_owners`` asks the store. An "add rank" and all frames behind it are held back from the client.
2. ``_handle_owners_reply`` takes the reply, and tells the client to remove the ranks whose owner has changed.
3. The client acknowledges the removal, if there was one.
4. ``_finish_check`` records the owners, asks the store to introduce the ranks again and passes the held frames on.

The MetaService grants a new provider's memory without waiting for all that. So from step 2 on the client may not use the
pool: its copies would go to the old memory, or to none. That wait ends when the client has mapped the new memory, or at the
next check after the removal, since a rank that has left again is never mapped.
"""

import enum
import re

from kvtierd.memcache import store_messages as store
from kvtierd.memcache.framing import HANDSHAKE_ACCEPTED, HEADER, HEADER_BYTES, MAX_BODY_BYTES

REQUEST_ID = b"kvtierd\x7f"  # the acknowledgement repeats it; the config store ignores that message
# These mark the endpoint's requests, whose replies the client must not get. Clients count from 0.
READ_SEQUENCE = 0xFFFF_FFF0
WRITE_SEQUENCE = 0xFFFF_FFF1
OWNER_KEY_PREFIX = b"kvtierd/owner/"
RELEASED = "-"  # stands for the owner of a removed rank; no real owner has this name
_ENTRY = re.compile(OWNER_KEY_PREFIX + rb"(\d{1,4}) (joined|reconnected|client) ([\w.]{0,40})")


class _OwnerKind(enum.StrEnum):
    """The first word of an owner's entry in the store."""

    JOINED = "joined"  # a provider that brought new memory
    RECONNECTED = "reconnected"  # a provider that kept its memory
    CLIENT = "client"  # it provides no memory


def _parse_owner_entries(reply: store.StoreMessage) -> dict[int, tuple[_OwnerKind, str]]:
    """Returns the kind and name of each rank's owner. Malformed entries are left out."""
    entries = {}
    for key_and_value in zip(reply.keys, reply.values, strict=False):
        match = _ENTRY.fullmatch(b" ".join(key_and_value))
        if match:
            rank, kind, owner = match.groups()
            entries[int(rank)] = (_OwnerKind(kind.decode()), owner.decode())
    return entries


class RankReuseGuard:
    """Filters one config-store connection into ``to_client`` and ``to_server``. Unknown bytes pass unchanged.

    Args:
        process_name: Names the client's process; "" if it is not known.
        owners: By rank, the only process whose memory the client can have mapped. Updated in place.
        joins: How often the process has joined. With each further time it brings new memory and is a new owner.
        withheld: The client gets misses, because it may have missed something.
    """

    def __init__(
        self, process_name: str, owners: dict[int, str], joins: int = 0, *, withheld: bool = False
    ) -> None:
        self.to_client = bytearray()
        self.to_server = bytearray()
        self.joins = joins
        self.joined_rank: int | None = None  # the one it has asked for on this connection
        self.left = False  # the client has given up its rank
        self.is_accepted = False  # the store has accepted the handshake
        # Mapped ranks for which this store has not shown an owner.
        self.absent = {rank for rank, owner in owners.items() if owner != RELEASED}
        self._process_name = process_name
        self._owners = owners
        self._from_client = bytearray()
        self._from_server = bytearray()
        self._rank: int | None = None  # of the handshake
        self._transparent = False  # the stream cannot be filtered, and passes unchanged from now on
        self._verified = False  # a check has finished since the client last may have missed something
        self._reading = False  # a request for the owners is unanswered
        self._mapping = False  # the client has yet to map a new owner's memory
        self._first_check = bool(owners)  # the first check after a reconnect is not finished
        self._awaits_absent = withheld
        self._overdue = False  # every provider has had the time to reconnect
        self._description = b""  # from the client's report, which it sends only after a reconnect
        self._delayed_frames: list[bytes] = []  # an addition and the frames behind it
        self._checked_frames = 0  # those that arrived before the owners did
        self._releasing: dict[int, str] = {}  # the ranks that the client is removing, with their next owners
        self._missed_ranks: set[int] = set()  # the ranks that the store must introduce again

    @property
    def awaits_answer(self) -> bool:
        """Whether the store has yet to answer the client's handshake."""
        return not (self.is_accepted or self._transparent)

    @property
    def is_replacing_memory(self) -> bool:
        """Whether the client has yet to unmap a replaced provider's memory, or to map its successor's."""
        for rank, next_owner in self._releasing.items():
            has_old_memory = self._owners.get(rank, RELEASED) != RELEASED
            has_successor = next_owner != RELEASED
            if has_old_memory and has_successor:
                return True
        return self._mapping

    @property
    def is_up_to_date(self) -> bool:
        """Whether the client's mapped ranks are known to be current, so that the client may use the pool.

        True if no owner is known. Otherwise a check must have finished, with no memory being replaced and no absent
        provider awaited.
        """
        return not self._owners or (
            self._verified and not self.is_replacing_memory and not self._awaits_absent
        )

    def begin_check(self, *, withhold: bool = False) -> None:
        """Requests the ranks' owners again, if any are known, and stops waiting for the client to map memory.

        ``withhold``: the client may have missed something, and must wait for the result.
        """
        if withhold:
            self._verified = False
        self._mapping = False  # a rank that has left again is never introduced
        if self._owners:
            self._request_owners()

    def check_absent_providers(self, *, overdue: bool) -> None:
        """Requests the ranks' owners again, unless the first check is unfinished.

        ``overdue``: every provider has had the time to reconnect, so the reply gives up the absent ones.
        """
        self._overdue = overdue
        if not self._first_check:
            self._request_owners()

    def feed_from_client(self, data: bytes) -> None:
        """Passes the client's bytes to ``to_server``, and tracks its joins, leaving and acknowledgements.

        Writes the rank's owner before a join or a report, and requests all owners after a report.
        """
        buffer = self._from_client
        buffer += data
        unknown_handshake = self._rank is None and any(buffer[:4])
        if unknown_handshake:
            self._transparent = True
        if self._rank is None and not self._transparent:
            if len(buffer) < store.HELLO.size:
                return
            self._rank = store.HELLO.unpack_from(buffer)[1]
            self.to_server += buffer[: store.HELLO.size]
            del buffer[: store.HELLO.size]
        while frame := self._take_frame(buffer):
            message = store.decode(frame)
            if message.operation == store.JOIN and self._rank == store.UNSPECIFIED:
                self.joins += 1
                self.joined_rank = message.rank
            if message.operation in (store.JOIN, store.REPORT):
                # The owner goes first, so that it is in the store before others hear of the rank.
                self._write_owner(message)
            self.to_server += frame
            if message.operation == store.REPORT:
                self._description = message.values[0]
                self._request_owners()
            elif message.operation == store.LEAVE:
                self.left = True
            elif message.operation == store.CONNECT_ACK:
                self._mapping = False
            elif message.request_id == REQUEST_ID and self._releasing:
                self._on_removal_acknowledged()

    def _on_removal_acknowledged(self) -> None:
        """Finishes the check, and notes whether the client still has to map a new owner's memory."""
        has_new_owner = any(owner != RELEASED for owner in self._releasing.values())
        catching_up = self._first_check or self._awaits_absent
        if self.is_replacing_memory or (has_new_owner and catching_up):
            self._mapping = True
        self._finish_check()

    def feed_from_server(self, data: bytes) -> None:
        """Passes the store's bytes to ``to_client``, and consumes the replies to the guard's own requests.

        An "add rank" and the frames behind it are delayed until the owners are checked.
        """
        buffer = self._from_server
        buffer += data
        if self.awaits_answer:
            if len(buffer) < len(HANDSHAKE_ACCEPTED):
                return
            self.is_accepted = self._rank is not None and buffer.startswith(HANDSHAKE_ACCEPTED)
            self._transparent = not self.is_accepted
            self.to_client += buffer[: len(HANDSHAKE_ACCEPTED)]
            del buffer[: len(HANDSHAKE_ACCEPTED)]
        while frame := self._take_frame(buffer):
            message = store.decode(frame)
            if message.sequence == READ_SEQUENCE:
                self._handle_owners_reply(message)
            elif message.sequence == WRITE_SEQUENCE:
                continue
            elif self._delayed_frames or store.added_ranks(message):
                self._delayed_frames.append(frame)
                self._transparent = sum(map(len, self._delayed_frames)) > MAX_BODY_BYTES
                self._request_owners()
            else:
                self.to_client += frame

    def _take_frame(self, buffer: bytearray) -> bytes:
        """Removes and returns a whole frame from the buffer; empty if there is none, or filtering has ended.

        An oversized frame ends the filtering. From then on, all buffered bytes of both sides are passed on.
        """
        body_bytes = 0
        if len(buffer) >= HEADER_BYTES:
            _, _, body_bytes, _, _ = HEADER.unpack_from(buffer)
        end = HEADER_BYTES + body_bytes
        if self._transparent or body_bytes > MAX_BODY_BYTES:
            self._transparent = True
            self._verified = False
            self.to_client += b"".join(self._delayed_frames) + self._from_server
            self.to_server += self._from_client
            for passed in (self._delayed_frames, self._from_server, self._from_client):
                passed.clear()
        frame = bytes(buffer[:end]) if end <= len(buffer) else b""
        del buffer[: len(frame)]
        return frame

    def _write_owner(self, message: store.StoreMessage) -> None:
        """Queues the request that stores this client's process as the owner of the message's rank."""
        if not message.values[0].endswith(store.PROVIDER_ROLE):
            kind = _OwnerKind.CLIENT
        elif message.operation == store.JOIN:
            kind = _OwnerKind.JOINED
        else:
            kind = _OwnerKind.RECONNECTED
        owner = f"{self._process_name}.{self.joins}" if self.joins > 1 else self._process_name
        key = OWNER_KEY_PREFIX + b"%d" % message.rank
        value = f"{kind} {owner}".encode()
        self.to_server += store.StoreMessage(store.SET, (key,), (value,), sequence=WRITE_SEQUENCE).encode()

    def _request_owners(self) -> None:
        """Queues a request for all ranks' owners, if the accepted stream is filtered and no check is under way."""
        check_under_way = self._reading or self._releasing
        if self.is_accepted and not check_under_way and not self._transparent:
            self._reading = True
            self.to_server += store.StoreMessage(
                store.GET_PREFIX, (OWNER_KEY_PREFIX,), sequence=READ_SEQUENCE
            ).encode()

    def _handle_owners_reply(self, reply: store.StoreMessage) -> None:
        """Tells the client to remove the ranks whose owners have changed or are overdue, or else finishes the check."""
        self._reading = False
        # The reply covers only the frames that came before it. An addition that arrives while the client
        # is removing ranks may have a newer owner, so it stays held for the next check.
        self._checked_frames = len(self._delayed_frames)
        added = {rank for frame in self._delayed_frames for rank in store.added_ranks(store.decode(frame))}
        # An added rank without an entry counts as a new provider without a name.
        entries = dict.fromkeys(added, (_OwnerKind.JOINED, ""))
        entries.update(_parse_owner_entries(reply))
        self.absent -= {*entries, self._rank}
        if self._first_check:  # a provider without a named owner may have been replaced
            self._releasing = {rank: "" for rank, owner in self._owners.items() if not owner}
        if self._overdue:
            self._give_up_on_absent()
        for rank, (kind, owner) in entries.items():
            self._update_owner(rank, kind, owner)
        if self._releasing:  # additions wait, because the client runs queued ones before queued removals
            # Not a rank without an owner: if its provider has connected but not described itself yet, the client's
            # attempt to map it would fail, and the store would repeat that only after 2 s.
            owned = {rank for rank, owner in self._releasing.items() if owner != RELEASED}
            self._missed_ranks |= owned - added
            self.to_client += store.encode_removal(self._rank or 0, self._releasing, REQUEST_ID)
        else:
            self._finish_check()

    def _update_owner(self, rank: int, kind: _OwnerKind, owner: str) -> None:
        """Records a rank's new owner, or marks the rank for removal if the client may have older memory mapped.

        Ignores an owner that is unchanged or provides no memory. Only a reconnected client removes ranks, and never its
        own.
        """
        previous_owner = self._owners.get(rank)
        if kind is _OwnerKind.CLIENT or previous_owner == owner:
            return
        may_be_replaced = bool(previous_owner) or rank in self._releasing or kind is _OwnerKind.JOINED
        client_reconnected = self._rank != store.UNSPECIFIED
        if may_be_replaced and client_reconnected and rank != self._rank:
            self._releasing[rank] = owner
        else:
            self._owners[rank] = owner

    def _give_up_on_absent(self) -> None:
        """Marks the awaited absent ranks for removal, and those without a named owner for a new introduction."""
        if self._awaits_absent:
            self._releasing |= dict.fromkeys(self._awaited_ranks(), RELEASED)
        # A provider that writes no owner may be back all the same, so its rank is asked for again.
        unnamed = {rank for rank in self.absent if not self._owners[rank]}
        self._missed_ranks = self._missed_ranks | unnamed
        self.absent = self.absent - unnamed

    def _awaited_ranks(self) -> list[int]:
        """Returns the absent ranks whose providers will write an owner when they reconnect."""
        return [rank for rank in self.absent if self._owners[rank] not in ("", RELEASED)]

    def _finish_check(self) -> None:
        """Records the new owners, asks the store to introduce missed ranks, and passes the checked frames on.

        Begins another check if further frames are delayed.
        """
        self._owners.update(self._releasing)
        if not self._awaited_ranks():
            self._awaits_absent = False
        self._releasing = {}
        self._verified = True
        self._first_check = False
        if self._missed_ranks and self._description:
            self.to_server += store.encode_link_report(
                self._rank or 0, self._description, self._missed_ranks, store.LINK_WANTED, WRITE_SEQUENCE
            )
            self._missed_ranks = set()
        self.to_client += b"".join(self._delayed_frames[: self._checked_frames])
        del self._delayed_frames[: self._checked_frames]
        if self._delayed_frames:
            self._request_owners()
