"""Two real vLLMs on the CPU behind the real SMG: no request fails while they, the daemon and the gateway are replaced."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.engines.connector_lab import IN_ENGINE
from tests.support.environments import VLLM_CACHE, VLLM_CPU, make_model, python_of
from tests.support.gateway_clients import Load, errors, reference_texts
from tests.support.gateway_lab import GatewayNode, kvtierctl, replace_gateway

MODEL = "tiny"
ENGINE = f"""plugin = "vllm-cpu"
args.dtype = "float32"
args.max-model-len = 512
args.num-gpu-blocks-override = 64
args.enforce-eager = true
args.served-model-name = "{MODEL}"
# One thread each: the spinning threads of two engines on the same cores starve each other.
env.VLLM_CPU_OMP_THREADS_BIND = "nobind"
env.OMP_NUM_THREADS = "1"
# For short starts: scheduler and worker in one process, and nothing compiled.
env.VLLM_ENABLE_V1_MULTIPROCESSING = "0"
env.TORCH_COMPILE_DISABLE = "1"
env.PYTHONPATH = "{IN_ENGINE}"
env.VLLM_CACHE_ROOT = "{VLLM_CACHE}"
"""

pytestmark = [pytest.mark.real, pytest.mark.timeout(2400)]


def test_no_request_fails_while_engines_daemon_and_gateway_are_replaced(tmp_path: Path) -> None:
    engine = f'{ENGINE}python = "{python_of(VLLM_CPU)}"\nmodel = "{make_model(tmp_path)}"\n'
    with GatewayNode(engine, pool="256MiB", ready_seconds=900) as node:
        units = ("kvtier-engine-ref", "kvtier-engine-ref2")
        before = {node.pid(unit) for unit in units}
        expected = reference_texts(node.engines["ref"], MODEL)

        with Load(node.url, expected, clients=2, pause_seconds=0.5, model=MODEL) as load:
            load.wait_for_more(4)
            kvtierctl(node, "restart", "ref", "ref2", "--wait", "600")
            node.stop_daemon()
            node.start_daemon()
            node.wait_ready()
            load.wait_for_more(4)
            replace_gateway(node)
            node.wait_ready()
            load.wait_for_more(4)
        print(f"{len(errors(load.answers))} of {len(load.answers)} failed")
        assert errors(load.answers) == []
        assert before.isdisjoint(node.pid(unit) for unit in units)
