"""Checks of SGLang's hierarchical cache options for L2, L3 and their metrics.

Sources: SGLang's arguments (0.5.23 and 1.0.1), the README of its npu_memcache storage, and the issues that a check names.
"""

from __future__ import annotations

from typing import Final

from kvtierd.checks import CheckContext, Outcome, absent, fail, note, warn, worst
from kvtierd.doctor.engine_lines import EngineLine, engine_lines
from kvtierd.doctor.groups.engine import version_of
from kvtierd.doctor.groups.engine_processes import GROUP
from kvtierd.errors import ConfError
from kvtierd.mmc_conf.sglang_check import check_sglang_storage
from kvtierd.mmc_conf.versions import KNOWN_VERSIONS
from kvtierd.plan.series import detect_series
from kvtierd.quantities import GIB, format_size

__all__ = ["GROUP"]

GB: Final = 1000**3
RESERVE_BYTES: Final = 10 * GIB  # host memory that SGLang reserves
_EXTRA: Final = "hicache-storage-backend-extra-config"


async def _lines(context: CheckContext) -> list[EngineLine]:
    return [line for line in await engine_lines(context) if line.kind == "sglang"]


@GROUP.check(
    "sglang-report",
    title="SGLang cache reporting",
    why="Without --enable-metrics there is no hit rate, without --enable-cache-report no cached_tokens in an answer: a cache that"
    " works looks like one that does not.",
    fix="--enable-metrics --enable-cache-report; requests add return_cached_tokens_details: true to see the tiers",
)
async def sglang_report(context: CheckContext) -> Outcome:
    """``--enable-metrics`` and ``--enable-cache-report`` are set."""
    lines = await _lines(context)
    if not lines:
        return absent("no SGLang")
    found = []
    for line in lines:
        missing = [
            f"--{flag}" for flag in ("enable-metrics", "enable-cache-report") if flag not in line.flags
        ]
        if missing:
            found.append(note(f"{line.who}: without {' and '.join(missing)}"))
    return worst(found, "metrics and cache report are on")


@GROUP.check(
    "sglang-storage",
    title="SGLang L3 configuration",
    why="L3 requires L2 (--enable-hierarchical-cache). Its options are strict, typed JSON: a quoted number, or a"
    " comment as in the upstream sample, aborts the start.",
    fix='configure the engine under [[engine]] plugin = "sglang": kvtierd renders the JSON from checked values',
)
async def sglang_storage(context: CheckContext) -> Outcome:
    """The storage backend has L2 enabled and valid JSON options."""
    lines = [line for line in await _lines(context) if "hicache-storage-backend" in line.flags]
    if not lines:
        return absent("no SGLang with an L3")
    a3 = detect_series((await context.inventory()).npus).series == "A3"
    found: list[Outcome] = []
    for line in lines:
        backend = line.flags["hicache-storage-backend"]
        if "enable-hierarchical-cache" not in line.flags:
            found.append(fail(f"{line.who}: {backend} without --enable-hierarchical-cache"))
        if backend == "ascend_memcache":
            version = version_of(line.versions.get("sglang"))
            if version is None or version >= (0, 5, 23):
                found.append(warn(f"{line.who}: ascend_memcache is called npu_memcache from 0.5.23 on"))
        if not line.uses_memcache:
            continue
        text = line.flags.get(_EXTRA)
        if text is None:
            found.append(warn(f"{line.who}: no --{_EXTRA}: MemCache defaults to 127.0.0.1:5000 with 1 GB"))
            continue
        if not text.startswith("@"):  # the name of a file
            found += _json(line, text, a3=a3)
    return worst(found, "; ".join(f"{line.who}: {line.flags['hicache-storage-backend']}" for line in lines))


def _json(line: EngineLine, text: str, *, a3: bool) -> list[Outcome]:
    newest = KNOWN_VERSIONS[-1]
    try:
        problems = check_sglang_storage(
            text.encode(), line.memcache or newest, a3=a3, assume_version=str(newest)
        )
    except ConfError as error:
        return [warn(f"{line.who}: {error.message}")]
    return [(fail if p.severity == "error" else warn)(f"{line.who}: {p.message}", p.hint) for p in problems]


