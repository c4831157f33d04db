"""The rules by which ``kvtierctl doctor`` judges an SGLang command line, planned or written by hand.

Sources: SGLang's arguments (0.5.23 and 1.0.1), the README of its npu_memcache storage, and the issues that a rule names.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

from kvtierd.plugin_api import (
    KNOWN_VERSIONS,
    CheckContext,
    CommandRule,
    ConfError,
    EngineLine,
    Outcome,
    check_sglang_storage,
    detect_series,
    fail,
    note,
    ok,
    version_of,
    warn,
)
from kvtierd.quantities import format_size
from kvtierd_sglang.sizing import DEEPSEEK_V4, GB, RESERVE_BYTES, describe_size_rejection, l2_copies
from kvtierd_sglang.storage import IGNORED_KEY_CODES

_BACKEND: Final = "hicache-storage-backend"
_EXTRA: Final = "hicache-storage-backend-extra-config"
_L2: Final = "enable-hierarchical-cache"
_DECODE_OFFLOAD: Final = "disaggregation-decode-enable-offload-kvcache"
_LARGEST_PINNED_GB: Final = 200


async def check_reuse(lines: Sequence[EngineLine], _: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that the radix cache is on.

    Yields for each line that turns it off a failure if it has L2, else a note. A hybrid model yields a note too.
    """
    for line in lines:
        yield ok(f"{line.who}: blocks of {line.number('page-size', 0) or 'the default size'}")
        if line.hybrid:
            yield note(
                f"{line.who}: {line.model} is hybrid: its blocks may be much larger, and nothing below a block is reused"
            )
        if "disable-radix-cache" not in line.flags:
            continue
        if _L2 not in line.flags:
            yield note(f"{line.who}: --disable-radix-cache turns L1 off, so it keeps no KV")
        else:
            yield fail(f"{line.who}: --disable-radix-cache turns L1 off, and L2 and L3 depend on it")


