"""Real doors and gateways before mock engines, without daemons."""

import asyncio
import collections
import contextlib
import dataclasses
import http.client
import json
import random
import signal
import socket
import ssl
import threading
import time

import pytest

from kvtierd.plan.model import UnitSpec
from kvtierd.units.in_place import restart_in_place
from tests.support.door_hosts import DoorHosts, is_answered, text, wait_for_chooser
from tests.support.door_lab import describe_doors, write_identity
from tests.support.relay_lab import END, events
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]

ENGINE_KEY = "engine-key-" * 3


@pytest.fixture
def make_hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda **options: DoorHosts(tmp_path, stack, **options)
    assert not [log for log in tmp_path.glob("*/log") if "Traceback" in log.read_text()], [
        log.read_text()[-3000:] for log in tmp_path.glob("*/log")
    ]


def call(connection, method, path, engine="a/e0/1"):
    connection.request(method, path, b"{}" if method == "POST" else None, {"X-Kvtierd-Engine": engine})
    response = connection.getresponse()
    return response.status, response.read()


def test_the_door_adds_the_engines_key_only_for_a_gateway_that_asks_for_keys(make_hosts, tmp_path):
    hosts = make_hosts(engines=2)
    hosts.door.roster.engine_keys.update({worker.id: ENGINE_KEY for worker in hosts.workers})
    first, second = hosts.engines
    key = hosts._maker.new_key("clients.key")
    keyed = hosts.add_gateway("keyed", api_key_file=str(tmp_path / "clients.key"))
    assert keyed.status(key=key) == 200
    assert first.keys == [f"Bearer {ENGINE_KEY}"]
    assert ENGINE_KEY not in "".join(file.read_text() for file in keyed.root.iterdir())

    forged = {"X-Kvtierd-With-Key": "1", "X-Kvtierd-Engine": hosts.workers[1].id}
    assert hosts.add_gateway("open").send(headers=forged, model="m", prompt="hi") == 200
    assert (first.keys[1:], second.keys) == ([None], [])
    assert not [
        name
        for _, headers, _ in first.requests
        for name in headers
        if name.lower() in {each.lower() for each in forged}
    ]


def test_only_listed_gateways_pass_and_only_while_they_are_listed(make_hosts, tmp_path):
    hosts = make_hosts()
    admitted = hosts.connect_as_gateway()
    assert call(admitted, "POST", "/v1/completions")[0] == 200
    assert call(admitted, "GET", "/health", engine="")[0] == 200  # this connection stays open

    address = hosts.door.address
    without_certificate = http.client.HTTPSConnection(
        address.host, address.port, timeout=10, context=ssl._create_unverified_context()
    )
    plain = http.client.HTTPConnection(address.host, address.port, timeout=10)
    for stranger in (hosts.connect(write_identity(tmp_path / "stranger")), without_certificate, plain):
        with contextlib.closing(stranger), pytest.raises((OSError, http.client.HTTPException)):
            call(stranger, "POST", "/v1/completions")

    hosts.door.roster.callers.clear()
    hosts.door.write_roster()
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        assert admitted.sock.recv(1) == b""
    admitted.close()
    with pytest.raises((OSError, http.client.HTTPException)):
        call(admitted, "POST", "/v1/completions")
    assert len(hosts.engines[0].requests) == 1


def test_a_gateway_sends_nothing_to_a_door_with_another_certificate(make_hosts, tmp_path):
    hosts = make_hosts()
    gateway = hosts.add_gateway("gateway")
    identity = dataclasses.replace(
        write_identity(tmp_path / "unused"), certificate=hosts.door.roster.callers[0]
    )
    hosts.door.address = dataclasses.replace(
        hosts.door.address, certificate=write_identity(tmp_path / "other").certificate
    )
    gateway.tell(**describe_doors(identity, hosts.doors))
    gateway.workers()
    assert (gateway.status(), hosts.engines[0].requests) == (503, [])


def test_the_door_passes_only_inference_and_reads_the_page_with_the_key_itself(make_hosts):
    hosts = make_hosts()
    (engine,) = hosts.engines
    engine.pages["/v1/models"] = json.dumps({"data": [{"id": "m", "owned_by": "sglang"}]})
    engine.pages["/server_info"] = json.dumps(
        {"api_key": ENGINE_KEY, "max_total_num_tokens": 9000, "page_size": 64}
    )
    connection = hosts.connect_as_gateway()
    for method, path in (
        ("GET", "/server_info"),
        ("GET", "/metrics"),
        ("POST", "/flush_cache"),
        ("POST", "/v1/models"),
    ):
        assert call(connection, method, path)[0] == 404
    assert engine.requests == []
    assert call(connection, "GET", "/cache_shape") == (200, b'[9000, 64, 1, true, 0, ""]')
    assert call(connection, "POST", "/v1/completions", engine="a/unlisted/1")[0] == 523


def test_an_early_answer_to_a_large_body_spoils_no_later_request(make_hosts):
    hosts = make_hosts()
    connection = hosts.connect_as_gateway()
    body = json.dumps({"prompt": text(1, 500_000), "answer_with": 201}).encode()
    for path, engine, status in (
        ("/flush_cache", "a/e0/1", 404),
        ("/v1/completions", "a/unlisted/1", 523),
        ("/v1/completions", "a/e0/1", 201),
    ):
        connection.request("POST", path, body, {"X-Kvtierd-Engine": engine})
        with connection.getresponse() as response:
            assert (response.status, bool(response.read())) == (status, True)
    assert [raw for _, _, raw in hosts.engines[0].requests] == [body]


