"""Compares bytes-per-token figures from several sources and picks the most reliable. No I/O.

"Per token" is what all cards of one engine keep for one token of context. The pool keeps one copy of it: engines that
hold the same heads (or MLA's one latent) on several cards store it once (vLLM Ascend: one card of each group writes).
"""

import dataclasses
import itertools
from collections.abc import Sequence
from typing import Final, Literal

from kvtierd.plan.model_cache import ModelCache
from kvtierd.quantities import GIB

GB: Final = 1000**3
DISAGREEMENT_RATIO: Final = 0.05
Source = Literal["log", "metrics", "config", "given"]


@dataclasses.dataclass(frozen=True, slots=True)
class TokenFigure:
    """Bytes of KV cache per token, from one source.

    ``kv_tokens`` and ``kv_bytes`` are the capacity of one engine's cache over all its cards. ``bytes_on_cards`` is
    the size of one token including its copies on other cards, ``bytes_per_token`` that of one copy. ``None`` is
    unknown: metrics may give only ``kv_tokens``.

    ``conditions`` are those of the notes without which the figure misleads; ``conflicts`` are contradictions within the
    source or with the options. A log also gives ``cards``, pipeline ``stages``, ``block_tokens``, its data-parallel
    ``replicas`` and, if it has several, the figures of all ``engines`` by name.
    """

    source: Source
    bytes_per_token: float | None
    bytes_on_cards: float | None
    kv_tokens: int | None = None
    kv_bytes: int | None = None
    details: str = ""
    notes: tuple[str, ...] = ()
    conditions: tuple[str, ...] = ()
    conflicts: tuple[str, ...] = ()
    cards: int | None = None
    stages: int | None = None
    block_tokens: int | None = None
    replicas: int = 1
    engines: tuple[tuple[str, TokenFigure], ...] = ()
    state_bytes: int = 0  # recurrent state per block: part of bytes_per_token, not of bytes_on_cards
    hit_tokens: int | None = None  # the unit of hits, if that is a multiple of the engine's block
    blocks_per_hit: int = 1  # by the log's context parallelism
    model: ModelCache = dataclasses.field(default_factory=ModelCache)

    @property
    def gb_per_1k_tokens(self) -> float | None:
        """GB (10^9 bytes) for 1,000 tokens."""
        return None if self.bytes_per_token is None else self.bytes_per_token * 1000 / GB


def format_per_1k_tokens(bytes_per_token: float) -> str:
    """Formats the size of 1,000 tokens in GB and GiB, since MemCache's files use GB for 2^30 bytes."""
    return f"{bytes_per_token * 1000 / GB:.3f} GB ({bytes_per_token * 1000 / GIB:.3f} GiB)"


def find_disagreements(figures: Sequence[TokenFigure]) -> list[str]:
    """Returns each figure's conflicts, and a message wherever two sources differ by more than 5 %.

    The bytes per token on the cards and the capacity in tokens are compared.
    """
    messages = [conflict for figure in figures for conflict in figure.conflicts]
    for first, second in itertools.combinations(figures, 2):
        # ``_is_disagreement`` is false for None and for 0, which makes the assertions and divisions in this loop safe.
        if _is_disagreement(first.bytes_on_cards, second.bytes_on_cards):
            assert first.bytes_on_cards is not None
            assert second.bytes_on_cards is not None
            messages.append(
                f"{first.source} says {first.bytes_on_cards:,.0f} bytes per token on the cards, {second.source}"
                f" {second.bytes_on_cards:,.0f} ({second.bytes_on_cards / first.bytes_on_cards - 1:+.1%}):"
                f" {_disagreement_advice(first, second)}"
            )
        if _is_disagreement(first.kv_tokens, second.kv_tokens):
            assert first.kv_tokens is not None
            assert second.kv_tokens is not None
            times = second.kv_tokens / first.kv_tokens
            whole = round(max(times, 1 / times))
            is_whole_multiple = whole > 1 and abs(max(times, 1 / times) / whole - 1) <= 0.01
            messages.append(
                f"{first.source} says room for {first.kv_tokens:,} tokens, {second.source} for {second.kv_tokens:,}"
                + (
                    f": {whole} times, as {whole} data-parallel engines counted together would have"
                    if is_whole_multiple
                    else ": they are not of the same engine or start"
                )
            )
    return messages


def choose_best_figure(figures: Sequence[TokenFigure]) -> TokenFigure | None:
    """Returns the most reliable figure that has bytes per token, or ``None``.

    The order is given value, log, metrics, config.json. For hybrid models and uneven pipeline stages, config.json wins
    over a measured figure.

    Where the configuration knows that the cards hold copies, one copy counts: the measured figure is divided by their
    number.
    """
    candidates = [figure for figure in figures if figure.bytes_per_token is not None]
    order: list[Source] = ["given", "log", "metrics", "config"]
    candidates.sort(key=lambda figure: order.index(figure.source))
    if not candidates:
        return None
    best = candidates[0]
    config = next((figure for figure in candidates if figure.source == "config"), None)
    if best.source in {"log", "metrics"} and config is not None and best.bytes_on_cards is not None:
        if config.state_bytes:  # an engine's figure lacks the states that the pool keeps
            return config
        if _has_uneven_stages(best, config):
            return config
        # ``figure_of_config`` always sets both.
        assert config.bytes_per_token is not None
        assert config.bytes_on_cards is not None
        copies = config.bytes_on_cards / config.bytes_per_token
        counts_every_copy = best.bytes_per_token == best.bytes_on_cards
        if copies > 1 and counts_every_copy:
            note = (
                f"each token is on {copies:g} cards alike; the pool keeps one copy, so the {best.source}'s"
                f" {best.bytes_on_cards:,.0f} bytes count as {best.bytes_on_cards / copies:,.0f}"
            )
            return dataclasses.replace(
                best, bytes_per_token=best.bytes_on_cards / copies, notes=(*best.notes, note)
            )
    return best


def equal_stages_condition(stages: int) -> str:
    """Returns the caveat that a log's figure assumes equally many layers in each pipeline stage."""
    return f"the figure holds if the {stages} pipeline stages have equally many layers; for uneven stages use --config"


def _has_uneven_stages(measured: TokenFigure, config: TokenFigure) -> bool:
    """Returns whether the figures differ and the engine has pipeline stages. A log gives only the smallest stage."""
    return (measured.stages or 1) > 1 and _is_disagreement(measured.bytes_on_cards, config.bytes_on_cards)


def _is_disagreement(first: float | None, second: float | None) -> bool:
    """Returns whether the values differ by more than 5 %; False if either is ``None`` or 0."""
    if not first or not second:
        return False
    return abs(first - second) > DISAGREEMENT_RATIO * min(first, second)


def _disagreement_advice(first: TokenFigure, second: TokenFigure) -> str:
    log_has_stages = any(figure.source == "log" and (figure.stages or 1) > 1 for figure in (first, second))
    if log_has_stages and "config" in {first.source, second.source}:
        return "the log's figure is that of its smallest pipeline stage, so the config's counts"
    if "config" in {first.source, second.source}:
        return "check --cards, --tp, --pp and --dtype against how the engine was started, and what else it caches"
    return "they are not of the same engine or start, or --cards is not its number of cards"
