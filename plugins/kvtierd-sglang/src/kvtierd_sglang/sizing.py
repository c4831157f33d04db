"""Counts an engine's ranks and divides the host's L2 budget among them.

SGLang's ``--hicache-size`` is in GB of 10^9 bytes, a whole number, and for each rank: eight ranks with 150 pin 1.2 TB.
It keeps 10 GiB of the host's memory back for itself. DeepSeek-V4 refuses the flag and takes ``--hicache-ratio`` only.
Releases before 0.5.23 sized every pool of a hybrid model with the whole figure (twice the memory); 0.5.23 splits it.
"""

from typing import Final

from kvtierd.plugin_api import EngineContext, ModelCache, Remarks, version_of
from kvtierd.quantities import GIB, format_size
from kvtierd_sglang.flags import DATA_FLAGS, PIPELINE_FLAGS, TENSOR_FLAGS, SglangOptions

GB: Final = 1000**3
DEEPSEEK_V4: Final = "deepseek_v4"  # its model_type
RESERVE_BYTES: Final = 10 * GIB  # HICACHE_HOST_MEMORY_RESERVE_BYTES


def describe_size_rejection(model: ModelCache) -> str:
    """Returns why SGLang may reject ``--hicache-size`` for this model, or "". It is sure only for ``DEEPSEEK_V4``."""
    return "SGLang rejects --hicache-size with DeepSeek-V4" if model.kind == "compressed" else ""


def l2_copies(version: str | None, *, hybrid: bool) -> int:
    """Returns how often a rank allocates ``--hicache-size``: 2 for a hybrid model's two pools before 0.5.23, else 1.

    An unknown version counts as an old one.
    """
    return 2 if hybrid and (version_of(version) or (0,)) < (0, 5, 23) else 1


def count_ranks(options: SglangOptions) -> int:
    """Returns the number of processes with a KV cache, over all hosts of the engine.

    Data parallelism of the attention lies inside the tensor-parallel ranks; plain data parallelism multiplies them.
    """
    ranks = options.number(*TENSOR_FLAGS) * options.number(*PIPELINE_FLAGS)
    return ranks if options.is_on("enable-dp-attention") else ranks * options.number(*DATA_FLAGS)


def size_l2(context: EngineContext, options: SglangOptions, ranks_here: int, remarks: Remarks) -> int | None:
    """Returns ``--hicache-size``: the engine's L2 budget divided among its ranks on this host, rounded down to whole GB.

    Without a budget it returns ``None``, and SGLang chooses. It refuses DeepSeek-V4, a budget below 1 GB a rank, and
    one with which L2, the pool and the reserve exceed the host's memory.
    """
    budget_bytes = context.l2_bytes
    has_ratio = "hicache-ratio" in options.flags
    if budget_bytes is None:
        if not has_ratio:
            _note_unbounded_l2(context, remarks)
        return None
    rejection = describe_size_rejection(context.model_cache)
    ratio_hint = "remove l2 and write args.hicache-ratio: L2 becomes that many times L1"
    if rejection and context.model_cache.family == DEEPSEEK_V4:
        remarks.refuse("engine.l2-unsupported", rejection, ratio_hint)
        return None
    copies = l2_copies(context.version, hybrid=bool(context.model_cache.is_hybrid))
    doubled = copies == 2
    per_rank_gb = budget_bytes // (ranks_here * copies * GB)
    ranks = f"{ranks_here} rank{'' if ranks_here == 1 else 's'}"
    twice = " x 2 pools of a hybrid model" if doubled else ""
    if per_rank_gb == 0:
        remarks.refuse(
            "engine.l2-too-small",
            f"l2 = {format_size(budget_bytes)} over {ranks}{twice} is less than 1 GB each,"
            " SGLang's smallest --hicache-size",
            f'write at least l2 = "{ranks_here * copies}GB", or leave l2 out',
        )
        return None
    if rejection:
        remarks.note("engine.l2-unsupported", f"{rejection}. If this is one, {ratio_hint}")
    elif has_ratio:
        remarks.note("engine.l2-twice", "SGLang ignores hicache-ratio, since l2 gives a size")
    taken_bytes = per_rank_gb * copies * ranks_here * GB
    remarks.note(
        "engine.l2-size",
        f"l2: {format_size(budget_bytes)} / {ranks}{' / 2' if doubled else ''} = --hicache-size {per_rank_gb}"
        f" (GB of 10^9 bytes, for each rank): {per_rank_gb} GB x {ranks}{twice} = {format_size(taken_bytes)}",
    )
    needed_bytes = taken_bytes + context.pool.capacity_bytes + RESERVE_BYTES
    inventory = context.inventory
    sum_text = (
        f"L2 {format_size(taken_bytes)} + pool {format_size(context.pool.capacity_bytes)} + {format_size(RESERVE_BYTES)}"
        f" that SGLang keeps back = {format_size(needed_bytes)}"
    )
    if needed_bytes > inventory.memory_total_bytes:
        text = f"{sum_text}, but the host has {format_size(inventory.memory_total_bytes)}"
        remarks.refuse("engine.l2-too-big", text, "lower l2, or [pool] dram")
    elif needed_bytes > inventory.memory_available_bytes:
        text = f"{sum_text}, but {format_size(inventory.memory_available_bytes)} are available now"
        remarks.note("engine.l2-memory-now", f"l2: {text} (less what runs of this plan)")
    return per_rank_gb


def _note_unbounded_l2(context: EngineContext, remarks: Remarks) -> None:
    bound = "args.hicache-ratio" if context.model_cache.kind == "compressed" else 'l2 = "64GiB" in [[engine]]'
    remarks.note(
        "engine.l2-unbounded",
        "no l2 budget: SGLang sizes L2 by itself, as twice L1 but at most 80 % of the host's free memory;"
        f" write {bound} to bound it",
    )
