"""A vLLM plugin that gives vLLM on a CPU the AscendStoreConnector of vllm-ascend, and nothing else of it.

The connector is upstream's, unchanged. This does the three things for it that vllm-ascend's worker does on an NPU: it
registers the connector, puts the KV cache into device memory, and tells the connector when attention runs.
"""

from __future__ import annotations

import ctypes
import functools
import importlib.util
import mmap
import os
import sys
import types
from typing import Any

STORE = "vllm_ascend.distributed.kv_transfer.kv_pool.ascend_store"
DEVICE_ADDRESS = 18 * 2**40  # for the emulated driver, 16 to 24 TiB are the device's
ENVIRONMENT = {
    "VLLM_PLUGINS": "ascend_on_cpu",  # vllm-ascend's own plugins would make the NPU vLLM's platform
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # a single rank runs in the scheduler's process, as on an NPU
    "VLLM_CPU_KVCACHE_SPACE": "1",  # GiB
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",  # the spinning threads of several engines starve each other
    "TORCH_COMPILE_DISABLE": "1",  # compiling takes minutes
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_NO_USAGE_STATS": "1",
    "DO_NOT_TRACK": "1",
}


def set_defaults() -> None:
    """Runs when the interpreter starts, so that an engine's settings need nothing for the CPU."""
    for name, value in ENVIRONMENT.items():
        os.environ.setdefault(name, value)
    # The connector's socket has a fixed name. In /tmp, the emulated nodes of one machine would take each other's.
    beside_conf = os.path.dirname(os.environ.get("MMC_LOCAL_CONFIG_PATH", ""))  # noqa: PTH120 - pathlib is slow to import
    if os.access(beside_conf, os.W_OK):
        os.environ.setdefault("VLLM_RPC_BASE_PATH", beside_conf)


def register() -> None:
    """vLLM calls this in each of its processes."""
    import torch_npu  # noqa: F401 - it adds torch.npu
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    _skip_package_init("vllm_ascend.spec_decode")  # it imports the NPU's kernels
    KVConnectorFactory.register_connector(
        "AscendStoreConnector", f"{STORE}.ascend_store_connector", "AscendStoreConnector"
    )
    _put_the_cache_on_the_device()
    _announce_attention()


def _skip_package_init(name: str) -> None:
    package = types.ModuleType(name)
    package.__path__ = list(importlib.util.find_spec(name).submodule_search_locations)
    sys.modules[name] = package


def _put_the_cache_on_the_device() -> None:
    """MemFabric refuses the connector's copies unless the KV cache has a device address."""
    from unittest import mock

    from vllm.v1.worker import utils

    utils.allocate_kv_cache = mock.patch("torch.zeros", _device_zeros)(utils.allocate_kv_cache)


def _device_zeros(size_bytes: int, *, dtype: Any, device: Any) -> Any:
    import torch

    libc = ctypes.CDLL(None)
    word = ctypes.c_size_t
    libc.mmap.restype = word
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    if libc.mmap(word(DEVICE_ADDRESS), word(size_bytes), protection, flags, -1, word(0)) != DEVICE_ADDRESS:
        raise MemoryError(f"cannot map {size_bytes} bytes of device memory at {DEVICE_ADDRESS:#x}")
    return torch.frombuffer((ctypes.c_char * size_bytes).from_address(DEVICE_ADDRESS), dtype=dtype)


def _announce_attention() -> None:
    """With use_layerwise, the next layer is loaded while attention runs; the attention back end says when that is."""
    from vllm.v1.attention.backends.cpu_attn import CPUAttentionBackendImpl

    forward = CPUAttentionBackendImpl.forward

    @functools.wraps(forward)
    def announced(*arguments: Any, **named: Any) -> Any:
        with importlib.import_module(f"{STORE}.attention_fence").attention_transfer_window():
            return forward(*arguments, **named)

    CPUAttentionBackendImpl.forward = announced
