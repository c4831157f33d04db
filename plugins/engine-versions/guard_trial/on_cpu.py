"""Lets vLLM's V2 model runner and vllm-ascend's connector and schedulers run on a CPU."""

from __future__ import annotations

import importlib
import os
import types

import ascend_on_cpu

# Those of vllm-ascend's patches that change the scheduler or its blocks. The stand-ins load the one of balance scheduling.
SCHEDULER_PATCHES = ("patch_kv_cache_admission", "patch_kv_cache_coordinator", "patch_kv_cache_owner_map")
# Imported once, before the engines are forked.
SLOW_MODULES = (
    "vllm.entrypoints.cli.serve",
    "vllm.v1.engine.llm_engine",
    "vllm.v1.worker.cpu_worker",
    "vllm.model_executor.models.transformers",
)


def prepare() -> None:
    """Must run before anything imports vLLM."""
    ascend_on_cpu.set_defaults()
    _interpret_kernels()
    _stand_in_for_npu()
    for module in SLOW_MODULES:
        importlib.import_module(module)


def _interpret_kernels() -> None:
    """The runner's kernels need Triton for CPUs, which has no packages. Any Triton can interpret them with numpy."""
    os.environ["TRITON_INTERPRET"] = "1"
    from triton.backends import backends

    # vLLM only looks whether it is there.
    backends["cpu"] = types.SimpleNamespace(driver=types.SimpleNamespace(is_active=lambda: True))


def _stand_in_for_npu() -> None:
    """Does what vllm-ascend's plugin and its worker do for the connector, with those stand-ins that need no V1 runner."""
    import ascend_0_30
    import ascend_scheduler
    import cpu_worker
    import several_ranks
    import torch_npu
    from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator
    from vllm.v1.worker import utils

    utils.allocate_kv_cache = cpu_worker.with_device_memory(utils.allocate_kv_cache)
    ascend_scheduler.register()
    for patch in SCHEDULER_PATCHES:
        importlib.import_module(f"vllm_ascend.patch.platform.{patch}")
    importlib.import_module("vllm_ascend.distributed.kv_transfer").register_connector()
    ascend_0_30._announce_attention()  # later versions have kept that call
    cpu_worker.configure_as_on_an_npu()
    cpu_worker.sleep_between_steps()
    torch_npu.npu.current_device = several_ranks._device_of_this_rank
    CpuCommunicator._all_group_ranks_share_shm_group_name = lambda _: False  # vLLM's own collectives spin
