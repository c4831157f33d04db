"""What clients see through the gateway when an engine misbehaves, the list changes, or they are many."""

import asyncio
import http.client
import json
import resource
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from pathlib import Path

import pytest

from tests.gateway.faulty_plugin import PLUGIN
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Answer, Load, ask, errors, session, stream
from tests.support.gateway_lab import GatewayNode, relay_process, wait_for_workers
from tests.support.mentions import InOrder
from tests.support.nodes import SettingsData
from tests.support.real_tier import install_plugin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

ENGINE = {"plugin": "faulty", "model": "refengine", "args": {"l3": "off"}}
ROUND_ROBIN = {"gateway": {"policy": "round_robin"}}


class FaultyNode(GatewayNode):
    def __init__(self, *settings: SettingsData) -> None:
        super().__init__(*settings, engine=ENGINE)

    def _call(self, engine: str, method: str, path: str) -> bytes:
        with closing(
            http.client.HTTPConnection(self.engines[engine].removeprefix("http://"), timeout=30)
        ) as link:
            link.request(method, path)
            return link.getresponse().read()

    def set_mode(self, mode: str, *engines: str) -> None:
        for engine in engines or self.engines:
            self._call(engine, "PUT", f"/mode/{mode}")

    def running(self, *engines: str) -> int:
        return sum(
            json.loads(self._call(engine, "GET", "/health"))["running"] for engine in engines or self.engines
        )

    def served_by(self, answer: Answer) -> str:
        assert not answer.error
        return next(name for name, url in self.engines.items() if url.endswith(f":{answer.text.split()[0]}"))


@pytest.fixture(autouse=True)
def plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_plugin(tmp_path, "faulty-plugin", PLUGIN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))


@pytest.fixture
def node() -> Iterator[FaultyNode]:
    with FaultyNode(ROUND_ROBIN) as started:
        yield started


def failed_requests(node: FaultyNode) -> dict[str, int]:
    return {each.status: each.requests for row in node.status().models for each in row.failures}


def test_broken_streams_reach_the_client_as_errors_and_a_503_is_retried(node: FaultyNode) -> None:
    for mode, error in (("error", "error event: out of memory"), ("cut", "error event")):
        node.set_mode(mode, "ref")
        answers = [ask(node.url, "hello") for _ in range(4)]
        assert [(a.status, error in a.error) for a in answers if a.error] == [(200, True)] * 2, answers
        node.set_mode("ok")
        assert {node.served_by(ask(node.url, "hello")) for _ in range(2)} == {"ref", "ref2"}
    wait_until(lambda: failed_requests(node) == {"5xx": 4}, 30, node.describe)

    node.set_mode("503", "ref")
    assert {node.served_by(ask(node.url, "hello")) for _ in range(6)} == {"ref2"}


def test_a_slow_engine_delays_only_its_own_requests_until_the_timeout() -> None:
    gateway = {"policy": "least_load", "request_timeout": "5s"}
    with FaultyNode({"gateway": gateway}) as node, ThreadPoolExecutor() as threads:
        node.set_mode("hold")
        held = threads.submit(ask, node.url, "hello")
        wait_until(lambda: node.running() == 1, 30, "the stream has begun")
        (free,) = (engine for engine in node.engines if not node.running(engine))
        node.set_mode("ok", free)
        assert {node.served_by(ask(node.url, "hello")) for _ in range(4)} == {free}
        assert "error event" in held.result().error
        assert held.result().seconds >= 5
        wait_until(lambda: node.running() == 0, 30, "the engine's request is cancelled")


def test_an_overload_is_the_models_outage_and_ends_when_the_refusals_do() -> None:
    settings = {"gateway": {"max_requests": 1, "queue_size": 0}, "policy": {"engine_hung": "5m"}}
    with FaultyNode(settings) as node, ThreadPoolExecutor() as threads:
        wait_until(lambda: any(row.source == "gateway" for row in node.status().models), what="a scrape")
        node.set_mode("hold")
        held = threads.submit(ask, node.url, "hello")
        wait_until(lambda: node.running() == 1, 30, "a long answer takes the only place")
        try:
            with Load(node.url, {"hello": ""}, clients=1, pause_seconds=0.2):
                wait_until(lambda: any(row.failures for row in node.status().models), what=node.describe)
                assert not node.status().problems, "a short burst is no outage"
                wait_until(lambda: node.status().problems, what=node.describe, limit_seconds=70)
                status = node.status()
                print(kvtierctl(node, "status", code=1))
        finally:
            node.set_mode("ok")
        (row,) = status.models
        assert (row.model, row.outage, [each.status for each in row.failures]) == ("refengine", True, ["429"])
        assert list(status.problems) == [InOrder("clients of refengine get 429", "max_requests")]
        assert not held.result().error

        # The last scrape with refusals takes 5 s to come, and 10 s without any end the outage.
        wait_until(lambda: not node.status().problems, what=node.describe, limit_seconds=30)
        assert [row.outage for row in node.status().models] == [False]
        kvtierctl(node, "status", "--cluster")


