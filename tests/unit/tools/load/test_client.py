"""The client against servers that misbehave below the level of events."""

import asyncio
import contextlib
import ssl

import pytest
import trustme

from kvtierd.tools.load.client import Dialect, OpenAiClient
from kvtierd.tools.load.origin import parse_origin
from tests.support.fake_openai import chunk, event

TOKEN = event(chunk({"content": "w"}))
BODY = TOKEN + event(b"[DONE]")
HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n"
CHUNKED = HEAD + b"Transfer-Encoding: chunked\r\n\r\n"
WHOLE = HEAD + b"Content-Length: %d\r\n\r\n%s" % (len(BODY), BODY)


def framed(data):
    return b"%x\r\n%s\r\n" % (len(data), data)


@contextlib.asynccontextmanager
async def client_of(handle, tls=None):
    async def serve(reader, writer):
        with contextlib.closing(writer):
            await handle(reader, writer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls, backlog=512) as server:
        port = server.sockets[0].getsockname()[1]
        client = OpenAiClient(parse_origin(f"{'https' if tls else 'http'}://127.0.0.1:{port}"))
        try:
            yield client
        finally:
            await client.close()


async def receive(reader):
    await reader.readuntil(b"}}")  # the end of the request's JSON


async def ask(client, timeout_seconds=10):
    messages = [{"role": "user", "content": "q"}]
    return await client.send_request(
        Dialect(), "fake", messages, max_tokens=1, timeout_seconds=timeout_seconds
    )


@pytest.mark.parametrize(
    ("response", "kind"),
    [
        (b"HTTP/1.1 100 Continue\r\n\r\n" + WHOLE, None),
        (HEAD + b"\r\n" + BODY, None),
        (CHUNKED + framed(BODY), None),
        (CHUNKED + framed(TOKEN), "cut"),
        (b"", "connection"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "protocol"),
        (b"HTTP/1.1 307 Temporary Redirect\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n", "http-307"),
    ],
)
async def test_the_kind_of_failure_by_what_the_server_sends_before_it_closes(response, kind):
    requests = []

    async def handle(reader, writer):
        requests.append(await receive(reader))
        writer.write(response)

    async with client_of(handle) as client:
        answer = await ask(client)
    assert (answer.failure and answer.failure.kind) == kind
    assert len(requests) == 1


async def test_a_stream_whose_framing_breaks_fails_by_the_deadline():
    async def handle(reader, writer):
        await receive(reader)
        writer.write(CHUNKED + framed(TOKEN))
        await asyncio.sleep(0.02)  # real time: the client reads the head first
        writer.write(b"no length\r\n")

    async with client_of(handle) as client:
        answer = await ask(client, timeout_seconds=0.1)
    assert answer.failure.kind in {"protocol", "timeout"}  # aiohttp's C parser does not wake the reader


async def test_a_request_that_meets_the_closing_of_an_idle_connection_takes_another():
    async def handle(reader, writer):
        await receive(reader)
        writer.write(WHOLE)
        await reader.read(1)

    async with client_of(handle) as client:
        assert [(await ask(client)).text for _ in range(3)] == ["w"] * 3


async def test_connections_are_not_limited_and_take_no_proxy(monkeypatch):
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:0")
    all_connected = asyncio.Barrier(120)

    async def handle(reader, writer):
        await receive(reader)
        await all_connected.wait()
        writer.write(WHOLE)

    async with client_of(handle) as client:
        answers = await asyncio.gather(*(ask(client) for _ in range(120)))
    assert {answer.text for answer in answers} == {"w"}


async def test_a_certificate_that_is_not_trusted():
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(tls)
    async with client_of(None, tls) as client:
        failure = (await ask(client)).failure
    assert failure.kind == "tls"
    assert "CERTIFICATE_VERIFY_FAILED" in failure.text
