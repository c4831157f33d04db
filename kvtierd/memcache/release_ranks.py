"""Makes the config store tell all clients to unmap the ranks that nobody holds (see docs/design/reuse-gate.md)."""

import asyncio
import contextlib
import ssl
from collections.abc import Collection

from kvtierd.memcache import store_messages as store
from kvtierd.memcache.framing import HANDSHAKE_ACCEPTED, HEADER_BYTES

RANK_SECONDS = 5.0
TLS_SETTLE_SECONDS = 0.05  # MemCache breaks a TLS connection whose first request comes at once
RETRY_SECONDS = 0.5  # until the store has dropped the failed connection, its rank counts as in use
TRIES = 10  # over TLS, two threads of the store garble about one reconnect in five
_PLAIN_TEXT_REASONS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")  # by the version of OpenSSL
_SEQUENCE = 0x7476_6B7F


async def release_free_ranks(
    host: str, port: int, world_size: int, tls: ssl.SSLContext | None = None, only: Collection[int] = ()
) -> None:
    """Has the config store tell all clients to unmap each unused rank, of ``only`` or else of all ranks.

    Connects as each rank, reports links to all others, and leaves. The store refuses a rank that is in use.

    Raises:
        OSError: the store cannot be reached or does not answer.
    """
    for rank in only or range(world_size):
        for tries_left in reversed(range(TRIES)):
            try:
                async with asyncio.timeout(RANK_SECONDS):
                    if tls is None or await _probe_rank_is_free(host, port, rank, tls):
                        await _release_rank(host, port, rank, world_size, tls)
                break
            except (OSError, EOFError, asyncio.LimitOverrunError) as error:
                if not tries_left or isinstance(error, ConnectionRefusedError):
                    raise ConnectionError(str(error)) from error
                await asyncio.sleep(RETRY_SECONDS)


async def _probe_rank_is_free(host: str, port: int, rank: int, tls: ssl.SSLContext) -> bool:
    """Connects to the config store as a new client with this rank, and returns whether the store accepts it.

    A reconnect would not tell, since a garbled answer to it looks like a refusal. Other failures are raised.
    """
    reader, writer = await asyncio.open_connection(host, port)
    with contextlib.closing(writer):
        writer.write(store.HELLO.pack(0, rank, store.UNSPECIFIED))
        try:
            await writer.start_tls(tls)
            await reader.readexactly(len(HANDSHAKE_ACCEPTED))
        except ssl.SSLError as error:
            if error.reason in _PLAIN_TEXT_REASONS:  # the store refuses in plain text
                return False
            raise
        await asyncio.sleep(TLS_SETTLE_SECONDS)
    await asyncio.sleep(TLS_SETTLE_SECONDS)  # for the store to free the rank again
    return True


async def _release_rank(host: str, port: int, rank: int, world_size: int, tls: ssl.SSLContext | None) -> None:
    """Reconnects as this rank, reports links to all other ranks and leaves, so that the clients unmap the rank.

    Without TLS, returns early if the store refuses because the rank is in use.
    """
    reader, writer = await asyncio.open_connection(host, port)
    with contextlib.closing(writer):
        writer.write(store.HELLO.pack(1, rank, store.UNSPECIFIED))
        if tls is not None:
            await writer.start_tls(tls)
        answer = await reader.read(len(HANDSHAKE_ACCEPTED))
        if tls is not None:  # the answer may be garbled, so the caller has probed the rank instead
            await asyncio.sleep(TLS_SETTLE_SECONDS)
        elif answer != HANDSHAKE_ACCEPTED:
            return  # the rank is in use
        peers = set(range(world_size)) - {rank}
        for frame in (
            store.encode_link_report(rank, store.encode_empty_provider(rank), peers, store.LINK_CONNECTED, 0),
            store.StoreMessage(store.GET_PREFIX, (b"kvtierd/",), sequence=_SEQUENCE).encode(),
        ):
            writer.write(frame[:HEADER_BYTES])  # the store overlooks the rest of a TLS record
            writer.write(frame[HEADER_BYTES:])
        await reader.readuntil(_SEQUENCE.to_bytes(4, "little"))  # so the report has been read
