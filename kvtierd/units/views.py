"""The supervisor's public types: unit views, events, and callbacks for start preconditions and extra checks."""

import dataclasses
import functools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from kvtierd.base.events import Severity
from kvtierd.plan.model import UnitKind, UnitSpec
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.unit_state import Failure, UnitState


@dataclasses.dataclass(frozen=True, slots=True)
class UnitView:
    """A read-only snapshot of one unit. ``next_try_in_seconds`` is set in backoff only.

    ``port_held``: it is not started because another process has its port; ``reason`` names that process.
    ``serving``: it is ready, or degraded by something that does not keep it from answering.
    ``automatic_restarts``: those of ``restarts`` that no operator asked for.
    ``failure``: the parts of ``reason``, if it has failed and that ends with the advice on how to start it again.
    ``old_process_serves``: a restart in place has failed, and nothing retries it.
    ``start_error``: why the last of ``failed_starts`` failed, if that had the planned settings and none has succeeded since.
    ``earlier_start_error``: the same, if that start had other settings than the planned ones.
    """

    id: str
    kind: UnitKind
    name: str
    state: UnitState
    reason: str
    pid: int | None
    since_unix_seconds: float
    restarts: int
    next_try_in_seconds: float | None
    last_lines: tuple[str, ...]
    stale: bool
    instance: str | None
    last_exit: ProcessExit | None
    port_held: bool = False
    serving: bool = False
    group: str | None = None
    automatic_restarts: int = 0
    failure: Failure | None = None
    old_process_serves: bool = False
    failed_starts: int = 0
    start_error: str = ""
    earlier_start_error: str = ""

    @property
    def cause(self) -> str:
        """The reason without the advice that follows a failure."""
        return self.failure.cause if self.failure else self.reason

    @property
    def ready(self) -> bool:
        return self.state is UnitState.READY

    @property
    def started(self) -> bool:
        """Whether the unit has become ready and still runs; it may be degraded by now."""
        return self.state in {UnitState.READY, UnitState.DEGRADED}


@dataclasses.dataclass(frozen=True, slots=True)
class UnitEvent:
    """Something that happened to a unit. ``kind`` is stable, ``message`` is for people."""

    at_unix_seconds: float
    unit_id: str
    kind: str
    message: str
    severity: Severity


StartPrecondition = Callable[[UnitSpec, Mapping[str, UnitView]], str | None]
ExtraCheck = Callable[[UnitSpec, UnitProcess], Awaitable[str | None]]
ExplainCrash = Callable[[UnitSpec, UnitProcess, Sequence[str]], Awaitable[str]]


def why_not_dependencies_ready(spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
    """Returns a reason naming the first unit in ``spec.after`` that is missing or not ready, or ``None``.

    This is the default start precondition.
    """
    for unit_id in spec.after:
        view = views.get(unit_id)
        if view is None:
            return f"waiting for {unit_id}, which is not in the plan"
        if not view.ready:
            return f"waiting for {unit_id} to be ready"
    return None


@functools.lru_cache(maxsize=1024)
def placeholder_spec(unit_id: str) -> UnitSpec:
    """Returns a specification without a command, for a running unit that is not in the plan (yet).

    Kind and name come from the id, ``kvtier-<kind>-<name>``; any other id counts as an engine's.
    """
    parts: list[Any] = unit_id.split("-", 2)
    is_usual_id = (
        len(parts) == 3
        and parts[0] == "kvtier"
        and parts[1] in {"endpoint", "meta", "pool", "engine", "gateway", "door"}
    )
    if not is_usual_id:
        return UnitSpec(id=unit_id, kind="engine", name=unit_id, argv=())
    _prefix, kind, name = parts
    return UnitSpec(id=unit_id, kind=kind, name=name, argv=())
