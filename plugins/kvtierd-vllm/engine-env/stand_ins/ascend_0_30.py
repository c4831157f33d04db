"""Does for the connectors of vllm-ascend 0.30 what that version's worker does on an NPU."""

from __future__ import annotations

import functools
import importlib
from typing import Any

import ascend_scheduler
import several_ranks
from cpu_worker import with_device_memory

STORE = "vllm_ascend.distributed.kv_transfer.kv_pool.ascend_store"


def register() -> None:
    from vllm.v1.worker import utils

    ascend_scheduler.skip_package_init("vllm_ascend.spec_decode")  # it imports the NPU's kernels
    ascend_scheduler.register()
    importlib.import_module("vllm_ascend.distributed.kv_transfer").register_connector()
    utils.allocate_kv_cache = with_device_memory(utils.allocate_kv_cache)
    _announce_attention()
    _configure_handover()
    several_ranks.register()


def _announce_attention() -> None:
    """With use_layerwise, the next layer is loaded while attention runs; the attention back end says when that is."""
    from vllm.v1.attention.backends.cpu_attn import CPUAttentionBackendImpl

    forward = CPUAttentionBackendImpl.forward

    @functools.wraps(forward)
    def announced(*arguments: Any, **named: Any) -> Any:
        with importlib.import_module(f"{STORE}.attention_fence").attention_transfer_window():
            return forward(*arguments, **named)

    CPUAttentionBackendImpl.forward = announced


def _configure_handover() -> None:
    """Checks the sizes of a prefill or decode engine and builds vllm-ascend's own config, as the NPU's platform does."""
    from vllm.platforms.cpu import CpuPlatform

    update_for_cpu = CpuPlatform.check_and_update_config

    def update(config: Any) -> None:
        update_for_cpu(config)
        if config.kv_transfer_config is not None and config.kv_transfer_config.kv_role != "kv_both":
            importlib.import_module("vllm_ascend.utils").check_kv_extra_config(config)
            importlib.import_module("vllm_ascend.ascend_config").init_ascend_config(config)

    CpuPlatform.check_and_update_config = staticmethod(update)
