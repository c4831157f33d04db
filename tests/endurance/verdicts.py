"""What counts as flat, and which request may fail. Pure."""

import dataclasses
import itertools
from collections.abc import Iterable, Sequence

WINDOWS = 6
MIN_SAMPLES = 4 * WINDOWS
WARM_UP_SHARE = 0.25
MIN_WARM_UP_SAMPLES = 36  # six minutes, which an engine's threads need to touch their buffers
MAX_STEP_ALLOWANCES = 8
TCP_TIMEOUT_SECONDS = 30.0  # at least, between the gateway and an engine


@dataclasses.dataclass(frozen=True)
class Trend:
    """The levels of the first and last window, and the growth between them without its largest step."""

    first: float
    last: float
    growth: float
    flat: bool


def trend(samples: Sequence[float], allowance: float) -> Trend | None:
    """Judges evenly spaced samples of one quantity; ``None`` if they are too few.

    After the warm-up they are cut into windows, each with its lower quartile as its level: load and faults make peaks,
    a leak lifts the floor. One moderate step is no leak: a new role loads code and opens connections once.
    """
    warm = samples[max(MIN_WARM_UP_SAMPLES, int(len(samples) * WARM_UP_SHARE)) :]
    if len(warm) < MIN_SAMPLES:
        return None
    edges = [len(warm) * number // WINDOWS for number in range(WINDOWS + 1)]
    levels = [sorted(warm[start:end])[(end - start) // 4] for start, end in itertools.pairwise(edges)]
    step = max(0, *(after - before for before, after in itertools.pairwise(levels)))
    growth = max(0, levels[-1] - levels[0] - min(step, MAX_STEP_ALLOWANCES * allowance))
    return Trend(levels[0], levels[-1], growth, growth <= allowance)


@dataclasses.dataclass(frozen=True)
class Request:
    """One request to a node's engine or gateway. Times are monotonic seconds."""

    node: str
    gateway: bool
    began: float
    ended: float
    l3_tokens: int = 0
    wrong: bool = False
    error: str = ""


@dataclasses.dataclass
class Kill:
    """A node's engine died between these two moments."""

    node: str
    earliest: float
    latest: float = float("inf")


def under_way_at_kill(request: Request, kills: Iterable[Kill]) -> bool:
    """A gateway does not say which engine it chose, so for its requests any engine counts."""
    return any(
        (request.gateway or request.node == kill.node)
        and request.began <= kill.latest
        and request.ended >= kill.earliest
        for kill in kills
    )


def timed_out_in_partition(request: Request, partitions: Iterable[float]) -> bool:
    """To a gateway, an engine that is cut off in the middle of a stream for so long is as dead as a killed one."""
    return (
        request.gateway
        and request.ended - request.began >= TCP_TIMEOUT_SECONDS
        and any(request.began <= began <= request.ended for began in partitions)
    )
