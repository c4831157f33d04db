"""Tensor parallelism and asynchronous scheduling on a CPU, for vLLM 0.23 and later."""

from __future__ import annotations

import cpu_worker
import torch_npu


def register() -> None:
    from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator

    torch_npu.npu.current_device = _device_of_this_rank
    # vLLM then uses the collectives of PyTorch. Its own spin.
    CpuCommunicator._all_group_ranks_share_shm_group_name = lambda _: False
    cpu_worker.sleep_between_steps()
    cpu_worker.configure_as_on_an_npu()


def _device_of_this_rank() -> int:
    """Its position in ASCEND_RT_VISIBLE_DEVICES. The scheduler's process has no rank, and takes the first."""
    from vllm.distributed import parallel_state

    if not parallel_state.model_parallel_is_initialized():
        return 0
    return parallel_state.get_world_group().local_rank
