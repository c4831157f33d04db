import asyncio
import contextlib
import json
import re
import ssl

import pytest
import trustme
from structlog.testing import capture_logs

from kvtierd.base.http import HttpError, TlsFiles, http_request
from kvtierd.daemon.export import http_server
from kvtierd.daemon.export.exporter import Exporter, ExporterError, ListenAddress, load_page
from kvtierd.daemon.export.tls import ServerFiles
from tests.support.full_snapshot import full, snapshot
from tests.support.waiting import PATIENCE_SECONDS, until

LOCAL = ListenAddress("127.0.0.1", 0)


@contextlib.asynccontextmanager
async def serving(look=full, **more):
    exporter = Exporter(look, **more)
    port = await exporter.start(LOCAL)
    try:
        yield exporter, f"http://127.0.0.1:{port}", port
    finally:
        await exporter.close()


async def ask(port, request, *, read=True):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(request)
        await writer.drain()
        return await asyncio.wait_for(reader.read(), PATIENCE_SECONDS) if read else b""
    finally:
        writer.close()


def status_of(answer):
    return int(answer.split(b" ")[1])


async def test_prometheus_text_and_openmetrics_by_what_is_accepted():
    async with serving() as (_, url, port):
        plain = await http_request(f"{url}/metrics")
        assert plain.status == 200
        assert b'\nkvtierd_tier_hit_ratio{tier="L3",window="5m"} 0.8\n' in plain.body
        head = b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: application/openmetrics-text;version=1.0.0\r\n"
        answer = await ask(port, head + b"Connection: close\r\n\r\n")
        assert b"Content-Type: application/openmetrics-text; version=1.0.0; charset=utf-8" in answer
        assert answer.endswith(b"# EOF\n")
        odd = await ask(
            port,
            b"GET /metrics?x=1 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
            b"Accept: application/openmetrics-text;version=\xff\xfe,;;=\r\n\r\n",
        )
        assert status_of(odd) == 200


async def test_the_page_and_its_json():
    async with serving() as (exporter, url, port):
        exporter.refresh()
        assert json.loads((await http_request(f"{url}/status.json")).body)["history"]["L3"] == [0.8]
        answer = await ask(port, b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        assert b"Content-Security-Policy: default-src 'none'; script-src 'sha256-" in answer
        assert b"X-Frame-Options: DENY" in answer


def test_the_page_needs_nothing_from_elsewhere():
    page, policy = load_page()
    text = page.decode()
    assert not re.search(r"(?:src|href)=[\"'](?!data:|/status\.json)", text)
    assert set(re.findall(r"https?://[^\"' ]+", text)) == {"http://www.w3.org/2000/svg"}, (
        "a name, not an address"
    )
    assert text.count("<script>") == 1
    assert "innerHTML" not in text
    assert " style=" not in text
    assert "unsafe" not in policy
    assert len(page) < 30_000


async def test_head_gives_no_body_and_the_connection_goes_on():
    async with serving() as (_, __, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"HEAD /metrics HTTP/1.1\r\nHost: 127.0.0.1:1\r\n\r\n")
        head = await reader.readuntil(b"\r\n\r\n")
        assert int(re.search(rb"Content-Length: (\d+)", head)[1]) > 1000
        writer.write(b"GET /status.json HTTP/1.1\r\nHost: localhost\r\n\r\n")
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 OK")
        body = await reader.readexactly(int(re.search(rb"Content-Length: (\d+)", head)[1]))
        assert json.loads(body)["node"] == "host-0"
        writer.close()


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"POST /metrics HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\nhi", 405),
        (b"DELETE / HTTP/1.1\r\nHost: localhost\r\n\r\n", 405),
        (b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\nhi", 413),
        (b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 413),
        (b"GET /etc/passwd HTTP/1.1\r\nHost: localhost\r\n\r\n", 404),
        (b"GET /../metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", 404),
        (b"GET http://127.0.0.1/metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", 404),
        (b"GET /metrics HTTP/2\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nno colon\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost : x\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + b"x" * 20_000 + b"\r\n\r\n", 400),
        (b"GET /metrics HTTP/1.1\r\nHost: evil.example:9476\r\n\r\n", 421),
        (b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1.evil.example\r\n\r\n", 421),
    ],
)
async def test_what_is_not_served_is_refused(request_bytes, status):
    async with serving() as (_, __, port):
        answer = await ask(port, request_bytes)
        assert status_of(answer) == status


@pytest.mark.parametrize(
    "host", [b"127.0.0.1", b"127.0.0.1:9476", b"localhost:9476", b"[::1]:9476", b"10.0.0.1"]
)
async def test_addresses_and_localhost_are_answered(host):
    async with serving() as (_, __, port):
        answer = await ask(port, b"GET /metrics HTTP/1.1\r\nHost: " + host + b"\r\nConnection: close\r\n\r\n")
        assert status_of(answer) == 200


async def test_http_1_0_needs_no_host():
    async with serving() as (_, __, port):
        assert status_of(await ask(port, b"GET /metrics HTTP/1.0\r\n\r\n")) == 200


@pytest.mark.slow
async def test_slow_and_silent_clients_are_hung_up_on(monkeypatch):
    monkeypatch.setattr(http_server, "IDLE_SECONDS", 0.4)
    async with serving() as (_, url, port):
        silent = await asyncio.open_connection("127.0.0.1", port)
        slow = await asyncio.open_connection("127.0.0.1", port)
        slow[1].write(b"GET /met")
        assert (await http_request(f"{url}/metrics")).status == 200
        assert await asyncio.wait_for(slow[0].read(), PATIENCE_SECONDS) == b""
        assert await asyncio.wait_for(silent[0].read(), PATIENCE_SECONDS) == b""


async def test_many_clients_neither_grow_nor_shut_out_a_scrape(monkeypatch):
    async with serving() as (exporter, url, port):
        idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(100)]
        assert (await http_request(f"{url}/metrics")).status == 200, "idle ones make room"
        assert len(exporter._server._clients) <= http_server.MAX_CLIENTS
        for _, writer in idle:
            writer.close()
        await until(lambda: not exporter._server._clients)


