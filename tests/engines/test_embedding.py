"""Real engines that embed or rerank, under the real daemon and behind the real gateway, on a node that has a pool."""

import json
import urllib.request

import pytest

from tests.engines.connector_lab import IN_ENGINE, engine_settings_of
from tests.engines.vllm_cpu_client import ONE_PROCESS, SMALL_ENGINE
from tests.support.demo_node import kvtierctl
from tests.support.environments import SGLANG, VLLM_CPU, make_model, python_of
from tests.support.gateway_lab import GatewayNode
from tests.support.nodes import merge
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1200)]


def vllm():
    return merge(SMALL_ENGINE, {"python": python_of(VLLM_CPU), **ONE_PROCESS})


def vllm_embedding(model):
    """No option says so: the model has the files of Sentence Transformers."""
    module = {"path": "pooling", "type": "sentence_transformers.models.Pooling"}
    (model / "modules.json").write_text(json.dumps([module]))
    (model / "pooling").mkdir()
    (model / "pooling/config.json").write_text('{"pooling_mode_lasttoken": true}')
    return vllm()


def vllm_reranker(_model):
    """Its score comes from the logits of two tokens, as that of Qwen3-Reranker does."""
    overrides = {
        "architectures": ["LlamaForSequenceClassification"],
        "classifier_from_token": ["n", "y"],
        "method": "from_2_way_softmax",
    }
    return merge(vllm(), {"args": {"hf-overrides": overrides}})


def sglang_embedding(_model):
    """Its /health computes nothing: the gateway asks every 2 s, so the engine would never be idle for a probe."""
    env = {"LAB_FORK": "1", "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": "0"}
    return merge(engine_settings_of(SGLANG), {"args": {"is-embedding": True}, "env": env})


def post(url, body):
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=120) as answer:
        return json.load(answer)


@pytest.mark.parametrize(
    ("settings", "probed", "wrong_tries", "path", "body", "field"),
    [
        (vllm_embedding, "/v1/embeddings", 1, "/v1/embeddings", {"input": "a text"}, "data"),
        (vllm_reranker, "/rerank", 1, "/v1/rerank", {"query": "a", "documents": ["b"]}, "results"),
        (sglang_embedding, "/encode", 0, "/v1/embeddings", {"input": "a text"}, "data"),
    ],
    ids=["vllm-embedding", "vllm-reranker", "sglang-embedding"],
)
def test_it_gets_ready_is_watched_and_serves(tmp_path, settings, probed, wrong_tries, path, body, field):
    model = make_model(tmp_path)
    common = {
        "model": model,
        "idle_probe": "2s",
        "args": {"served-model-name": "tiny"},
        "env": {"PYTHONPATH": IN_ENGINE},
    }
    with GatewayNode(engine=merge(settings(model), common), count=1, ready_seconds=900) as node:
        (unit,) = (u for u in json.loads(node.client.get_plan().plan_json)["units"] if u["kind"] == "engine")
        assert not unit["uses_pool"]

        (log,) = node.directory.rglob(f"{unit['id']}.log")
        answered = f'POST {probed} HTTP/1.1" 200'
        wait_until(lambda: log.read_text().count(answered) >= 4, 120, "idle probes are answered")
        assert log.read_text().count(f"POST {unit['talk']['generation']['path']} ") == wrong_tries

        assert f"it answers at {probed};" in kvtierctl(node, "verify", unit["name"])
        assert len(post(node.url + path, body | {"model": "tiny"})[field]) == 1
        assert list(node.status().problems) == []
