"""An engine that generates no text is probed, and verified, by a route that it has."""

import json

import pytest

from kvtierd.daemon.wiring import Wiring
from kvtierd.engines.hangs import watch
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.proof import GenerationProof
from kvtierd.engines.scraper import EngineScraper
from kvtierd.engines.verify.engine_under_test import describe_managed_engine
from kvtierd.engines.verify.steps import ProofOptions, verify_engine
from kvtierd.errors import UnitError
from kvtierd.plugins import load_plugins
from kvtierd.settings import Settings
from kvtierd.testing.loopback import Answer, LoopbackServer
from kvtierd.units.backend import UnitProcess
from tests.support.mocks import mock_of
from tests.support.node_lab import event_kinds, make_node, unit_spec
from tests.support.plan_lab import engine, host, plan
from tests.support.waiting import PATIENCE_SECONDS, until

PLUGINS = load_plugins()
KEY = "the-key-of-this-engine"
VECTOR = (200, {"data": [{"embedding": [0.5]}]})
TOKEN = (200, {"choices": [{"text": "x"}]})
UNSUPPORTED = {"error": {"message": "not for this model"}}
SGLANG_EMBEDS = (200, {"is_generation": False})


class RoutedEngine(LoopbackServer):
    """Has only ``routes``, and wants its key for each."""

    routes = None

    def answer(self, request):
        if request.headers.get("authorization") != f"Bearer {KEY}":
            return Answer(401)
        status, body = self.routes.get(request.path, (404, {}))
        return Answer(status, json.dumps(body).encode())

    def paths(self):
        return [request.path for request in self.requests]


@pytest.fixture
def server():
    with RoutedEngine() as started:
        yield started


@pytest.fixture
def planned(server, tmp_path):
    """Nothing in the settings says what kind of model it is."""
    key = tmp_path / "key"
    key.touch(0o600)
    key.write_text(KEY)

    def planned(plugin, routes):
        server.routes = routes
        table = engine(plugin=plugin, model="org/m", devices=[0], port=server.port, api_key_file=str(key))
        return plan(Settings(engine=[table]), host("a2-2cards"), PLUGINS.drivers)

    return planned


@pytest.fixture
def probes():
    return EngineProbes(PLUGINS.drivers.get)


@pytest.mark.parametrize(
    ("plugin", "routes"),
    [
        ("vllm-ascend", {"/pooling": VECTOR, "/v1/embeddings": VECTOR}),
        ("vllm-ascend", {"/v1/completions": (200, UNSUPPORTED), "/v1/embeddings": VECTOR}),
        ("vllm-ascend", {"/v1/embeddings": (501, UNSUPPORTED), "/rerank": (200, {"results": [{}]})}),
        ("vllm-ascend", {"/rerank": (400, UNSUPPORTED), "/classify": VECTOR}),
        ("vllm-ascend", {"/v1/embeddings": (200, UNSUPPORTED), "/pooling": VECTOR}),
        ("sglang", {"/model_info": SGLANG_EMBEDS, "/encode": (200, {"embedding": [0.5]})}),
        ("sglang", {"/get_model_info": SGLANG_EMBEDS, "/encode": (200, {"embedding": 0.0})}),
    ],
)
async def test_the_route_is_found_once_for_each_start(server, planned, probes, plugin, routes):
    (spec,) = planned(plugin, routes).units
    *_, route = routes
    assert (await probes.send(spec, "1", timeout_seconds=PATIENCE_SECONDS)).path == route
    search = server.paths()
    assert "/generate" not in search
    for instance in ("1", "2"):
        await probes.send(spec, instance, timeout_seconds=PATIENCE_SECONDS)
    assert server.paths() == [*search, route, *search]


@pytest.mark.parametrize(
    ("plugin", "routes", "why"),
    [
        ("vllm-ascend", {}, "/v1/completions with 404"),
        ("vllm-ascend", {"/v1/completions": (500, {}), "/v1/embeddings": VECTOR}, "/v1/completions with 500"),
        ("vllm-ascend", {"/v1/embeddings": (500, {}), "/pooling": VECTOR}, "/v1/embeddings with 500"),
        ("vllm-ascend", {"/v1/embeddings": (200, {"data": []})}, "/v1/completions with 404"),
        ("sglang", {"/model_info": SGLANG_EMBEDS, "/generate": TOKEN}, "/encode gives no result"),
    ],
)
async def test_an_engine_that_computes_nothing_fails(planned, probes, plugin, routes, why):
    with pytest.raises(UnitError, match=why):
        await probes.send(planned(plugin, routes).units[0], "1", timeout_seconds=PATIENCE_SECONDS)


async def test_an_sglang_that_generates_is_asked_for_no_embedding(server, planned, probes):
    (spec,) = planned("sglang", {"/model_info": (200, {"is_generation": True}), "/generate": TOKEN}).units
    for _ in range(2):
        assert await probes.send(spec, "1", timeout_seconds=PATIENCE_SECONDS) is None
    assert server.paths() == ["/model_info", "/generate", "/generate"]


@pytest.mark.parametrize(("uses_pool", "events"), [(True, ["engine.embeds"]), (False, [])])
def test_one_that_embeds_with_the_pool_gets_a_warning(tmp_path, uses_pool, events):
    node = make_node(tmp_path)
    Wiring._warn_of_embedding_with_pool(
        mock_of(Wiring, node=node), unit_spec("engine-e", uses_pool=uses_pool)
    )
    assert event_kinds(node) == events


async def test_the_hang_watch_takes_the_route_that_made_it_ready(
    server, planned, probes, tmp_path, monkeypatch
):
    (spec,) = planned("vllm-ascend", {"/v1/embeddings": VECTOR}).units
    process = UnitProcess(spec.id, "1", 5, 1.0, "d")
    embedding = []
    proof = GenerationProof(probes, embedding.append)
    await proof.check(spec, process)
    await until(lambda: embedding)
    assert await proof.check(spec, process) is None

    server.requests.clear()
    monkeypatch.setattr(watch, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(
        watch.HangDetector, "is_probe_due", lambda detector, *_: not detector._is_probe_pending
    )
    monkeypatch.setattr(watch.EngineProcesses, "sample_activity", lambda *_: watch.ProcessActivity())
    node = make_node(tmp_path, spec, plugins=PLUGINS)
    hangs = watch.HangWatch(node, mock_of(EngineScraper, samples={}), probes, lambda: False)
    hangs.run_round(node.plan)
    try:
        await until(lambda: len(server.requests) >= 2)
    finally:
        hangs.cancel()
    assert set(server.paths()) == {"/v1/embeddings"}


@pytest.mark.parametrize(
    ("routes", "answer_only", "answered"),
    [
        ({"/v1/embeddings": VECTOR}, False, "/v1/embeddings"),
        ({"/v1/completions": TOKEN}, True, "/v1/completions"),
        ({"/v1/completions": TOKEN, "/v1/models": (200, {"data": [{"id": "m"}]})}, False, ""),
    ],
)
async def test_an_answer_satisfies_verify_only_if_it_embeds_or_no_more_is_asked(
    planned, routes, answer_only, answered
):
    subject = describe_managed_engine(planned("vllm-ascend", routes), "e", PLUGINS, print)
    proof = await verify_engine(subject, ProofOptions(seed=1, answer_only=answer_only), print)
    assert (proof.answered, proof.fault is None) == (answered, bool(answered))
