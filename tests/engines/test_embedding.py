"""Real engines that embed or rerank, under the real daemon and behind the real SMG, on a node that has a pool."""

from __future__ import annotations

import json
import urllib.request

import pytest

from tests.engines.connector_lab import IN_ENGINE
from tests.support.environments import SGLANG, VLLM_CACHE, VLLM_CPU, environment, make_model, python_of
from tests.support.gateway_lab import GatewayNode, kvtierctl
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]


def vllm():
    return f"""plugin = "vllm-cpu"
python = "{python_of(VLLM_CPU)}"
args.dtype = "float32"
args.max-model-len = 512
args.num-gpu-blocks-override = 64
args.enforce-eager = true
env.VLLM_CPU_OMP_THREADS_BIND = "nobind"
env.OMP_NUM_THREADS = "1"
env.VLLM_ENABLE_V1_MULTIPROCESSING = "0"
env.TORCH_COMPILE_DISABLE = "1"
env.VLLM_CACHE_ROOT = "{VLLM_CACHE}"
"""


def vllm_embedding(model):
    """No option says so: the model has the files of Sentence Transformers."""
    module = {"path": "pooling", "type": "sentence_transformers.models.Pooling"}
    (model / "modules.json").write_text(json.dumps([module]))
    (model / "pooling").mkdir()
    (model / "pooling/config.json").write_text('{"pooling_mode_lasttoken": true}')
    return vllm()


def vllm_reranker(_model):
    """Its score comes from the logits of two tokens, as that of Qwen3-Reranker does."""
    overrides = 'architectures = ["LlamaForSequenceClassification"], classifier_from_token = ["n", "y"]'
    return f'{vllm()}args.hf-overrides = {{ {overrides}, method = "from_2_way_softmax" }}\n'


def sglang_embedding(_model):
    """Its /health computes nothing: the gateway asks every 2 s, so the engine would never be idle for a probe."""
    return f"""{(environment(SGLANG) / "engine.toml").read_text()}
args.is-embedding = true
env.LAB_FORK = "1"
env.SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION = "0"
"""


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
    engine = f'{settings(model)}model = "{model}"\nidle_probe = "2s"\n'
    engine += f'args.served-model-name = "tiny"\nenv.PYTHONPATH = "{IN_ENGINE}"\n'
    with GatewayNode(engine, count=1, ready_seconds=900) as node:
        (unit,) = (u for u in json.loads(node.client.get_plan().plan_json)["units"] if u["kind"] == "engine")
        assert not unit["uses_pool"]

        (log,) = node.directory.rglob(f"{unit['id']}.log")
        answered = f'POST {probed} HTTP/1.1" 200'
        wait_until(lambda: log.read_text().count(answered) >= 4, 120, "idle probes are answered")
        assert log.read_text().count(f"POST {unit['talk']['generation']['path']} ") == wrong_tries

        assert f"it answers at {probed};" in kvtierctl(node, "verify", unit["name"])
        # SMG cannot read the answer of vLLM's reranker.
        url = node.engines[unit["name"]] if settings is vllm_reranker else node.url
        assert len(post(url + path, body | {"model": "tiny"})[field]) == 1
        assert list(node.status().problems) == []
