"""Lists an engine's data-parallel ranks, and says how a request is sent to one of them. No I/O."""

import dataclasses
from collections.abc import Mapping

from kvtierd.plan.engine import EngineDriver, EngineObservation


@dataclasses.dataclass(frozen=True, slots=True)
class RankAddress:
    """A data-parallel rank. A request reaches it with these ``headers``, and these ``fields`` in its JSON body."""

    name: str
    headers: Mapping[str, str] = dataclasses.field(default_factory=dict)
    fields: Mapping[str, int] = dataclasses.field(default_factory=dict)


def address_rank(driver: EngineDriver | None, name: str) -> RankAddress | None:
    """Returns how a request reaches the named rank; ``None`` if the driver knows no way."""
    if header := getattr(driver, "rank_header", ""):
        return RankAddress(name, headers={header: name})
    if (field := getattr(driver, "rank_field", "")) and name.isdecimal():
        return RankAddress(name, fields={field: int(name)})
    return None


def list_ranks(driver: EngineDriver | None, observation: EngineObservation | None) -> tuple[RankAddress, ...]:
    """Returns the ranks in the engine's metrics to which a request can be sent, lowest first.

    An engine without data parallelism has none. A server need not have rank 0.
    """
    names = sorted((observation and observation.rank_progress) or (), key=lambda name: (len(name), name))
    return tuple(rank for name in names if (rank := address_rank(driver, name)))