@pytest.mark.slow
async def test_a_client_that_does_not_read_is_given_up(monkeypatch):
    monkeypatch.setattr(http_server, "IDLE_SECONDS", 0.3)
    async with serving() as (exporter, _, port):
        _, writer = await asyncio.open_connection("127.0.0.1", port, limit=1024)
        writer.transport.pause_reading()
        await until(lambda: exporter._server._clients)
        for _ in range(2000):
            writer.write(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await until(lambda: not exporter._server._clients)
        writer.close()


async def test_a_page_that_cannot_be_made_is_500_without_details_and_the_next_is_well():
    broken = [True]

    def look():
        if broken[0]:
            raise RuntimeError("secret path /root/x")
        return full()

    async with serving(look) as (exporter, _, port):
        with capture_logs():  # rendering the traceback is slow
            answer = await ask(port, b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert status_of(answer) == 500
        assert b"secret" not in answer
        exporter.refresh()
        broken[0] = False
        assert (
            status_of(
                await ask(port, b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            )
            == 200
        )


async def test_what_was_made_serves_many():
    made = []
    clock = [0.0]

    def look():
        made.append(1)
        return full()

    async with serving(look, clock=lambda: clock[0]) as (_, url, __):
        for _ in range(20):
            await http_request(f"{url}/metrics")
        assert len(made) == 1
        clock[0] = 1.0
        await http_request(f"{url}/metrics")
        assert len(made) == 2


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1:9476", ("127.0.0.1", 9476)),
        ("localhost:9476", ("127.0.0.1", 9476)),
        ("127.8.8.8:1", ("127.8.8.8", 1)),
        ("[::1]:9476", ("::1", 9476)),
        ("off", None),
    ],
)
def test_addresses_on_loopback(text, expected):
    found = ListenAddress.parse(text, tls=False)
    assert found == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "9476",
        "127.0.0.1",
        "127.0.0.1:",
        "127.0.0.1:99999",
        "host:9476",
        "::1:9476",
        "[127.0.0.1]:1",
        "127.0.0.1:٣",
        ":9476",
    ],
)
def test_what_is_no_address_is_refused(text):
    with pytest.raises(ExporterError) as caught:
        ListenAddress.parse(text, tls=True)
    assert caught.value.stable_code == "exporter.address"


@pytest.mark.parametrize("text", ["0.0.0.0:9476", "10.0.0.1:9476", "[::]:9476"])
def test_beyond_loopback_only_with_certificates(text):
    with pytest.raises(ExporterError) as caught:
        ListenAddress.parse(text, tls=False)
    assert caught.value.stable_code == "exporter.plain"
    assert "tls" in caught.value.hint
    assert ListenAddress.parse(text, tls=True) is not None


