"""Stands in for torch_npu: the names that vllm-ascend's KV pool connector uses.

Work on a CPU is done when its call returns, so events and streams have nothing to wait for.
"""

from __future__ import annotations

import types

import torch


class Event:
    """A point in a stream. It has always been reached."""

    def record(self, stream: Stream | None = None) -> None: ...

    def wait(self, stream: Stream | None = None) -> None: ...

    def synchronize(self) -> None: ...

    def query(self) -> bool:
        return True


class Stream:
    """A queue of the device's work. It is always empty."""

    def wait_stream(self, other: Stream) -> None: ...

    def synchronize(self) -> None: ...


npu = torch.npu = types.SimpleNamespace(
    Event=Event,
    Stream=Stream,
    current_stream=Stream,
    current_device=lambda: 0,  # the first of ASCEND_RT_VISIBLE_DEVICES
    set_device=lambda _device: None,
    is_available=lambda: False,  # other libraries must stay on the CPU
)

# Data types that vllm-ascend names while it is imported.
float4_e2m1fn_x2 = object()
float8_e8m0fnu = object()
hifloat8 = object()
