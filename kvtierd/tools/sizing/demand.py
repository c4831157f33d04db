"""Computes the pool settings for a demand in bytes, using the planner's arithmetic. No I/O.

A pool evicts once its usage exceeds ``evict_high``, so the demand must fit below that threshold. The space above it
is headroom for new values; without it, writes fail.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvtierd.errors import WorkloadError
from kvtierd.mmc_conf.sizes import MAX_SIZE_BYTES, alignment_bytes, format_mmc_size
from kvtierd.plan.hardware import series_defaults
from kvtierd.plan.inventory import HugepagePool, Inventory
from kvtierd.plan.model import HugepagePlan, PoolPlan, Series
from kvtierd.plan.pool.memory import plan_hugepages, plan_pool
from kvtierd.plan.remarks import Remarks
from kvtierd.quantities import GIB, MIB, format_size, size_setting
from kvtierd.settings import PoolSettings
from kvtierd.settings.policy import PolicySettings

MAX_EVICT_HIGH: Final = 99  # MemCache from 1.1 on refuses 100
# The evict_low that is suggested together with ``MAX_EVICT_HIGH``.
_TIGHT_EVICT_LOW: Final = 90
# This must not exceed the upper limit of ``PoolSettings.holders``.
_MAX_HOLDERS: Final = 16
_MAX_SUGGESTED_NODES: Final = 64
_MAX_BYTES: Final = 1 << 60


@dataclasses.dataclass(frozen=True, slots=True)
class PoolSize:
    """The pool that holds ``kv_bytes`` below ``evict_high``, on ``nodes`` hosts alike.

    ``dram_bytes`` is what one host gives ([pool] dram), ``dram_bytes_per_card`` its share of one card (of one holder, where
    a holder process has the memory). ``capacity_bytes`` is that of all hosts. ``settings`` is TOML.
    """

    kv_bytes: int
    cards: int
    nodes: int
    series: Series
    dram_bytes: int
    dram_bytes_per_card: int
    capacity_bytes: int
    evict_high: int
    evict_low: int
    plan: PoolPlan
    hugepages: HugepagePlan
    settings: str
    notes: tuple[str, ...]


class _PlannedPool(NamedTuple):
    plan: PoolPlan
    hugepages: HugepagePlan
    settings: PoolSettings
    remarks: Remarks


def demand_bytes(*, requests: int, input_tokens: int, output_tokens: int, bytes_per_token: float) -> int:
    """Returns the bytes needed to keep all tokens of all requests at once, with nothing shared.

    Raises:
        WorkloadError: ``sizing.demand``, for no requests, no input tokens, or negative output tokens.
    """
    for name, value, least in (
        ("--requests", requests, 1),
        ("--input", input_tokens, 1),
        ("--output", output_tokens, 0),
    ):
        if value < least:
            raise WorkloadError(
                f"{name} is {value}",
                hint=f"write a number of at least {least}",
                code="sizing.demand",
            )
    return math.ceil(requests * (input_tokens + output_tokens) * bytes_per_token)


def size_pool(
    kv_bytes: int,
    *,
    cards: int,
    nodes: int = 1,
    series: Series = "800I-A2",
    evict_high: int | None = None,
    evict_low: int | None = None,
    value_bytes: int | None = None,
    why: Sequence[str] = (),
) -> PoolSize:
    """Returns the smallest aligned pool that fits ``kv_bytes`` below ``evict_high``, with settings and notes.

    Args:
        kv_bytes: KV cache to hold, on all hosts together.
        cards: Cards of one host whose engines use the pool.
        nodes: Hosts that give memory to it, all alike.
        series: Hardware; it decides the protocol, the alignment, who holds the memory, and whether it needs hugepages.
        evict_high: In percent; ``None``: kvtierd's default, lower where values need more room above it.
        evict_low: In percent; ``None``: as far below ``evict_high`` as kvtierd's default.
        value_bytes: Largest value in the pool: one block.
        why: Comment lines for the settings.

    Raises:
        WorkloadError: ``sizing.demand``, ``sizing.thresholds``, ``sizing.pool`` when the planner refuses such a pool.
    """
    if not 0 < kv_bytes < _MAX_BYTES:
        raise WorkloadError(
            f"a demand of {kv_bytes:,} bytes cannot be sized",
            hint="check the numbers of requests and tokens, and bytes per token",
            code="sizing.demand",
        )
    high, low = resolve_thresholds(evict_high, evict_low)
    notes: list[str] = []
    sized = _plan_smallest_pool(kv_bytes, cards, nodes, series, high, low)
    if value_bytes:
        headroom = _headroom_percent(sized.plan, value_bytes)
        if headroom > 100 - high:
            if evict_high is not None:
                notes.append(
                    f"values of {format_size(value_bytes)} need {headroom:.1f} % of a segment above evict_high, and"
                    f" {100 - high} % are there: some writes will fail; lower evict_high"
                )
            else:
                # At least 2, so that evict_low can still lie between 0 and it.
                high = max(2, math.floor(100 - min(headroom, 98)))
                low = max(1, high - _default_threshold_gap())
                sized = _plan_smallest_pool(kv_bytes, cards, nodes, series, high, low)
                notes.append(
                    f"evict_high is {high}: values of {format_size(value_bytes)} need {headroom:.1f} % of a segment above it"
                )
    plan, pages, settings, remarks = sized
    if remarks.refusals:
        refusal = remarks.refusals[0]
        raise WorkloadError(
            f"no such pool can be planned: {refusal.message}",
            hint=_spread_hint(kv_bytes, cards, nodes, series, high, low, on_cards=plan.placement == "engine"),
            code="sizing.pool",
        )
    if evict_high is None and evict_low is None and high < MAX_EVICT_HIGH:
        notes.append(_smaller_pool_note(kv_bytes, cards, nodes, series, value_bytes))
    if plan.placement == "standalone":
        notes.append(
            f"on {series} the memory belongs to {plan.providers} pool holder{'s' if plan.providers > 1 else ''} of"
            f" {format_mmc_size(plan.dram_bytes_per_provider)}, not to the cards"
        )
    per_card = (
        plan.dram_bytes_per_provider if plan.placement == "engine" else -(-plan.capacity_bytes // cards)
    )
    return PoolSize(
        kv_bytes=kv_bytes,
        cards=cards,
        nodes=nodes,
        series=series,
        dram_bytes=plan.capacity_bytes,
        dram_bytes_per_card=per_card,
        capacity_bytes=plan.capacity_bytes * nodes,
        evict_high=high,
        evict_low=low,
        plan=plan,
        hugepages=pages,
        settings=_render_pool_settings(settings, why),
        notes=tuple(note for note in notes if note),
    )


def _spread_hint(
    kv_bytes: int, cards: int, nodes: int, series: Series, high: int, low: int, *, on_cards: bool
) -> str:
    """Returns the advice to use more hosts or cards, with the least ``--nodes`` that can be planned, if any."""
    hint = f"spread it over more {'cards (--cards) or ' if on_cards else ''}hosts (--nodes)"
    for more in range(nodes + 1, _MAX_SUGGESTED_NODES + 1):
        if not _plan_smallest_pool(kv_bytes, cards, more, series, high, low).remarks.refusals:
            return f"{hint}: it can be planned with --nodes {more}"
    return hint


def resolve_thresholds(high: int | None, low: int | None) -> tuple[int, int]:
    """Returns (evict_high, evict_low), with defaults for ``None``. The default ``low`` follows ``high``.

    Raises ``WorkloadError`` (``sizing.thresholds``) unless 0 < low < high <= ``MAX_EVICT_HIGH``.
    """
    defaults = PoolSettings(dram=GIB)
    if high is None:
        high = defaults.evict_high
    if low is None:
        low = max(1, high - _default_threshold_gap())
    if not 0 < low < high:
        raise WorkloadError(
            f"evict_low ({low}) must be below evict_high ({high}), and both above 0",
            hint="write for example --evict-high 90 --evict-low 80",
            code="sizing.thresholds",
        )
    if high > MAX_EVICT_HIGH:
        raise WorkloadError(
            f"evict_high is {high}, but MemCache from 1.1 on takes 99 at most",
            why="with 100 a full pool would have no room for the next value, and never evict",
            hint="write --evict-high 99 --evict-low 90 to use nearly all of it",
            code="sizing.thresholds",
        )
    return high, low


def _default_threshold_gap() -> int:
    defaults = PoolSettings(dram=GIB)
    return defaults.evict_high - defaults.evict_low


def _headroom_percent(plan: PoolPlan, value_bytes: int) -> float:
    """Returns the room that the policy keeps above ``evict_high`` for such values, in percent of a segment."""
    headroom = float(PolicySettings.model_fields["value_headroom"].default)
    return 100 * headroom * value_bytes / max(1, plan.dram_bytes_per_provider)


def _plan_smallest_pool(
    kv_bytes: int, cards: int, nodes: int, series: Series, high: int, low: int
) -> _PlannedPool:
    """Plans the smallest aligned pool that fits ``kv_bytes`` into ``high`` percent. Refusals are in ``remarks``."""
    facts = series_defaults(series)
    step = alignment_bytes(facts.protocol, a3=series == "A3")
    # ``-(-a // b)`` divides and rounds up. A host's part of the demand must fit into ``high`` percent of its memory.
    host_bytes = -(-kv_bytes * 100 // (high * nodes))
    holders = min(_MAX_HOLDERS, max(1, -(-host_bytes // MAX_SIZE_BYTES)))
    # A provider gives one aligned segment to the pool: either a card's engine process, or a separate holder process.
    providers = cards if facts.placement == "engine" else holders
    provider_bytes = -(-host_bytes // (providers * step)) * step
    pool = PoolSettings(
        dram=provider_bytes * providers,
        evict_high=high,
        evict_low=low,
        holders=holders if facts.placement == "standalone" else 1,
    )
    remarks = Remarks()
    plan = plan_pool(pool, series, engine_ranks=cards, nodes=nodes, remarks=remarks)
    pages = plan_hugepages(pool, series, plan, _placeholder_inventory(), remarks)
    return _PlannedPool(plan, pages, pool, remarks)


def _placeholder_inventory() -> Inventory:
    """Returns an otherwise empty host inventory with 2 MiB hugepages, which is all that sizing needs."""
    pages = HugepagePool(page_size_bytes=2 * MIB, total_pages=0, free_pages=0)
    return Inventory(
        hostname="",
        memory_total_bytes=0,
        memory_available_bytes=0,
        default_hugepage_size_bytes=2 * MIB,
        hugepages=(pages,),
    )


def _smaller_pool_note(kv_bytes: int, cards: int, nodes: int, series: Series, value_bytes: int | None) -> str:
    """Returns a note on the smaller pool that the highest threshold allows; "" if that pool would not work."""
    plan, _, _, remarks = _plan_smallest_pool(
        kv_bytes, cards, nodes, series, MAX_EVICT_HIGH, _TIGHT_EVICT_LOW
    )
    if remarks.refusals or (value_bytes and _headroom_percent(plan, value_bytes) > 100 - MAX_EVICT_HIGH):
        return ""
    return (
        f"with evict_high = {MAX_EVICT_HIGH} and evict_low = {_TIGHT_EVICT_LOW} dram ="
        f' "{size_setting(plan.capacity_bytes)}" would hold it, with less room for bursts'
    )


def _render_pool_settings(pool: PoolSettings, comments: Sequence[str]) -> str:
    """Returns a ``[pool]`` section as TOML, below the comment lines.

    The section has only ``dram``, the two thresholds and, if above 1, ``holders``.
    """
    lines = [f"# {line}" for line in comments]
    lines += ["[pool]", f'dram = "{size_setting(pool.dram)}"  # of the whole host']
    if pool.holders > 1:
        lines.append(f"holders = {pool.holders}")
    lines += [f"evict_high = {pool.evict_high}", f"evict_low = {pool.evict_low}"]
    return "\n".join(lines) + "\n"
