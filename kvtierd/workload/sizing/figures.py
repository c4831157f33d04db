"""Compares bytes-per-token figures from several sources and picks the most reliable. No I/O.

"Per token" is what all cards of one engine keep for one token of context. The pool keeps one copy of it: engines that
hold the same heads (or MLA's one latent) on several cards store it once (vLLM Ascend: one card of each group writes).
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence
from typing import Final, Literal

from kvtierd.quantities import GIB

GB: Final = 1000**3
DISAGREEMENT: Final = 0.05
Source = Literal["log", "metrics", "config", "given"]


@dataclasses.dataclass(frozen=True, slots=True)
class TokenFigure:
    """Bytes of KV cache per token, from one source.

    ``kv_tokens`` and ``kv_bytes`` are the capacity of one engine's cache over all its cards. ``bytes_on_cards`` is
    the size of one token including its copies on other cards, ``bytes_per_token`` that of one copy. ``None`` is
    unknown: metrics may give only ``kv_tokens``.

    ``conditions`` are those of the notes without which the figure misleads; ``conflicts`` are contradictions within the
    source or with the options. A log also gives ``cards``, pipeline ``stages``, ``block_tokens`` and, if it has several,
    the figures of all ``engines`` by name.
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
    engines: tuple[tuple[str, TokenFigure], ...] = ()
    state_bytes: int = 0  # recurrent state per block: part of bytes_per_token, not of bytes_on_cards

    @property
    def gb_per_1k_tokens(self) -> float | None:
        """GB (10^9 bytes) for 1,000 tokens."""
        return None if self.bytes_per_token is None else self.bytes_per_token * 1000 / GB


def per_1k(bytes_per_token: float) -> str:
    """Formats the size of 1,000 tokens in GB and GiB, since MemCache's files use GB for 2^30 bytes."""
    return f"{bytes_per_token * 1000 / GB:.3f} GB ({bytes_per_token * 1000 / GIB:.3f} GiB)"


def disagreements(figures: Sequence[TokenFigure]) -> list[str]:
    """Where two sources differ by more than 5 %: bytes that the cards hold per token, or capacity in tokens."""
    messages = [conflict for figure in figures for conflict in figure.conflicts]
    for one, other in itertools.combinations(figures, 2):
        if _differ(one.bytes_on_cards, other.bytes_on_cards):
            assert one.bytes_on_cards is not None
            assert other.bytes_on_cards is not None
            messages.append(
                f"{one.source} says {one.bytes_on_cards:,.0f} bytes per token on the cards, {other.source}"
                f" {other.bytes_on_cards:,.0f} ({other.bytes_on_cards / one.bytes_on_cards - 1:+.1%}): {_advice(one, other)}"
            )
        if _differ(one.kv_tokens, other.kv_tokens):
            assert one.kv_tokens is not None
            assert other.kv_tokens is not None
            times = other.kv_tokens / one.kv_tokens
            whole = round(max(times, 1 / times))
            same = whole > 1 and abs(max(times, 1 / times) / whole - 1) <= 0.01
            messages.append(
                f"{one.source} says room for {one.kv_tokens:,} tokens, {other.source} for {other.kv_tokens:,}"
                + (
                    f": {whole} times, as {whole} data-parallel engines counted together would have"
                    if same
                    else ": they are not of the same engine or start"
                )
            )
    return messages


def best_of(figures: Sequence[TokenFigure]) -> TokenFigure | None:
    """The most reliable figure: a measured one is preferred to one computed from config.json.

    Where the configuration knows that the cards hold copies, one copy counts: the measured figure is divided by their
    number.
    """
    known = [figure for figure in figures if figure.bytes_per_token is not None]
    order: list[Source] = ["given", "log", "metrics", "config"]
    known.sort(key=lambda figure: order.index(figure.source))
    if not known:
        return None
    best = known[0]
    config = next((figure for figure in known if figure.source == "config"), None)
    if best.source in {"log", "metrics"} and config is not None and best.bytes_on_cards is not None:
        if config.state_bytes:  # an engine's figure lacks the states that the pool keeps
            return config
        if _has_uneven_stages(best, config):
            return config
        assert config.bytes_per_token is not None
        assert config.bytes_on_cards is not None
        copies = config.bytes_on_cards / config.bytes_per_token
        if copies > 1:
            note = (
                f"each token is on {copies:g} cards alike; the pool keeps one copy, so the {best.source}'s"
                f" {best.bytes_on_cards:,.0f} bytes count as {best.bytes_on_cards / copies:,.0f}"
            )
            return dataclasses.replace(
                best, bytes_per_token=best.bytes_on_cards / copies, notes=(*best.notes, note)
            )
    return best


def equal_stages_condition(stages: int) -> str:
    """What a log's figure assumes of pipeline stages."""
    return f"the figure holds if the {stages} pipeline stages have equally many layers; for uneven stages use --config"


def _has_uneven_stages(measured: TokenFigure, config: TokenFigure) -> bool:
    """Whether the pipeline stages explain a difference: a log gives only the memory of the smallest stage."""
    return (measured.stages or 1) > 1 and _differ(measured.bytes_on_cards, config.bytes_on_cards)


def _differ(one: float | None, other: float | None) -> bool:
    if not one or not other:
        return False
    return abs(one - other) > DISAGREEMENT * min(one, other)


def _advice(one: TokenFigure, other: TokenFigure) -> str:
    if {one.source, other.source} == {"log", "config"} and (
        (one if one.source == "log" else other).stages or 1
    ) > 1:
        return "the log's figure is that of its smallest pipeline stage, so the config's counts"
    if "config" in {one.source, other.source}:
        return "check --cards, --tp, --pp and --dtype against how the engine was started, and what else it caches"
    return "they are not of the same engine or start, or --cards is not its number of cards"
