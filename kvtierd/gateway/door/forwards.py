"""Opens ports of engines on loopback at the door's address too, in plain TCP. Only the packet filter guards them."""

import asyncio
import contextlib
from collections.abc import Set as AbstractSet
from typing import Final

from kvtierd.gateway.relay.followed_file import POLL_SECONDS
from kvtierd.gateway.relay.link import CONNECT_SECONDS, notice_silence
from kvtierd.gateway.relay.listening import BACKLOG

_LOOPBACK: Final = "127.0.0.1"
_READ_BYTES: Final = 256 * 1024


class Forwards:
    """Listens on the ports that the roster names.

    Attributes:
        connections: The tasks of the open ones. They outlast their port.
    """

    def __init__(self, host: str) -> None:
        self.connections: set[asyncio.Task[None]] = set()
        self._host = host
        self._listening: dict[tuple[int, str], asyncio.Task[None]] = {}

    def follow(self, wanted: AbstractSet[tuple[int, str]]) -> None:
        for forward in self._listening.keys() - wanted:
            self._listening.pop(forward).cancel()
        for port, run in wanted - self._listening.keys():
            self._listening[port, run] = asyncio.create_task(self._listen(port))

    async def wait_briefly(self) -> None:
        """Lets the ports open whose engines listen already."""
        if self._listening:
            await asyncio.sleep(POLL_SECONDS)

    async def _listen(self, port: int) -> None:
        while (server := await self._try_to_listen(port)) is None:  # noqa: ASYNC110 - only a try tells
            await asyncio.sleep(POLL_SECONDS)
        with contextlib.closing(server):
            await asyncio.Event().wait()

    async def _try_to_listen(self, port: int) -> asyncio.Server | None:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.create_task(_carry(reader, writer, port))
            self.connections.add(task)
            task.add_done_callback(self.connections.discard)

        try:
            # The engine first: one that listens on all addresses could not start if this door had the port.
            _, writer = await _connect(port)
            writer.close()
            # With the port shared, the next door has it before this one gives it up.
            return await asyncio.start_server(accept, self._host, port, reuse_port=True, backlog=BACKLOG)
        except OSError:
            return None


async def _connect(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    async with asyncio.timeout(CONNECT_SECONDS):
        return await asyncio.open_connection(_LOOPBACK, port)


async def _carry(from_caller: asyncio.StreamReader, to_caller: asyncio.StreamWriter, port: int) -> None:
    with contextlib.closing(to_caller), contextlib.suppress(OSError):
        notice_silence(to_caller.transport)
        from_engine, to_engine = await _connect(port)
        await asyncio.gather(_copy(from_caller, to_engine), _copy(from_engine, to_caller))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Closes the other connection at the end, which ends the opposite copy too."""
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while (data := await reader.read(_READ_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
