"""What vLLM's worker for CPUs lacks in every version: device memory, streams, and ranks that share a few cores."""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import mmap
import os
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch
import torch_npu

POLL_SECONDS = 0.002
# For the emulated driver, 16 to 24 TiB are the device's. Each tensor has 16 GiB of that to itself.
_DEVICE_ADDRESSES = itertools.count(18 * 2**40, 2**34)


def with_device_memory(allocate: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps the allocation of the KV cache. MemFabric refuses the connector's copies unless it has a device address."""
    return mock.patch("torch.zeros", _device_zeros)(allocate)


def _device_zeros(size_bytes: int, *, dtype: Any, device: Any) -> Any:
    address = next(_DEVICE_ADDRESSES)
    libc = ctypes.CDLL(None)
    word = ctypes.c_size_t
    libc.mmap.restype = word
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    if libc.mmap(word(address), word(size_bytes), protection, flags, -1, word(0)) != address:
        raise MemoryError(f"cannot map {size_bytes} bytes of device memory at {address:#x}")
    return torch.frombuffer((ctypes.c_char * size_bytes).from_address(address), dtype=dtype)


def copy_outputs_without_a_device() -> None:
    """With asynchronous scheduling, vLLM copies each step's output on a stream of CUDA."""
    from vllm.v1.worker.gpu_model_runner import AsyncGPUModelRunnerOutput

    start_copy = AsyncGPUModelRunnerOutput.__init__
    torch.cuda.current_stream = lambda *_: torch_npu.Stream()
    torch.cuda.stream = contextlib.nullcontext

    @mock.patch("torch.Event", torch_npu.Event)
    def copy_at_once(output: Any, **named: Any) -> None:
        named["async_output_copy_stream"] = torch_npu.Stream()
        start_copy(output, **named)

    AsyncGPUModelRunnerOutput.__init__ = copy_at_once


def sleep_between_steps() -> None:
    """Workers spin while they wait for the scheduler, which starves the others where they share cores."""
    from vllm.distributed.device_communicators import shm_broadcast

    shm_broadcast.sched_yield = lambda: time.sleep(POLL_SECONDS)


def configure_as_on_an_npu() -> None:
    """Workers are forked and scheduling is as asked for. vLLM's platform for CPUs overrides both."""
    from vllm.platforms.cpu import CpuPlatform

    update_for_cpu = CpuPlatform.check_and_update_config

    def update(config: Any) -> None:
        is_asynchronous = config.scheduler_config.async_scheduling
        update_for_cpu(config)
        config.scheduler_config.async_scheduling = is_asynchronous
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"

    CpuPlatform.check_and_update_config = staticmethod(update)
