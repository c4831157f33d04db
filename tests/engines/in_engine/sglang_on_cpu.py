"""What SGLang lacks on a CPU for MLA and for MemFabric's transfer. Its storage and transfer code stay unchanged."""

import ctypes
import itertools
import mmap
from unittest import mock

import torch

# For the emulated driver, 16 to 24 TiB are the device's. Each tensor has 16 GiB of that to itself.
DEVICE_ADDRESSES = itertools.count(18 * 2**40, 2**34)
SPARE_BYTES = 4 * 2**20  # MemFabric registers whole hugepages


def support_mla():
    from sgl_kernel import kvcacheio
    from sglang.srt.mem_cache.pool_host import mla as host_cache
    from sglang.srt.models.deepseek_common.attention_backend_handler import (
        AttentionBackendRegistry,
        AttnForwardMethod,
    )

    # The module imports these only where there is a GPU.
    host_cache.transfer_kv_all_layer_direct_lf_pf = kvcacheio.transfer_kv_all_layer_direct_lf_pf
    host_cache.transfer_kv_per_layer_direct_pf_lf = kvcacheio.transfer_kv_per_layer_direct_pf_lf
    AttentionBackendRegistry.register("torch_native", lambda _layer, _batch: AttnForwardMethod.MLA)


def support_handover():
    """Gives device addresses to all that is sent, since MemFabric refuses others."""
    from sglang.srt.disaggregation import utils
    from sglang.srt.disaggregation.ascend import transfer_engine
    from sglang.srt.mem_cache import memory_pool

    allocations = (
        (utils.MetadataBuffers, "__init__"),
        (memory_pool.MHATokenToKVPool, "_create_buffers_normal"),
    )
    for owner, method in allocations:
        setattr(owner, method, mock.patch.object(torch, "zeros", allocate_on_device)(getattr(owner, method)))
    transfer_engine.torch = TorchWithoutNpu()


class TorchWithoutNpu:
    def __getattr__(self, name):
        return getattr(torch, name)

    def zeros(self, *shape, device):
        return torch.zeros(*shape)


def allocate_on_device(shape, *, dtype, device):
    template = torch.empty(shape, dtype=dtype)
    if not template.nbytes:
        return template
    map_memory = ctypes.CDLL(None).mmap
    map_memory.restype = ctypes.c_void_p
    map_memory.argtypes = (
        ctypes.c_void_p,
        ctypes.c_size_t,
        ctypes.c_int,
        ctypes.c_int,
        ctypes.c_int,
        ctypes.c_long,
    )
    address = next(DEVICE_ADDRESSES)
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    if map_memory(address, template.nbytes + SPARE_BYTES, protection, flags, -1, 0) != address:
        raise MemoryError(f"cannot map device memory at {address:#x}")
    memory = (ctypes.c_char * template.nbytes).from_address(address)
    return torch.frombuffer(memory, dtype=dtype).view_as(template)
