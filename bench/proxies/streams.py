"""Mock engines that answer at once, and streams whose tokens the benchmark sends step by step."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

from bench.proxies.wire import Client, EngineConnection, encode_chat, in_time, serve_engine

ENGINES = 4
_HELD_USER = "held"
_OPENED_AT_ONCE = 100


class MockEngines:
    """A step's tokens follow the arrival of the last step's, so a slow gateway cannot gain by merging events."""

    def __init__(self) -> None:
        self.ports: list[int] = []
        self._held: list[EngineConnection] = []  # through the gateway that was last asked to hold some
        self._missing_tokens = 0
        self._have_all_come = asyncio.Event()

    async def start(self) -> None:
        self.ports = [await serve_engine(self._answer) for _ in range(ENGINES)]

    @contextlib.asynccontextmanager
    async def hold_streams(self, port: int, count: int) -> AsyncIterator[Sequence[EngineConnection]]:
        """Keeps so many streams open through the gateway at that port."""
        clients = [await Client.connect(port) for _ in range(count)]
        held = self._held = []
        ends = []
        for number, client in enumerate(clients, 1):
            client.on_tokens = self._count_tokens
            self._missing_tokens += 1
            ends.append(
                client.chat(encode_chat([{"role": "user", "content": f"{number}?"}], user=_HELD_USER))
            )
            if number % _OPENED_AT_ONCE == 0 or number == count:
                await self._wait_for_tokens()
        yield held
        for connection in held:
            connection.send_end()
        statuses = await in_time(asyncio.gather(*ends))
        assert set(statuses) == {200}, statuses
        for client in clients:
            client.close()

    async def step(self, held: Sequence[EngineConnection]) -> None:
        """Sends a token on each of these streams, and waits until the clients have them."""
        self._missing_tokens = len(held)
        for connection in held:
            connection.send_token()
        await self._wait_for_tokens()

    def _answer(self, connection: EngineConnection) -> None:
        if _HELD_USER.encode() not in connection.body_start:
            connection.send_whole_stream()
            return
        connection.send_head()
        connection.send_token()
        self._held.append(connection)

    def _count_tokens(self, tokens: int) -> None:
        self._missing_tokens -= tokens
        if not self._missing_tokens:
            self._have_all_come.set()

    async def _wait_for_tokens(self) -> None:
        self._have_all_come.clear()
        await in_time(self._have_all_come.wait())
