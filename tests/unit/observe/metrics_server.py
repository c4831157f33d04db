"""A server that answers scrapes."""

import asyncio
import contextlib
from pathlib import Path

from tests.support.waiting import until

METRICS = (Path(__file__).parents[2] / "fixtures" / "memcache" / "metrics-evicting.txt").read_bytes()


def http(body, length=None):
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (length or len(body)) + body


class Meta:
    """A MetaService's HTTP port that answers with what it is given, perhaps slowly."""

    def __init__(self):
        self.answer = http(METRICS)
        self.stalled = False
        self.asked = 0

    @contextlib.asynccontextmanager
    async def serve(self):
        server = await asyncio.start_server(self._answer, "127.0.0.1", 0)
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            server.close()

    async def _answer(self, reader, writer):
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                self.asked += 1
                writer.write(self.answer[:1])
                await until(lambda: not self.stalled)
                writer.write(self.answer[1:])
                await writer.drain()
        writer.close()