def test_streams_survive_a_change_of_the_list(node: FaultyNode) -> None:
    node.set_mode("hold")
    with ThreadPoolExecutor(3) as threads:
        held = [threads.submit(ask, node.url, "hello") for _ in node.engines]
        wait_until(lambda: node.running() == 2, 30, "each engine has a stream")
        drain = threads.submit(kvtierctl, node, "drain", "ref")
        wait_for_workers(node, 1)
        node.set_mode("ok", "ref2")
        assert not wait([drain], timeout=2).done
        assert {node.served_by(ask(node.url, "hello")) for _ in range(4)} == {"ref2"}
        node.set_mode("ok", "ref")
        assert {node.served_by(future.result()) for future in held} == {"ref", "ref2"}
        drain.result()


def test_a_session_stays_on_its_engine_and_moves_when_that_leaves() -> None:
    with FaultyNode(ROUND_ROBIN, {"gateway": {"sticky_sessions": True}}) as node:

        def engines(key: str) -> set[str]:
            return {
                node.served_by(ask(node.url, f"{n}", headers={"X-SMG-Routing-Key": key})) for n in range(5)
            }

        sessions = {f"user-{number}": engines(f"user-{number}") for number in range(24)}
        assert {tuple(used) for used in sessions.values()} == {("ref",), ("ref2",)}
        kvtierctl(node, "drain", "ref")
        assert all(engines(key) == {"ref2"} for key in sessions)


@pytest.mark.release
def test_a_thousand_streams_at_once(record_property: Callable[[str, object], None]) -> None:
    async def crowd() -> list[Answer]:
        async with session() as client:
            return await asyncio.gather(*(stream(client, node.url, f"{n}") for n in range(1000)))

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))  # what a daemon usually inherits
    try:
        with FaultyNode() as node, ThreadPoolExecutor() as threads:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
            node.set_mode("hold")
            answers = threads.submit(asyncio.run, crowd())
            try:
                wait_until(lambda: node.running() == 1000, 30, "all streams are open")
                resident_bytes = relay_process(node).memory_info().rss
            finally:
                node.set_mode("ok")
            failed = errors(answers.result())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    record_property(
        "1,000 open streams", f"{len(failed)} failed, the relay {resident_bytes >> 20} MiB resident"
    )
    assert failed == []


@pytest.mark.parametrize(("handover", "code"), [("transfer-params", 0), ("", 1)])
def test_verify_tells_whether_kv_is_handed_over(handover: str, code: int) -> None:
    roles = {"ref": "prefill", "ref2": "decode"}
    engines = {name: {"role": role, "env": {"HANDOVER": handover}} for name, role in roles.items()}
    with FaultyNode({"engine": engines}) as node:
        proof = json.loads(kvtierctl(node, "verify", "--handover", "--json", code=code))
        assert proof["computed_tokens"] == (1 if handover else proof["prompt_tokens"])
        assert ("no way that a gateway knows" in kvtierctl(node, "reload", "--json")) == (not handover)
        kvtierctl(node, "stop", "ref2")
        assert ask(node.url, "hello").status == 503
        wait_until(
            lambda: "none of its decode engines is ready" in " ".join(node.status().problems),
            20,
            node.describe,
        )

        node.configure({"engine": {"ref2": None}})  # as in the settings of a prefill host
        assert "routes to no decode engine" in node.kvtierctl("verify", "--handover").stderr


def test_verify_takes_a_teams_key_from_the_gateways_file(tmp_path) -> None:
    (key_file := tmp_path / "gateway.key").write_text(f"search: {'a' * 32}\n# chat has left\n")
    key_file.chmod(0o600)
    roles = {"ref": "prefill", "ref2": "decode"}
    engines = {name: {"role": role, "env": {"HANDOVER": "transfer-params"}} for name, role in roles.items()}
    with FaultyNode({"engine": engines, "gateway": {"api_key_file": str(key_file)}}) as node:
        assert "KV is handed over" in kvtierctl(node, "verify", "--handover")


def test_an_engine_that_stalls_leaves_the_list_while_another_serves() -> None:
    node = FaultyNode(ROUND_ROBIN, {"policy": {"engine_hung": "3s"}})
    node.configure({"engine": {name: {"idle_probe": "off"} for name in node.engines}})
    with node, ThreadPoolExecutor() as threads:
        node.set_mode("hold")
        held = [threads.submit(ask, node.engines["ref"], "hello")]
        wait_for_workers(node, 1)
        assert "nothing has moved" in kvtierctl(node, "why", "ref")
        node.set_mode("ok", "ref2")
        assert {node.served_by(ask(node.url, "hello")) for _ in range(4)} == {"ref2"}
        node.set_mode("ok")
        wait_for_workers(node, 2)
        assert not held[0].result().error