async def test_a_port_that_is_taken_is_an_error_that_says_so():
    async with serving() as (_, __, port):
        with pytest.raises(ExporterError) as caught:
            await Exporter(full).start(ListenAddress("127.0.0.1", port))
        assert caught.value.stable_code == "exporter.listen"


def certificate(authority, folder, name):
    issued = authority.issue_cert(name)
    key, cert = folder / f"{name}.key", folder / f"{name}.pem"
    issued.private_key_pem.write_to_path(key)
    issued.cert_chain_pems[0].write_to_path(cert)
    return str(cert), str(key)


@pytest.fixture
def files(tmp_path):
    authority = trustme.CA()
    ca = tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(ca)
    return ServerFiles(str(ca), *certificate(authority, tmp_path, "host-a")), authority, tmp_path


@pytest.mark.slow
async def test_mutual_tls(files):
    server_files, authority, folder = files
    exporter = Exporter(full, tls=server_files)
    port = await exporter.start(LOCAL)
    url = f"https://127.0.0.1:{port}/metrics"
    mine = TlsFiles(server_files.ca, *certificate(authority, folder, "prometheus"), "host-a")
    assert (await http_request(url, tls=mine)).status == 200
    strange = trustme.CA()
    other = TlsFiles(server_files.ca, *certificate(strange, folder, "mallory"), "host-a")
    with pytest.raises(HttpError):
        await http_request(url, tls=other)
    context = ssl.create_default_context(cafile=server_files.ca)
    context.check_hostname = False
    with pytest.raises((ssl.SSLError, ConnectionError)):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await writer.drain()
        if not await reader.read(100):
            raise ConnectionResetError
    with pytest.raises(HttpError):
        await http_request(f"http://127.0.0.1:{port}/metrics", timeout_seconds=PATIENCE_SECONDS)
    await exporter.close()


async def test_a_renewed_certificate_counts_for_new_connections(files):
    server_files, authority, folder = files
    exporter = Exporter(full, tls=server_files)
    port = await exporter.start(LOCAL)
    mine = certificate(authority, folder, "prometheus")
    cert, key = certificate(authority, folder, "host-b")
    for source, target in ((cert, server_files.cert), (key, server_files.key)):
        with open(source, "rb") as read, open(target, "wb") as write:
            write.write(read.read())
    exporter.refresh()
    answer = await http_request(
        f"https://127.0.0.1:{port}/metrics", tls=TlsFiles(server_files.ca, *mine, "host-b")
    )
    assert answer.status == 200
    with open(server_files.key, "w") as write:
        write.write("nonsense")
    exporter.refresh()
    assert exporter.tls_problem
    answer = await http_request(
        f"https://127.0.0.1:{port}/metrics", tls=TlsFiles(server_files.ca, *mine, "host-b")
    )
    assert answer.status == 200, "what was read before stays in use"
    await exporter.close()


async def test_certificates_that_cannot_be_used_are_an_error(tmp_path):
    missing = ServerFiles(*(str(tmp_path / name) for name in ("ca", "cert", "key")))
    with pytest.raises(ExporterError) as caught:
        await Exporter(full, tls=missing).start(LOCAL)
    assert caught.value.stable_code == "exporter.tls"


async def test_before_the_first_snapshot_it_answers_too():
    async with serving(lambda: full(snapshot=None)) as (_, url, __):
        assert (await http_request(f"{url}/metrics")).status == 200
        assert json.loads((await http_request(f"{url}/status.json")).body)["tiers"] == []


async def test_a_note_keeps_history():
    exporter = Exporter(lambda: full(snapshot=snapshot(now_seconds=5.0)))
    exporter.refresh()
    assert exporter.chart_samples.as_dict(6.0)["age_seconds"] == [1.0]


async def test_a_certificate_without_its_key_leaves_the_old_pair_in_use(files):
    server_files, authority, folder = files
    mine = TlsFiles(server_files.ca, *certificate(authority, folder, "prometheus"), "host-a")
    async with serving(tls=server_files) as (exporter, _, port):
        authority.issue_cert("another-host").cert_chain_pems[0].write_to_path(server_files.cert)
        exporter.refresh()
        assert exporter.tls_problem
        assert (await http_request(f"https://127.0.0.1:{port}/metrics", tls=mine)).status == 200
