"""Asks an engine's driver whether the pool can serve a model, and in which blocks."""

from __future__ import annotations

import dataclasses
from typing import Final

from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.model_cache import ModelCache, PoolSupport
from kvtierd.plugins import load_plugins

DEFAULT_PLUGIN: Final = "vllm-ascend"


@dataclasses.dataclass(frozen=True, slots=True)
class SizingSupport:
    """The unit of hits if the model makes it larger than usual, and what the reader must know of the engine."""

    block_tokens: int | None = None
    conditions: tuple[str, ...] = ()


def query_pool_support(
    model: ModelCache,
    plugin: str | None,
    version: str | None,
    *,
    tensor_parallel: int,
    block_tokens: int | None,
) -> SizingSupport:
    """Returns the block size and caveats with which the driver's engine can use the pool for this model.

    If the engine cannot use the pool, the result has only a caveat that says why.

    The result is empty if the driver cannot tell, or if no ``plugin`` is named and the model is not hybrid. Without a
    version, the caveats name versions with other block sizes. Raises ``PluginError`` if ``plugin`` is not installed.
    """
    if plugin is None and not model.is_hybrid:
        return SizingSupport()  # spares loading the plugins
    plugins = load_plugins()
    driver = plugins.driver(plugin) if plugin else plugins.drivers.get(DEFAULT_PLUGIN)
    judge = getattr(driver, "pool_support", None)
    if driver is None or judge is None:
        return SizingSupport()

    def support_for_version(asked_version: str | None) -> PoolSupport:
        answer: PoolSupport = judge(
            model, asked_version, tensor_parallel=tensor_parallel, block_tokens=block_tokens
        )
        return answer

    support = support_for_version(version)
    if support.obstacle:
        return SizingSupport(conditions=(f"the pool can give no hit: {support.obstacle}; {support.remedy}",))
    versions_by_block: dict[int, list[str]] = {}
    for other_version in () if version else _list_recorded_versions(driver):
        other_block = support_for_version(other_version).block_tokens
        if other_block and other_block != support.block_tokens:
            versions_by_block.setdefault(other_block, []).append(other_version)
    conditions = tuple(
        f"the figures are for the newest {driver.name}. Other versions, such as {' and '.join(versions)}, have blocks of"
        f" {block:,} tokens, and shorter prompts never hit there; give yours as --engine-version"
        for block, versions in versions_by_block.items()
    )
    return SizingSupport(support.block_tokens, conditions)


def _list_recorded_versions(driver: EngineDriver) -> tuple[str, ...]:
    profile = getattr(driver, "profile", None)
    return tuple(profile(None).recorded.known) if profile else ()
