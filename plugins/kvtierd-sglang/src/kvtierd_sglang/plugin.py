"""The plugin's entry point: the drivers it brings."""

from collections.abc import Sequence

from kvtierd.plugin_api import EngineDriver, hookimpl
from kvtierd_sglang.cpu import SglangCpuDriver
from kvtierd_sglang.driver import SglangDriver

__all__ = ["SglangCpuDriver", "SglangDriver", "kvtierd_engine_drivers"]


@hookimpl
def kvtierd_engine_drivers() -> Sequence[EngineDriver]:
    """Returns the drivers ``sglang`` and ``sglang-cpu``."""
    return [SglangDriver(), SglangCpuDriver()]
