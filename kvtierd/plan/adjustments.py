"""Changes that the policy made on top of the settings: eviction thresholds, added pool holders, larger engines.

They are an input of the plan, like settings and inventory, so that there is one plan and one reconcile loop. They are
stored in the state directory and survive a restart; ``kvtierctl policy reset`` reverts them. What the daemon
has found out about SSDs is kept the same way.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated

from pydantic import Field

from kvtierd.errors import PlanError
from kvtierd.plan.inventory import Record
from kvtierd.plan.model import PoolPlan, SsdPlan
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.shares import EngineShare
from kvtierd.quantities import align_down, format_size
from kvtierd.settings import PoolSettings

ADDED_HOLDER_PREFIX = "added-"
MAX_HOLDERS = 64
SSD_THRESHOLDS = (70, 60)  # upstream's advice: a block that is read from the SSD needs room in DRAM


class AddedHolder(Record):
    """One more pool holder of this node: ``dram_bytes`` of memory, under the unit name ``added-<index>``."""

    index: Annotated[int, Field(ge=0, lt=MAX_HOLDERS)]
    dram_bytes: Annotated[int, Field(gt=0)]

    @property
    def name(self) -> str:
        """The unit name, without ``kvtier-pool-``."""
        return f"{ADDED_HOLDER_PREFIX}{self.index}"


class Adjustments(Record):
    """All current policy changes. ``None``: the configured value applies.

    Attributes:
        engine_bytes: By unit, the share of the pool of each engine that has more than ``[pool] dram`` gives it.
        ssd_off: Why each of these disks is not used until the next ``apply``.
        ssd_failures: How often each was turned off.
        ssd_in_cluster: Only other nodes have SSDs.
    """

    evict_high: Annotated[int, Field(ge=1, le=99)] | None = None
    evict_low: Annotated[int, Field(ge=1, le=98)] | None = None
    holders: tuple[AddedHolder, ...] = ()
    engine_bytes: dict[str, Annotated[int, Field(gt=0)]] = Field(default_factory=dict)
    ssd_off: dict[str, str] = Field(default_factory=dict)
    ssd_failures: dict[str, int] = Field(default_factory=dict)
    ssd_in_cluster: bool = False

    def without_ssds(self, reasons: Mapping[str, str]) -> Adjustments:
        """Returns a copy in which these disks are off and have one more failure counted.

        A disk that is off already keeps its first reason and is not counted again.
        """
        counts = {name: self.ssd_failures.get(name, 0) + 1 for name in reasons if name not in self.ssd_off}
        return self.model_copy(
            update={"ssd_off": {**reasons, **self.ssd_off}, "ssd_failures": self.ssd_failures | counts}
        )

    @property
    def added_bytes(self) -> int:
        """The total memory of the added pool holders, without that of enlarged engines."""
        return sum(h.dram_bytes for h in self.holders)

    def with_holder(self, dram_bytes: int) -> tuple[Adjustments, AddedHolder]:
        """Returns a copy with a new holder at the lowest free index, and that holder.

        Raises ``PlanError`` if no index is free.
        """
        used = {h.index for h in self.holders}
        index = next((i for i in range(MAX_HOLDERS) if i not in used), None)
        if index is None:
            raise PlanError(f"{MAX_HOLDERS} pool holders were added already", code="plan.too-many-holders")
        holder = AddedHolder(index=index, dram_bytes=dram_bytes)
        return self.model_copy(update={"holders": (*self.holders, holder)}), holder

    def without_holder(self, name: str) -> Adjustments:
        return self.model_copy(update={"holders": tuple(h for h in self.holders if h.name != name)})

    def with_engine_bytes(self, unit: str, dram_bytes: int | None) -> Adjustments:
        """Returns a copy with this share of the pool for an engine. ``None`` restores the configured share."""
        others = {name: size for name, size in self.engine_bytes.items() if name != unit}
        return self.model_copy(update={"engine_bytes": others | ({unit: dram_bytes} if dram_bytes else {})})

    @property
    def thresholds(self) -> tuple[int, int] | None:
        """The eviction thresholds (high, low); ``None`` unless both are set and low is below high."""
        if self.evict_high is None or self.evict_low is None or self.evict_low >= self.evict_high:
            return None
        return self.evict_high, self.evict_low


NO_ADJUSTMENTS = Adjustments()


def eviction_thresholds(pool: PoolSettings, ssd: SsdPlan | None, adjusted: Adjustments) -> tuple[int, int]:
    """Returns the (high, low) percentages: the policy's, else the operator's, else the defaults.

    With an SSD and no threshold in the settings, they are at most ``SSD_THRESHOLDS``.
    """
    has_ssd = adjusted.ssd_in_cluster or (ssd is not None and ssd.active)
    if has_ssd and not pool.model_fields_set & {"evict_high", "evict_low"}:
        # The pairs are compared whole: the one with the lower high mark wins, and the low mark only breaks a tie.
        return min(adjusted.thresholds or SSD_THRESHOLDS, SSD_THRESHOLDS)
    return adjusted.thresholds or (pool.evict_high, pool.evict_low)


def fit_added_holders(
    holders: Iterable[AddedHolder], pool: PoolPlan, devices: int | None, remarks: Remarks
) -> tuple[AddedHolder, ...]:
    """Returns the added holders that fit this plan, capped and aligned, and adds a note for each of the others.

    Args:
        holders: The added holders.
        pool: The plan without them.
        devices: Dies of this node; ``None``: any number, as in emulation.
        remarks: Where the notes go.
    """
    fitting_holders = []
    for holder in holders:
        why = ""
        fitting_bytes = align_down(
            min(holder.dram_bytes, pool.ceilings.rank_bytes), pool.alignment_bytes or 1
        )
        if pool.placement != "standalone":
            why = "the engines hold the pool here"
        elif devices is not None and pool.providers + holder.index >= devices:
            why = f"it needs a die of its own, and this node has {devices}"
        elif fitting_bytes == 0:
            why = f"{format_size(holder.dram_bytes)} is less than one alignment unit"
        if why:
            remarks.note("pool.added-left-out", f"the added pool holder {holder.name} is left out: {why}")
            continue
        fitting_holders.append(holder.model_copy(update={"dram_bytes": fitting_bytes}))
    return tuple(fitting_holders)


def engine_shares(
    pool: PoolPlan, ranks: Mapping[str, int], adjusted: Adjustments, dram_max_bytes: int | None
) -> tuple[EngineShare, ...]:
    """Returns the share of the pool of each engine that has ranks; empty unless the engines provide memory.

    ``ranks`` is by unit id. ``dram_max_bytes`` is divided evenly among the ranks.
    """
    if pool.placement != "engine" or not pool.dram_bytes_per_provider:
        return ()
    step_bytes = pool.alignment_bytes
    least_bytes = pool.dram_bytes_per_provider
    ceiling_bytes = pool.ceilings.rank_bytes
    # These sizes are for one rank. plan_pool makes providers at least 1.
    allowed_bytes = min((dram_max_bytes or 0) // pool.providers, ceiling_bytes)
    most_bytes = max(least_bytes, align_down(allowed_bytes, step_bytes))

    def build_share(unit: str, count: int) -> EngineShare:
        """Returns an engine's share, with the policy's size clamped between the configured size and the maximum."""
        wanted_bytes = align_down(adjusted.engine_bytes.get(unit, 0) // count, step_bytes)
        rank_bytes = min(max(wanted_bytes, least_bytes), most_bytes)
        # The sizes are for the whole engine, in the order of EngineShare's fields.
        return EngineShare(
            unit,
            count,
            rank_bytes * count,
            least_bytes * count,
            most_bytes * count,
            ceiling_bytes * count,
            step_bytes * count,
        )

    return tuple(build_share(unit, count) for unit, count in ranks.items() if count)


def max_growth_bytes(pool: PoolPlan, *, devices: int | None, added: int, spare_bytes: int) -> int:
    """Returns the aligned size that one more holder could take now, or all engines if they provide the pool.

    A new holder is no larger than a planned one, and gets 0 if no die is free.

    Args:
        pool: As planned, added holders included.
        devices: As in ``fit_added_holders``.
        added: Holders that were added already.
        spare_bytes: What the host can give.
    """
    if pool.placement == "standalone":
        has_die = devices is None or pool.providers + added < devices
        spare_bytes = min(spare_bytes, pool.dram_bytes_per_provider) if has_die else 0
    return align_down(max(0, spare_bytes), pool.alignment_bytes or 1)