def test_answers_end_behind_a_door_as_they_do_without_one(make_hosts):
    hosts = make_hosts(engines=2)
    first, second = hosts.engines
    gateway = hosts.add_gateway("gateway", policy="round_robin")
    large = json.dumps({"model": "m", "prompt": text(1, 2_000_000), "answer_with": 400}).encode()
    assert gateway.request("POST", "/v1/completions", large)[0] == 400
    assert first.requests[-1][2] == large

    second.scripts.append(events({"choices": [{"text": "a"}]}, is_complete=False))
    _, _, body = gateway.request("POST", "/v1/completions", b'{"model": "m", "prompt": "x"}')
    assert b"stream_broken" in body

    first.shutdown()
    first.server_close()
    assert [gateway.status() for _ in range(4)] == [200] * 4


def test_a_slow_reader_holds_the_engine_back_and_one_that_leaves_ends_its_work(make_hosts):
    hosts = make_hosts()
    sent = []

    def flood():
        yield events()[0]
        try:
            while True:
                event = b'data: {"choices":[{"text":"%b"}]}\n\n' % (b"a" * 4_000_000)
                yield b"%x\r\n%b\r\n" % (len(event), event)
                sent.append(len(event))
        finally:
            sent.append(None)

    hosts.engines[0].scripts.append(flood())
    hosts.engines[0].handle_error = lambda *_: None
    with contextlib.closing(hosts.add_gateway("gateway").connect()) as connection:
        connection.request("POST", "/v1/completions", b'{"model": "m", "prompt": "x"}')
        time.sleep(4)  # for 300 MB
        assert 0 < sum(sent) < 60_000_000
    wait_until(lambda: sent[-1] is None, 10, "the engine's connection closes")


def test_a_restart_of_the_door_fails_no_request_and_cuts_no_stream(make_hosts):
    hosts = make_hosts()
    (engine,) = hosts.engines
    gateway = hosts.add_gateway("gateway")
    held = gateway.hold()
    statuses = []
    is_over = threading.Event()

    def ask():
        while not is_over.is_set():
            # With a length, so that the connection to the door is used again.
            engine.scripts.append([b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"])
            statuses.append(gateway.status())
            time.sleep(0.1)  # until the mock has closed its connection

    asking = threading.Thread(target=ask)
    asking.start()
    spec = UnitSpec(id="kvtier-door-main", kind="door", name="main", argv=hosts.door.argv)
    for _ in range(2):
        assert asyncio.run(restart_in_place(spec, hosts.door.process.pid))
        wait_until(lambda count=len(statuses): len(statuses) > count + 5, 30, "more answers")
    is_over.set()
    asking.join()
    engine.release.set()
    assert held.read().endswith(END)
    assert (set(statuses), gateway.observe().retries) == ({200}, 0)
    wait_until(lambda: len(hosts.door.process.children()) == 1, 30, "the retired doors end")


def test_a_forward_opens_only_after_its_engine_and_closes_with_its_entry(make_hosts, tmp_path):
    hosts = make_hosts(doors=2)
    door = hosts.doors["b"]
    port = hosts.engines[0].server_port
    with socket.create_server(("127.0.0.1", 0)) as unused:
        unused_port = unused.getsockname()[1]
    door.roster.forwards.extend([(unused_port, "1"), (port, "1")])
    door.write_roster()
    wait_until(lambda: is_answered(f"http://{door.address.host}:{port}/health"), 10, "the forward")
    socket.create_server((door.address.host, unused_port)).close()
    door.roster.forwards.clear()
    door.write_roster()
    wait_until(lambda: not is_answered(f"http://{door.address.host}:{port}/health"), 10, "its end")


@pytest.mark.parametrize(
    ("choosers", "found"), [(["a"], range(36, 41)), ([], range(30))], ids=["chooser", "control"]
)
def test_later_turns_find_their_engine_through_any_of_four_gateways(make_hosts, choosers, found):
    hosts = make_hosts(engines=4)
    gateways = [hosts.add_gateway(f"g{number}", choosers) for number in range(4)]
    rng = random.Random(1)
    firsts = [hosts.find_engine(rng.choice(gateways), text(seed)) for seed in range(40)]
    seconds = {
        seed: hosts.find_engine(rng.choice(gateways), text(seed) + "and?")
        for seed in rng.sample(range(40), 40)
    }
    assert sum(firsts[seed] == engine for seed, engine in seconds.items()) in found


def test_a_chooser_that_hangs_dies_or_comes_back_fails_no_request_and_keeps_no_place(make_hosts):
    hosts = make_hosts(engines=2, doors=3)
    # The engines stay behind a door that is no chooser.
    first, second = hosts.doors["b"], hosts.doors["c"]
    hosts.door = first
    one, other = gateways = [hosts.add_gateway(name, ["b", "c"]) for name in ("one", "other")]
    seeds = iter(range(1000))

    def count_engines():
        return collections.Counter(hosts.find_engine(other, text(next(seeds))) for _ in range(10))

    one.hold()
    (busy,) = (number for number, engine in enumerate(hosts.engines) if engine.requests)
    assert count_engines()[busy] <= 1

    for fault in (signal.SIGSTOP, signal.SIGKILL):
        first.send_signal(fault)
        assert count_engines().total() == 10
        wait_for_chooser(gateways, second.address.host)
        assert count_engines()[busy] <= 1, "the next chooser is told of the open request"
        if fault == signal.SIGSTOP:
            first.send_signal(signal.SIGCONT)
        else:
            first.kill()
            first.start()
        wait_for_chooser(gateways, first.address.host)
        assert count_engines()[busy] <= 1

    for process in (one.process, *one.process.children()):
        process.suspend()  # as a host that goes silent, it closes no connection
    wait_until(lambda: count_engines()[busy] >= 4, 30, "the silent gateway's place is free")
