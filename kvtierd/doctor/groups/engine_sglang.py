"""Checks of SGLang's options for L2, L3 and their metrics. The rules themselves are in its plugin."""

from kvtierd.checks import CheckContext, Outcome
from kvtierd.doctor.groups.engine import check_with_driver_rule
from kvtierd.doctor.groups.engine_processes import GROUP

__all__ = ["GROUP"]


@GROUP.check(
    "sglang-report",
    title="SGLang cache reporting",
    why="Without --enable-metrics there is no hit rate, without --enable-cache-report no cached_tokens in an answer: a cache that"
    " works looks like one that does not.",
    fix="--enable-metrics --enable-cache-report; requests add return_cached_tokens_details: true to see the tiers",
)
async def check_sglang_reporting(context: CheckContext) -> Outcome:
    """``--enable-metrics`` and ``--enable-cache-report`` are set.

    Returns the worst outcome of the SGLang driver's rule ``sglang-report``.
    """
    return await check_with_driver_rule(context, "sglang-report", "sglang", "no SGLang")


@GROUP.check(
    "sglang-storage",
    title="SGLang L3 configuration",
    why="L3 requires L2 (--enable-hierarchical-cache). Its options are strict, typed JSON: a quoted number, or a"
    " comment as in the upstream sample, aborts the start.",
    fix='configure the engine under [[engine]] plugin = "sglang": kvtierd renders the JSON from checked values',
)
async def check_sglang_l3_options(context: CheckContext) -> Outcome:
    """The storage backend has L2 enabled and valid JSON options.

    Returns the worst outcome of the SGLang driver's rule ``sglang-storage``.
    """
    return await check_with_driver_rule(context, "sglang-storage", "sglang", "no SGLang with an L3")


@GROUP.check(
    "sglang-policy",
    title="SGLang write and prefetch policies",
    why="write_back stores in L3 only what L2 evicts, and a flush loses the rest; write_through_selective waits for a"
    " second hit. Prefetch policy best_effort recomputes when L3 is slow, so hits are erratic. The default,"
    " timeout, waits a second or more, depending on prompt length.",
    fix="--hicache-write-policy write_through --hicache-storage-prefetch-policy wait_complete",
)
async def check_sglang_policies(context: CheckContext) -> Outcome:
    """SGLang writes through to L3 and waits for prefetches.

    Returns the worst outcome of the SGLang driver's rule ``sglang-policy``.
    """
    return await check_with_driver_rule(context, "sglang-policy", "sglang", "no SGLang with an L3")


@GROUP.check(
    "hicache-size",
    title="SGLang L2 size",
    why="--hicache-size is per rank, in GB of 10^9 bytes: 150 on 8 ranks pins 1.2 TB. Each rank checks only its own"
    ' share against free memory less a 10 GiB reserve, hence "Requesting 40.00 GB but only have 44.87 GB free".',
    fix='l2 = "320GiB" in [[engine]] is for the whole engine: kvtierd divides it',
)
async def check_hicache_size(context: CheckContext) -> Outcome:
    """L2 of all ranks, the pool and SGLang's 10 GiB reserve fit in host memory.

    Returns the worst outcome of the SGLang driver's rule ``hicache-size``.
    """
    return await check_with_driver_rule(context, "hicache-size", "sglang", "no SGLang with an L2")
