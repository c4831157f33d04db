"""Computes bytes per token from the lines of one start of one engine. No I/O.

The engine's capacity is that of its smallest worker, as in vLLM.
"""

import functools
import math
import re
import statistics
from collections.abc import Iterable, Sequence
from typing import Final

from kvtierd.errors import UsageError, WorkloadError
from kvtierd.plan.engine_start import StartFacts
from kvtierd.plan.model_cache import ModelCache
from kvtierd.quantities import format_size
from kvtierd.tools.sizing.figures import DISAGREEMENT_RATIO, TokenFigure, equal_stages_condition
from kvtierd.tools.sizing.log_lines import LineOrigin
from kvtierd.tools.sizing.log_starts import RANK, StartLine

NO_MEMORY_HINT: Final = (
    "npu-smi info shows what holds the card; end it, raise --gpu-memory-utilization, or use more cards"
)
_STAGE: Final = re.compile(r"PP\d+")


def unknown_cards_error() -> UsageError:
    return UsageError(
        "on how many cards the engine of the log runs is not known",
        hint="add --cards N (the log's memory is that of one card), or --tp N",
    )


class LogFigureCalculator:
    """Computes one engine's bytes per token from its start-up lines, and collects notes on the way."""

    def __init__(self, lines: Sequence[StartLine]) -> None:
        self._lines = lines
        # The lines come from ``LoggedStart.lines_by_replica``, which returns no empty list.
        self._facts = functools.reduce(StartFacts.updated, (line.facts for line in lines))
        self._notes: list[str] = []
        self._conflicts: list[str] = []
        self._conditions = list(dict.fromkeys(line.facts.condition for line in lines if line.facts.condition))
        # A memory line that also gives its tokens describes a pool. Pools take precedence over plain memory.
        self._memory: dict[LineOrigin, list[int]] = {}
        self._pools: dict[LineOrigin, list[tuple[int, int]]] = {}  # bytes, tokens
        for line in lines:
            size = line.sizes.kv_memory_bytes
            tokens = line.sizes.kv_pool_tokens
            if size is not None and tokens is not None:
                self._pools.setdefault(line.writer, []).append((size, tokens))
            elif size is not None:
                self._memory.setdefault(line.writer, []).append(size)

    def compute(self, given_cards: int | None, given_block_tokens: int | None) -> TokenFigure:
        """Returns the figure, without bytes if no memory is logged. Call it only once, since the notes accumulate.

        The log's own numbers win over the given cards and block size. Raises ``WorkloadError`` if the cache is empty or
        of unknown capacity, and ``UsageError`` if the cards are needed and unknown.

        ``_derive_capacity`` adds to ``_facts`` what ``_add_conditions`` reads, so it has to run first.
        """
        card_bytes = self._derive_card_bytes()
        capacity = self._derive_capacity(given_block_tokens)
        cards = self._facts.cards
        on_cards = None
        in_pool = None
        details = f"{capacity:,} tokens" if capacity else "no memory size"
        if capacity and (card_bytes or self._pools):
            cards = self._derive_card_count(given_cards)
            if self._pools:
                card_bytes, per_token = self._derive_sizes_from_pools()
            else:
                per_token = card_bytes / capacity
            on_cards = cards * per_token
            details = f"{cards} x {format_size(card_bytes)} / {details}"
            copies = self._count_copies()
            in_pool = on_cards / copies
            if copies > 1:
                details += f" / {copies} copies"
                self._notes.append(f"each token is on {copies} cards alike, and the pool keeps one copy")
            self._add_conditions()
        return TokenFigure(
            source="log",
            bytes_per_token=in_pool,
            bytes_on_cards=on_cards,
            kv_tokens=capacity,
            kv_bytes=card_bytes * cards if on_cards and cards else None,
            details=details,
            notes=(*self._notes, *self._conditions),
            conditions=tuple(self._conditions),
            conflicts=tuple(self._conflicts),
            cards=cards,
            stages=self._facts.stages,
            block_tokens=self._facts.block_tokens,
            blocks_per_hit=self._facts.blocks_per_hit or 1,
            # Only an engine that can use the pool states ``head_cards``.
            model=ModelCache(kind=self._facts.cache_kind or "unknown", family=self._facts.family or "")
            if self._facts.head_cards
            else ModelCache(),
        )

    def _count_copies(self) -> int:
        """Returns how many cards hold what the pool stores once; 1 if the log does not tell."""
        facts = self._facts
        return max(1, facts.head_cards // facts.kv_heads) if facts.head_cards and facts.kv_heads else 1

    def _derive_card_bytes(self) -> int:
        """Returns the KV memory of the smallest worker, or 0 if none is logged. May add notes and conditions.

        If the number of blocks was overridden, only the used share counts. Raises ``WorkloadError`` if the log says
        that no memory is left.
        """
        workers = max(self._facts.cards or 1, sum(line.sizes.kv_tokens is not None for line in self._lines))
        worker_bytes = []
        for writer, sizes in self._memory.items():
            # Workers without a process name all appear as one writer, which ``group_starts`` may have named "main".
            is_nameless = writer.name in {"", "main"}
            last = sizes[-workers:] if is_nameless else sizes[-1:]
            worker_bytes += last
            if max(last) > 1.25 * min(last):
                self._conditions.append(
                    "lines without a process name differ widely in memory and were read as workers of one engine;"
                    " if they are of several engines, give the log of one"
                )
        if worker_bytes and min(worker_bytes) <= 0:
            raise WorkloadError(
                "the log says that no memory is left for the KV cache"
                f" ({'-' if min(worker_bytes) else ''}{format_size(-min(worker_bytes))})",
                why="another process holds the card, or the share of memory for the engine is too small",
                hint=NO_MEMORY_HINT,
                code="sizing.no-memory",
            )
        ratio = self._facts.used_memory_ratio
        if ratio:
            self._notes.append(
                f"the number of blocks was overridden: {ratio:.1%} of the logged memory counts"
            )
        return round(min(worker_bytes, default=0) * (ratio or 1))

    def _derive_capacity(self, given_block_tokens: int | None) -> int | None:
        """Returns the cache's size in tokens, and records what that shows (block size, hybrid model) in ``_facts``.

        Returns ``None`` if the log has only blocks of unknown size and no memory. Raises ``WorkloadError`` if the size
        is 0 or otherwise unknown.
        """
        tokens = _min_ignoring_none(line.sizes.kv_tokens for line in self._lines)
        by_concurrency = _min_ignoring_none(line.sizes.kv_tokens_by_concurrency for line in self._lines)
        blocks = _min_ignoring_none(line.sizes.kv_blocks for line in self._lines)
        if 0 in {tokens, blocks} or (tokens is None and by_concurrency == 0):
            raise WorkloadError(
                "the log says that the KV cache has room for 0 tokens",
                hint=NO_MEMORY_HINT,
                code="sizing.no-memory",
            )
        if tokens is None and blocks:
            if by_concurrency:  # rounded to two decimals, but exact enough to show the block size
                # Tokens per block, rounded to a power of two. If that does not fit, the block size is not derived.
                size = 2 ** max(0, round(math.log2(by_concurrency / blocks)))
                if abs(size * blocks - by_concurrency) > DISAGREEMENT_RATIO * by_concurrency:
                    return by_concurrency
                self._facts = self._facts.updated(StartFacts(block_tokens=size))
            block_tokens = self._facts.block_tokens or given_block_tokens
            if block_tokens is None and not self._memory:
                return None
            if block_tokens is None:
                raise WorkloadError(
                    f"the log counts the KV cache in blocks ({blocks:,}), and not how many tokens a block has",
                    hint="name the engine's block size: --block-size 128 on Ascend, 16 in old vLLM",
                    code="sizing.log-blocks",
                )
            self._notes.append(f"{blocks:,} blocks of {block_tokens} tokens")
            return blocks * block_tokens
        if tokens and by_concurrency and abs(by_concurrency - tokens) > DISAGREEMENT_RATIO * tokens:
            self._notes.append(
                f"a hybrid model: the log says {tokens:,} tokens, but {by_concurrency:,} by its maximum concurrency, which"
                " counts"
            )
            # Only a default: a description of the layers in the log takes precedence.
            self._facts = StartFacts(hybrid="layers of several kinds").updated(self._facts)
            return by_concurrency
        if tokens is None and by_concurrency is None:
            raise WorkloadError(
                "the log says how much memory the KV cache has, but not how many tokens it holds",
                why="the engine has not come so far, or the log is cut off",
                hint='look for "KV cache size: ... tokens" (vLLM), "max_total_num_tokens=" (SGLang); or use --config',
                code="sizing.log-no-room",
            )
        return tokens or by_concurrency

    def _derive_card_count(self, given: int | None) -> int:
        """Returns the logged number of cards, else ``given``, but at least the number of ranks that log.

        Records a conflict if the numbers disagree, and raises ``UsageError`` if neither is known. The logged
        configuration is certain. Workers are a lower bound, since not all of them may log here.
        """
        writers = [*self._memory, *self._pools]
        ranks = len({writer.name for writer in writers if RANK.search(writer.name)})
        stated = max(line.facts.cards or 0 for line in self._lines)
        if not stated and given is None:
            raise unknown_cards_error()
        cards = max(ranks, stated or given or 1)
        workers = ranks or len(writers)
        if given is not None and cards != given:
            self._conflicts.append(
                f"the log's engine has {cards} card{'s' * (cards > 1)}, not {given} as given:"
                f" bytes per token are for {cards}"
            )
        elif not stated and (workers > cards or 1 < ranks < cards):
            self._conflicts.append(
                f"the log shows {workers} workers, but bytes per token are for --cards {cards}; if these are all"
                f" workers of one engine, write --cards {workers}"
            )
        return cards

    def _derive_sizes_from_pools(self) -> tuple[int, float]:
        """Returns one card's bytes and bytes per token by the logged KV pools, averaged over the pipeline stages.

        Adds a condition if a card has several pools, and raises ``WorkloadError`` for a pool without room.
        """
        stages: dict[str, list[tuple[int, int]]] = {}
        smallest_first = sorted(self._pools, key=lambda writer: sum(size for size, _ in self._pools[writer]))
        for writer in smallest_first:  # the smallest worker of each stage counts
            stage = "".join(_STAGE.findall(writer.name))
            stages.setdefault(stage, self._pools[writer])
        # A pool is (bytes, tokens), so this also guards the division by tokens below.
        if any(min(pool) <= 0 for pools in stages.values() for pool in pools):
            raise WorkloadError(
                "the log names a KV pool without room", hint=NO_MEMORY_HINT, code="sizing.no-memory"
            )
        # ``compute`` calls this only if there are pools.
        first = next(iter(stages.values()))
        if len(first) > 1:
            self._conditions.append(
                f"{len(first)} pools on each card ({', '.join(f'{tokens:,} tokens' for _, tokens in first)}): a token"
                " counts in each of them, which is too much for requests longer than a sliding window"
            )
        stage_bytes = [sum(size for size, _ in pools) for pools in stages.values()]
        stage_bytes_per_token = [sum(size / tokens for size, tokens in pools) for pools in stages.values()]
        return round(statistics.fmean(stage_bytes)), statistics.fmean(stage_bytes_per_token)

    def _add_conditions(self) -> None:
        """Records the caveats about max-model-len and pipeline stages, and the number of stages in ``_facts``."""
        facts = self._facts
        length = (
            f"max-model-len {facts.max_request_tokens:,}"
            if facts.max_request_tokens
            else "this max-model-len"
        )
        if facts.hybrid:
            self._conditions.append(
                f"the figure holds for {length} only: this model ({facts.hybrid}) has a fixed cost for each request,"
                " so shorter requests cost more per token"
            )
        elif facts.max_request_tokens:
            self._notes.append(
                f"measured at {length}; with sliding-window, recurrent or compressed layers it holds for that length only"
            )
        logged_stages = {
            stage for writer in (*self._memory, *self._pools) for stage in _STAGE.findall(writer.name)
        }
        stages = max(facts.stages or 1, len(logged_stages))
        if stages > 1:
            self._facts = facts.updated(StartFacts(stages=stages))
        if stages > 1 and (self._memory or len(logged_stages) < stages):
            self._conditions.append(equal_stages_condition(stages))


def _min_ignoring_none(values: Iterable[int | None]) -> int | None:
    return min((value for value in values if value is not None), default=None)
