"""vllm-ascend's own connector in the real vLLM, in a real container, over the emulated driver."""

import json
from pathlib import Path

import pytest

from kvtierd.emulator.build import ensure_driver
from tests.host.engine_image import IMAGE
from tests.host.npu_host import META
from tests.support.environments import CACHE, VLLM_ASCEND, environment, make_model, python_of

PLAIN = 'docker_args = ["--entrypoint="]\n'  # the image's would put its own CANN first
ENGINE = "kvtier-engine-tiny"
POOL_TOKENS = 512
REQUEST = {"prompt": [3 + n * n % 251 for n in range(POOL_TOKENS + 8)], "max_tokens": 8}
REQUEST |= {"temperature": 0, "ignore_eos": True, "logprobs": 0}


def settings(mounts):
    return f"""
[node]
series = "emulated"
[pool]
dram = "1GiB"
protocol = "device_sdma"
host_reserve = "256MiB"
host_free = "256MiB"
{META}{PLAIN}
[[engine]]
name = "tiny"
plugin = "vllm-ascend"
runner = "docker"
image = "{IMAGE}"
python = "{python_of(VLLM_ASCEND)}"
model = "/data/tiny"
devices = [0]
port = 8113
mounts = {json.dumps(mounts)}
env.VLLM_CACHE_ROOT = "{environment(VLLM_ASCEND)}/cache"  # spares a minute if other tests have filled it
{PLAIN}
[engine.args]
dtype = "float32"
enforce-eager = true
max-model-len = 1024
enable-prefix-caching = false  # so cached tokens are the pool's
enable-prompt-tokens-details = true
"""


def ask(host, **fields):
    """The answer, and how many tokens of the prompt were not computed."""
    url = "http://127.0.0.1:8113/v1/completions"
    reply = json.loads(
        host.run("curl", "--silent", "--fail-with-body", "--json", json.dumps(REQUEST | fields), url)
    )
    return reply["choices"][0], (reply["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)


def test_a_container_gets_the_computed_answer_from_the_pool_in_another(boot):
    # The environments name each other and their interpreter by path, so the container has them at the same places.
    # An interpreter of the distribution is in the image already.
    outside = {CACHE, python_of(VLLM_ASCEND).resolve().parents[1]} - {Path("/usr")}
    shown = {directory: f"/media/outside-{n}" for n, directory in enumerate(outside)}
    host = boot(read_only=shown)
    make_model(host.path("/data/tiny"))
    ensure_driver(host.path("/var/cache/kvtierd/emulator"))  # the guest has no compiler
    host.start(settings([f"{in_guest}:{directory}:ro" for directory, in_guest in shown.items()]))
    host.until(lambda: host.units().get(ENGINE, {}).get("state") in {"ready", "stopping", "failed"}, 600)
    host.until_ready(5)
    assert host.containers().keys() == {"kvtier-meta-main", "kvtier-pool-0", ENGINE}
    log_tags = json.loads(host.run("cat", "/run/kvtierd/log-tags.json"))["tags"]
    assert log_tags[ENGINE] in host.run("kvtierctl", "logs", ENGINE, "--lines", "200")

    computed, cached = ask(host)
    assert cached == 0
    # The connector saves after it has answered.
    loaded = host.until(lambda: (again := ask(host))[1] == POOL_TOKENS and again[0], 30)
    assert loaded["text"] == computed["text"]
    assert loaded["logprobs"]["token_logprobs"] == pytest.approx(
        computed["logprobs"]["token_logprobs"], abs=0.001
    )

    # The pool guard has reached the container: this request must not hit.
    assert ask(host, prompt_logprobs=0)[1] == 0
    assert "pool guard" not in host.run("kvtierctl", "status", "--json")
