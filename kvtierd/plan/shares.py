"""The share of the pool that each engine contributes, where the engines provide the pool."""

import dataclasses


@dataclasses.dataclass(frozen=True, slots=True)
class EngineShare:
    """An engine's memory in the pool. Sizes are sums over its ranks.

    Attributes:
        dram_bytes: What it has.
        min_bytes: What ``[pool] dram`` gives it.
        max_bytes: What the policy may give it; ``min_bytes`` without ``[pool] dram_max``.
        ceiling_bytes: The most that the running pool takes of it.
        step_bytes: Its size is a multiple of this.
        group: Engines with the same one take each other's requests; "" if none can. Not set in a plan.
        serving: It serves now. Not set in a plan.
    """

    unit: str
    ranks: int
    dram_bytes: int
    min_bytes: int
    max_bytes: int
    ceiling_bytes: int
    step_bytes: int
    group: str = ""
    serving: bool = False

    @property
    def added_bytes(self) -> int:
        """The memory that the policy has added to the configured share."""
        return self.dram_bytes - self.min_bytes
