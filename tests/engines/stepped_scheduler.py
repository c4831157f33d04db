"""Steps upstream's schedulers through bursts of hits on a full L1, and prints as JSON which of them came to a standstill.

Usage, in the engine's Python: ``stepped_scheduler.py MODEL CASES``. CASES is JSON: for each name, the role and vLLM's
options. No worker runs. The connector has four blocks of each prompt, and a load ends with the step that began it.
"""

import itertools
import json
import sys
from unittest import mock

import torch
from vllm.plugins import load_general_plugins

load_general_plugins()  # before the scheduler is imported, as in an engine

# ruff: noqa: E402
from idle_connector import IdleConnector
from vllm import SamplingParams
from vllm.config import KVTransferConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.v1.kv_cache_interface import FullAttentionSpec, KVCacheConfig, KVCacheGroupSpec
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager

BLOCK_TOKENS = 128
POOL_TOKENS = 4 * BLOCK_TOKENS
REQUESTS = 12
STEPS = 200
L1_SIZES = range(9, 30)  # in blocks
# The second ends just before a block does, so a drafter's tokens need one more.
PROMPT_LENGTHS = (6 * BLOCK_TOKENS + 8, 5 * BLOCK_TOKENS - 1)


def make_config(model, role, options):
    transfer = KVTransferConfig(
        kv_connector="IdleConnector", kv_connector_module_path="idle_connector", kv_role=role
    )
    arguments = EngineArgs(
        model=model,
        dtype="float32",
        enforce_eager=True,
        max_model_len=2048,
        max_num_batched_tokens=4096,
        block_size=BLOCK_TOKENS,
        enable_prefix_caching=False,
        disable_hybrid_kv_cache_manager=True,
        async_scheduling=False,
        kv_transfer_config=transfer,
        **{name.replace("-", "_"): value for name, value in options.items()},
    )
    return arguments.create_engine_config()


def make_scheduler(config, l1_blocks):
    config.cache_config.num_gpu_blocks = l1_blocks
    layer = FullAttentionSpec(block_size=BLOCK_TOKENS, num_kv_heads=1, head_size=1, dtype=torch.float32)
    return config.scheduler_config.get_scheduler_cls()(
        vllm_config=config,
        kv_cache_config=KVCacheConfig(l1_blocks, [], [KVCacheGroupSpec(["layer"], layer)]),
        structured_output_manager=StructuredOutputManager(config),
        block_size=BLOCK_TOKENS,
    )


def step(scheduler, loaded):
    scheduled = scheduler.schedule()
    names = list(scheduled.num_scheduled_tokens)
    requests = scheduler.requests
    sampled = [
        [1] if requests[name].num_computed_tokens >= requests[name].num_tokens else [] for name in names
    ]
    loading = {name for name in requests if requests[name].status == RequestStatus.WAITING_FOR_REMOTE_KVS}
    output = ModelRunnerOutput(names, {name: index for index, name in enumerate(names)}, sampled)
    output.kv_connector_output = KVConnectorOutput(finished_recving=loading - loaded)
    scheduler.update_from_output(scheduled, output)
    return loading


def hangs(config, l1_blocks, prompt_tokens):
    scheduler = make_scheduler(config, l1_blocks)
    for number in range(REQUESTS):
        scheduler.add_request(
            Request(str(number), [number] * prompt_tokens, SamplingParams(max_tokens=1), None)
        )
    loaded = set()
    for _ in range(STEPS):
        loaded = step(scheduler, loaded)
        if not scheduler.requests:
            return False
    return True


def list_hangs(config, *, load_async):
    with mock.patch.object(
        IdleConnector, "get_num_new_matched_tokens", return_value=(POOL_TOKENS, load_async)
    ):
        return [burst for burst in itertools.product(L1_SIZES, PROMPT_LENGTHS) if hangs(config, *burst)]


def main():
    model, cases = sys.argv[1], json.loads(sys.argv[2])
    results = {}
    for name, (role, options) in cases.items():
        config = make_config(model, role, options)
        results[name] = {
            "scheduler": config.scheduler_config.get_scheduler_cls().__module__,
            "asynchronous": list_hangs(config, load_async=True),
            "synchronous": list_hangs(config, load_async=False),
        }
    print(json.dumps(results))


if __name__ == "__main__":
    main()