async def check_reporting(lines: Sequence[EngineLine], _: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that ``--enable-metrics`` and ``--enable-cache-report`` are set.

    Yields for each line ok, or a note that names the missing flags.
    """
    for line in lines:
        missing = [
            f"--{flag}" for flag in ("enable-metrics", "enable-cache-report") if flag not in line.flags
        ]
        yield (
            note(f"{line.who}: without {' and '.join(missing)}")
            if missing
            else ok("metrics and cache report are on")
        )


async def check_storage(lines: Sequence[EngineLine], context: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that the storage back end has L2 enabled and valid JSON options.

    Yields ok for each line with a back end, then a warning for no L2, MemCache's old name or missing options.
    Only MemCache's inline JSON is checked, and yields its failures and warnings.
    """
    for line in (line for line in lines if _BACKEND in line.flags):
        backend = line.flags[_BACKEND]
        text = line.flags.get(_EXTRA)
        yield ok(f"{line.who}: {backend}")
        if _L2 not in line.flags and _DECODE_OFFLOAD not in line.flags:
            yield warn(f"{line.who}: {backend} is not used without --{_L2}")
        version = version_of(line.versions.get("sglang"))
        if backend == "ascend_memcache" and (version is None or version >= (0, 5, 23)):
            yield warn(f"{line.who}: ascend_memcache is called npu_memcache from 0.5.23 on")
        if not line.uses_memcache:
            continue
        if text is None:
            yield warn(f"{line.who}: no --{_EXTRA}: MemCache defaults to 127.0.0.1:5000 with 1 GB")
        elif not text.startswith("@"):  # the name of a file
            a3 = detect_series((await context.inventory()).npus).series == "A3"
            for outcome in _check_storage_json(line, text, a3=a3):
                yield outcome


def _check_storage_json(line: EngineLine, text: str, *, a3: bool) -> list[Outcome]:
    """Returns a failure for each error in MemCache's JSON options, and a warning for the rest and for ignored keys."""
    newest = KNOWN_VERSIONS[-1]
    try:
        problems = check_sglang_storage(
            text.encode(), line.memcache or newest, a3=a3, assume_version=str(newest)
        )
    except ConfError as error:
        return [warn(f"{line.who}: {error.message}")]
    outcomes = []
    for problem in problems:
        is_fatal = problem.severity == "error" and problem.code not in IGNORED_KEY_CODES
        report = fail if is_fatal else warn
        outcomes.append(report(f"{line.who}: {problem.message}", problem.hint))
    return outcomes


async def check_storage_policies(lines: Sequence[EngineLine], _: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that SGLang writes through to L3 and waits for prefetches.

    Yields ok for each line with a back end, then a warning for ``write_back``, and a note for
    ``write_through_selective`` or ``best_effort``.
    """
    for line in (line for line in lines if _BACKEND in line.flags):
        yield ok("writes through and waits for prefetches")
        write = line.flags.get("hicache-write-policy")
        if write == "write_back":
            yield warn(f"{line.who}: write_back (issue 37172: a flush loses what was not written yet)")
        elif write == "write_through_selective":
            yield note(f"{line.who}: write_through_selective: a prefix is written at its second hit")
        if line.flags.get("hicache-storage-prefetch-policy") == "best_effort":
            yield note(f"{line.who}: prefetch policy best_effort: a slow lookup counts as a miss")


async def check_l2_size(lines: Sequence[EngineLine], context: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that L2 of all ranks, the pool and SGLang's reserve fit in host memory.

    Yields for each line with L2 a note without ``--hicache-size``, a failure for DeepSeek-V4 or above the total memory,
    a warning above the available memory (only for a given line), or ok.
    """
    for line in (line for line in lines if _L2 in line.flags):
        size_gb = line.number("hicache-size", 0)
        if not size_gb:
            ratio = line.flags.get("hicache-ratio")
            chosen = f"{ratio} times L1, whatever is free" if ratio else "2 times L1, or 80 % of what is free"
            yield note(f"{line.who}: no --hicache-size: L2 becomes {chosen}")
            continue
        if rejection := describe_size_rejection(line.model_cache):
            report = fail if line.model_cache.family == DEEPSEEK_V4 else warn
            yield report(f"{line.who}: {rejection}", "use --hicache-ratio")
        inventory = await context.inventory()
        plan = await context.plan() if context.settings else None
        pool_bytes = plan.pool.capacity_bytes if plan else 0
        ranks = _count_local_ranks(line)
        copies = l2_copies(line.versions.get("sglang"), hybrid=line.hybrid)
        l2_bytes = size_gb * GB * ranks * copies
        text = f"{line.who}: {size_gb} GB x {ranks} ranks{' x 2 pools' if copies == 2 else ''} = {format_size(l2_bytes)}"
        if pool_bytes:
            text += f", the pool {format_size(pool_bytes)}"
        needed_bytes = l2_bytes + pool_bytes + RESERVE_BYTES
        if needed_bytes > inventory.memory_total_bytes:
            yield fail(f"{text}; the host has {format_size(inventory.memory_total_bytes)}")
        elif line.source == "given" and needed_bytes > inventory.memory_available_bytes:
            yield warn(f"{text}; {format_size(inventory.memory_available_bytes)} are available")
        else:
            yield ok(text)


def _count_local_ranks(line: EngineLine) -> int:
    ranks = line.number("tensor-parallel-size", 1) * line.number("pipeline-parallel-size", 1)
    if "enable-dp-attention" not in line.flags:
        ranks *= line.number("data-parallel-size", 1)
    return -(-ranks // max(1, line.number("nnodes", 1)))


async def check_known_issues(lines: Sequence[EngineLine], context: CheckContext) -> AsyncIterator[Outcome]:
    """Yields the reported issues of SGLang that concern each engine, and that no other rule finds."""
    has_npus = bool((await context.inventory()).npus)
    for line in lines:
        if line.uses_memcache:
            yield note(
                f"{line.who}: a hit in L3 that is longer than L2 is cut to L2's size (SGLang 40193)",
                "make l2 at least as large as the longest prompt's KV",
            )
            yield note(
                f"{line.who}: write_through does not always store everything before a flush (SGLang 39444)",
                "wait until sglang:backuped_tokens_total stands still before you flush or measure",
            )
        if has_npus and _L2 in line.flags and line.number("hicache-size", 0) > _LARGEST_PINNED_GB:
            yield note(
                f"{line.who}: CANN fails with 207001 to pin more than about {_LARGEST_PINNED_GB} GB at once"
                " (LMCache-Ascend 242)",
                f"keep l2 divided by the ranks below {_LARGEST_PINNED_GB} GB",
            )


RULES: Final[Mapping[str, CommandRule]] = {
    "reuse": check_reuse,
    "sglang-report": check_reporting,
    "sglang-storage": check_storage,
    "sglang-policy": check_storage_policies,
    "hicache-size": check_l2_size,
    "known-issues": check_known_issues,
}