@GROUP.check(
    "sglang-policy",
    title="SGLang write and prefetch policies",
    why="write_back stores in L3 only what L2 evicts, and a flush loses the rest; write_through_selective waits for a"
    " second hit. Prefetch policy best_effort recomputes when L3 is slow, so hits are erratic. The default,"
    " timeout, waits a second or more, depending on prompt length.",
    fix="--hicache-write-policy write_through --hicache-storage-prefetch-policy wait_complete",
)
async def sglang_policy(context: CheckContext) -> Outcome:
    """SGLang writes through to L3 and waits for prefetches."""
    lines = [line for line in await _lines(context) if "hicache-storage-backend" in line.flags]
    if not lines:
        return absent("no SGLang with an L3")
    found: list[Outcome] = []
    for line in lines:
        write = line.flags.get("hicache-write-policy", "write_through")
        prefetch = line.flags.get("hicache-storage-prefetch-policy")
        if write == "write_back":
            found.append(
                warn(f"{line.who}: write_back (issue 37172: a flush loses what was not written yet)")
            )
        elif write == "write_through_selective":
            found.append(note(f"{line.who}: write_through_selective: a prefix is written at its second hit"))
        if prefetch == "best_effort":
            found.append(note(f"{line.who}: prefetch policy best_effort: a slow lookup counts as a miss"))
    return worst(found, "writes through and waits for prefetches")


@GROUP.check(
    "hicache-size",
    title="SGLang L2 size",
    why="--hicache-size is per rank, in GB of 10^9 bytes: 150 on 8 ranks pins 1.2 TB. Each rank checks only its own"
    ' share against free memory less a 10 GiB reserve, hence "Requesting 40.00 GB but only have 44.87 GB free".',
    fix='l2 = "320GiB" in [[engine]] is for the whole engine: kvtierd divides it',
)
async def hicache_size(context: CheckContext) -> Outcome:
    """L2 of all ranks, the pool and SGLang's 10 GiB reserve fit in host memory."""
    lines = [line for line in await _lines(context) if "enable-hierarchical-cache" in line.flags]
    if not lines:
        return absent("no SGLang with an L2")
    inventory = await context.inventory()
    plan = await context.plan() if context.settings else None
    pool = plan.pool.capacity_bytes if plan else 0
    found: list[Outcome] = []
    detail = []
    for line in lines:
        size = line.number("hicache-size", 0)
        if not size:
            ratio = line.flags.get("hicache-ratio")
            size_text = (
                f"{ratio} times L1, whatever is free" if ratio else "2 times L1, or 80 % of what is free"
            )
            found.append(note(f"{line.who}: no --hicache-size: L2 becomes {size_text}"))
            continue
        ranks = line.number("tensor-parallel-size", 1) * line.number("pipeline-parallel-size", 1)
        if "enable-dp-attention" not in line.flags:
            ranks *= line.number("data-parallel-size", 1)
        ranks = -(-ranks // line.number("nnodes", 1))
        version = version_of(line.versions.get("sglang"))
        copies = 2 if line.hybrid and (version is None or version < (0, 5, 23)) else 1
        taken = size * GB * ranks * copies
        text = f"{line.who}: {size} GB x {ranks} ranks{' x 2 pools' if copies == 2 else ''} = {format_size(taken)}"
        if pool:
            text += f", the pool {format_size(pool)}"
        detail.append(text)
        needed = taken + pool + RESERVE_BYTES
        if needed > inventory.memory_total_bytes:
            found.append(fail(f"{text}; the host has {format_size(inventory.memory_total_bytes)}"))
        elif line.source == "given" and needed > inventory.memory_available_bytes:
            found.append(warn(f"{text}; {format_size(inventory.memory_available_bytes)} are available"))
    return worst(found, "; ".join(detail))
