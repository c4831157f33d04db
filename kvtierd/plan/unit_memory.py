"""A unit's own host memory, as snapshots and heartbeats carry it. Pure."""

import dataclasses
from collections.abc import Iterable
from typing import Final

from kvtierd.quantities import MIB

MIN_GROWTH_BYTES: Final = 256 * MIB  # any program may grow by less


@dataclasses.dataclass(frozen=True, slots=True)
class UnitMemory:
    """The host memory of a unit's processes, without the pool's. Field names are keys of recorded snapshots.

    Attributes:
        memory_bytes: What they have now.
        ready_bytes: What they had when this run became ready; ``None`` until then.
    """

    unit: str
    memory_bytes: int
    ready_bytes: int | None = None

    @property
    def grown_bytes(self) -> int:
        """What it has gained since it became ready; negative for a loss."""
        return 0 if self.ready_bytes is None else self.memory_bytes - self.ready_bytes


def list_grown_units(units: Iterable[UnitMemory]) -> tuple[UnitMemory, ...]:
    """Returns the units that have grown notably since they became ready, the most grown first."""
    grown = (unit for unit in units if unit.grown_bytes >= MIN_GROWTH_BYTES)
    return tuple(sorted(grown, key=lambda unit: unit.grown_bytes, reverse=True))
