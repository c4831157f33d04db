"""The real gateway as the driver launches it, without a daemon."""

import concurrent.futures
import contextlib
import json
import re
import socket
import ssl
import subprocess
import threading
import time
from pathlib import Path

import psutil
import pytest

from kvtierd.base.liveness import is_running
from kvtierd.errors import UnitError
from kvtierd.workload.demo import free_ports
from tests.support.certificates import write_server_certificate
from tests.support.relay_lab import DRIVER, END
from tests.support.waiting import wait_until


def test_restarts_cut_no_stream_and_fail_no_request(gateway, record_property) -> None:
    gateway.start()
    held, done = gateway.hold(), threading.Event()

    def ask_on(keep_alive: bool) -> int:
        count = 0
        with contextlib.closing(gateway.connect()) as connection:
            while not done.is_set():
                assert gateway.post(connection).read().endswith(END)
                count += 1
                if not keep_alive:
                    connection.close()
        return count

    with concurrent.futures.ThreadPoolExecutor() as pool:
        counts = [pool.submit(ask_on, keep_alive) for keep_alive in (True, True, False)]
        try:
            for _ in range(3):
                gateway.restart()
            wait_until(
                lambda: len(gateway.process.children()) == 2,
                limit_seconds=60,
                what="only the stream's is left",
            )
        finally:
            done.set()
        record_property(
            "requests during 3 restarts of the gateway, none failed or refused",
            sum(c.result() for c in counts),
        )
    gateway.engine.release.set()
    assert held.read().endswith(END)


def test_an_engine_that_returns_at_once_stays_listed_and_its_stream_goes_on(gateway) -> None:
    gateway.start()
    held = gateway.hold()
    gateway.write(DRIVER.render_workers([]))
    wait_until(lambda: gateway.workers() == set(), 30, "it is out")
    gateway.write(DRIVER.render_workers([gateway.worker.model_copy(update={"id": "restarted"})]))
    wait_until(lambda: gateway.workers() == {"restarted"}, 30, "it is back")
    assert gateway.status() == 200
    gateway.engine.release.set()
    assert held.read().endswith(END)


def test_a_stop_lets_streams_finish(gateway) -> None:
    gateway.start()
    held = gateway.hold()
    gateway.process.terminate()
    wait_until(lambda: gateway.workers() is None, 30, "the port is closed")
    gateway.engine.release.set()
    assert held.read().endswith(END)
    wait_until(lambda: gateway.process.status() == psutil.STATUS_ZOMBIE, 30, "the launcher ends")


@pytest.mark.parametrize("text", ['{"version": 1, "work', "", '{"version": 0, "workers": []}'])
def test_a_bad_list_leaves_the_last_good_one(gateway, text) -> None:
    gateway.start()
    gateway.write(text)
    assert gateway.status() == 200


@pytest.mark.parametrize("text", ["{", DRIVER.render_workers([])], ids=["broken", "empty"])
def test_it_starts_without_workers_and_takes_the_next_list(gateway, text) -> None:
    gateway.write(text)
    gateway.start()
    assert gateway.status() == 404  # no model is known yet
    gateway.write(DRIVER.render_workers([gateway.worker]))
    wait_until(lambda: gateway.status() == 200, 30, "the worker is used")


@pytest.mark.parametrize("policy", ["cache_aware", "round_robin", "least_load"])
def test_sticky_sessions_work_with_every_policy(gateway, policy) -> None:
    other, worker = gateway.add_engine("second")
    gateway.write(DRIVER.render_workers([gateway.worker, worker]))
    gateway.start(policy=policy, sticky_sessions=True)
    wait_until(lambda: gateway.workers() == {"first", "second"}, 30, "both are in")
    headers = {"Content-Type": "application/json", "X-SMG-Routing-Key": "session"}
    with contextlib.closing(gateway.connect()) as connection:
        for prompt in "abcdefgh":
            connection.request(
                "POST",
                "/v1/completions",
                json.dumps({"model": "m", "prompt": prompt, "stream": True}),
                headers,
            )
            connection.getresponse().read()
    assert {len(gateway.engine.keys), len(other.keys)} == {0, 8}


