"""The endpoint's reference: a relay on the same event loop that only copies bytes.

``python -m bench.bare_relay PORT TARGET_PORT [CERTIFICATE KEY]``; with the last two, its clients speak TLS.
"""

import asyncio
import ssl
import sys

import uvloop

_buffer = memoryview(bytearray(256 * 1024))


class Side(asyncio.BufferedProtocol):
    """Writes what it receives to the other side, or keeps it until that is connected."""

    def __init__(self, other: asyncio.Transport | None = None) -> None:
        self.other = other
        self.early = b""

    def get_buffer(self, sizehint: int) -> memoryview:
        return _buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self.other is None:
            self.early += _buffer[:nbytes]
        else:
            self.other.write(bytes(_buffer[:nbytes]))

    def connection_lost(self, exc: Exception | None) -> None:
        if self.other is not None:
            self.other.close()


class ClientSide(Side):
    def __init__(self, target_port: int) -> None:
        super().__init__()
        self._target_port = target_port

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._dialling = asyncio.create_task(self._dial(transport))

    async def _dial(self, client: asyncio.Transport) -> None:
        loop = asyncio.get_running_loop()
        self.other, _ = await loop.create_connection(lambda: Side(client), "127.0.0.1", self._target_port)
        self.other.write(self.early)
        if client.is_closing():  # it left while the target was dialled
            self.other.close()


async def serve(port: int, target_port: int, tls_files: list[str]) -> None:
    tls = None
    if tls_files:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*tls_files)
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: ClientSide(target_port), "127.0.0.1", port, ssl=tls)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]))