def test_keys_are_required_hidden_and_changed_by_a_restart(gateway) -> None:
    key = gateway.new_key("api.key")
    gateway.start(api_key_file=f"{gateway.root}/api.key")
    assert (gateway.status(), gateway.status(key=key)) == (401, 200)
    assert gateway.request("GET", "/workers", Authorization=f"Bearer {key}")[0] == 404

    (gateway.root / "api.key").write_text("")
    with pytest.raises(UnitError, match=r"api\.key"):
        gateway.restart()
    assert (gateway.status(), gateway.status(key=key)) == (401, 200)

    kept_open = gateway.stack.enter_context(contextlib.closing(gateway.connect()))
    gateway.post(kept_open, key=key).read()
    new_key = gateway.new_key("api.key")
    gateway.restart()
    wait_until(lambda: gateway.status(key=key) == 401, 30, "the old key is refused")
    wait_until(lambda: gateway.status(key=new_key) == 200, 30, "the new key works")
    assert gateway.post(kept_open, key=key).status == 401
    public = str([(p.cmdline(), p.environ()) for p in (gateway.process, gateway.process.children()[-1])])
    public += gateway.log() + (gateway.root / "smg.json").read_text()
    assert not [secret for secret in (key, new_key, gateway.admin_key) if secret in public]


def test_another_process_cannot_take_the_name_of_its_socket(gateway) -> None:
    with subprocess.Popen(["true"]) as last:
        pids = range(last.pid, last.pid + 500)
    for pid in pids:
        for name in (f"\0kvtierd-restart-{pid}", f"\0kvtierd-restart-{pid}-0")[: 1 + (pid < last.pid + 20)]:
            taken = gateway.stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            taken.bind(name)
            taken.listen()
    gateway.start()
    assert gateway.process.pid in pids
    gateway.restart()
    assert gateway.status() == 200


def test_a_stop_during_the_start_leaves_no_process(gateway) -> None:
    gateway.start()
    config = json.loads((gateway.root / "smg.json").read_text())
    config["options"]["port"], config["options"]["prometheus_port"] = free_ports(2)
    (gateway.root / "second.json").write_text(json.dumps(config))
    with psutil.Popen([*gateway.spec.argv[:-1], gateway.root / "second.json"], env={}) as launcher:
        (child,) = wait_until(launcher.children, what="the relay is starting")
        time.sleep(0.05)  # the launcher waits for it
        launcher.terminate()
        assert launcher.wait(10) == 0
    assert not is_running(child.pid)


def test_which_routes_need_no_key(gateway) -> None:
    """docs/security.md lists them."""
    gateway.new_key("api.key")
    gateway.start(api_key_file=f"{gateway.root}/api.key")
    text = (Path(__file__).parents[2] / "docs/security.md").read_text()
    open_routes = re.findall(r"`(/[\w/]+)`", text.partition("**Without the key**")[2].partition("\n- ")[0])
    assert sorted(open_routes) == ["/health", "/liveness", "/readiness"]
    for route in [
        *open_routes,
        "/workers",
        "/v1/models",
        "/get_server_info",
        "/health_generate",
        "/engine_metrics",
    ]:
        with contextlib.closing(gateway.connect()) as connection:
            connection.request("GET", route)
            assert (connection.getresponse().status == 401) == (route not in open_routes), route


def test_https_and_a_broken_certificate(gateway) -> None:
    cert, key = map(str, write_server_certificate(Path(gateway.root, "server")))
    gateway.tls = ssl.create_default_context(cafile=cert)
    gateway.start(tls_cert_file=cert, tls_key_file=key)
    gateway.restart()
    Path(cert).write_text("broken")
    with pytest.raises(UnitError, match="TLS"):
        gateway.restart()
    assert gateway.status() == 200


def test_limits_and_their_metrics(gateway) -> None:
    gateway.start(max_requests=1, queue_size=0, max_body="1KiB")
    assert gateway.status("x" * 2000) == 413
    assert gateway.hold().status == 200
    assert gateway.status() == 429
    # A stream is counted when it ends.
    seen = gateway.observe()
    assert (seen.requests, seen.rejected, seen.failed, seen.in_flight, seen.healthy_workers) == (
        2,
        1,
        0,
        1,
        1,
    )
