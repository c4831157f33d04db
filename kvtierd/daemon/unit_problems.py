"""Turns the units' views into problems. Pure."""

import enum
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import join_names
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

FAILED: Final = ProblemKind("unit.failed", "A unit has failed, and is not started again by itself.")
PORT_HELD: Final = ProblemKind("unit.port-held", "A unit cannot start, since its port is in use.")
PART_FAILED: Final = ProblemKind("unit.part-failed", "An engine's part on another host has failed for good.")
BACKOFF: Final = ProblemKind("unit.backoff", "A unit has ended, and waits for its next start.")
START_FAILED: Final = ProblemKind(
    "unit.start-failed", "A unit has not served since one of its starts failed."
)
DEGRADED: Final = ProblemKind("unit.degraded", "A unit runs, but fails its checks.")
POOL_UNIT_STOPPED: Final = ProblemKind(
    "pool.unit-stopped", "Units run, but one that the pool needs is stopped."
)
ALL_ENGINES_STOPPED: Final = ProblemKind("engine.all-stopped", "The pool runs, but every engine is stopped.")


class _Trouble(enum.Enum):
    """What can be wrong with a unit, worst first: the kind, and the words for one such unit and for several."""

    FAILED = (FAILED, "has failed for good", "have failed for good")
    PORT_HELD = (PORT_HELD, "cannot start", "cannot start")
    FAILED_PART = (PART_FAILED, "cannot serve", "cannot serve")
    BACKOFF = (BACKOFF, "has ended and will be tried again", "have ended and will be tried again")
    FAILED_START = (
        START_FAILED,
        "has not served since a start failed",
        "have not served since a start failed",
    )
    NEW_TRY = (
        START_FAILED,
        "is tried with other settings, but has not served since a start failed",
        "are tried with other settings, but have not served since a start failed",
    )
    DEGRADED = (DEGRADED, "is degraded", "are degraded")


def unit_problems(
    views: Sequence[UnitView],
    down_by_change: Collection[str] = (),
    failed_parts: Mapping[str, Sequence[str]] | None = None,
) -> list[Problem]:
    """Returns a problem for each unhealthy unit, worst first. Units with the same trouble and cause share a text.

    Args:
        down_by_change: The units that have not served since a change. They get the advice to roll back.
        failed_parts: By multi-host engine, the other nodes on which its part has failed for good.
    """
    groups: dict[_Trouble, dict[str, list[UnitView]]] = {trouble: {} for trouble in _Trouble}
    for view in views:
        if found := _find_trouble(view, (failed_parts or {}).get(view.id, ())):
            trouble, cause = found
            groups[trouble].setdefault(cause, []).append(view)
    problems = []
    for trouble, by_cause in groups.items():
        kind, singular, plural = trouble.value
        for cause, alike in by_cause.items():
            names = join_names([view.id for view in alike], len(alike))
            message = f"{names} {plural if len(alike) > 1 else singular}"
            hint = _choose_hint(trouble, alike[0], down_by_change)
            problems += [kind(message, cause=cause, hint=hint, unit=view.id) for view in alike]
    return problems


def _find_trouble(view: UnitView, failed_part_nodes: Sequence[str]) -> tuple[_Trouble, str] | None:
    """Returns the unit's worst trouble and its cause; ``None`` if it is well, stopped, or in a first start."""
    if view.state is UnitState.STOPPED:
        return None
    if view.state is UnitState.FAILED:
        return _Trouble.FAILED, view.cause
    if view.port_held:
        return _Trouble.PORT_HELD, view.reason
    if failed_part_nodes:
        return _Trouble.FAILED_PART, f"its part on {join_names(failed_part_nodes)} has failed for good"
    if view.state is UnitState.BACKOFF:
        return _Trouble.BACKOFF, view.reason
    if view.start_error:
        return _Trouble.FAILED_START, view.start_error
    if view.earlier_start_error:
        return _Trouble.NEW_TRY, view.earlier_start_error
    if view.state is UnitState.DEGRADED:
        return _Trouble.DEGRADED, view.reason
    return None


def _choose_hint(trouble: _Trouble, view: UnitView, down_by_change: Collection[str]) -> str:
    if view.failure:
        return view.failure.advice
    if trouble is _Trouble.PORT_HELD:
        return "it starts by itself once the port is free"
    if trouble is _Trouble.FAILED_PART:
        return "kvtierctl status there says what to do"
    if trouble in {_Trouble.NEW_TRY, _Trouble.DEGRADED}:
        return f"kvtierctl why {view.id} has its last events"
    return advice_after_failure(view.id, down_by_change)


def advice_after_failure(unit: str, down_by_change: Collection[str]) -> str:
    if unit in down_by_change:
        return "kvtierctl rollback takes back the change that it was started with"
    return f"kvtierctl logs {unit} shows its output"


def partial_stop_problems(views: Sequence[UnitView]) -> list[Problem]:
    """Returns the problems of a node that is stopped only in part, so that what still runs is of no use."""
    engines = [view for view in views if view.kind == "engine"]
    pool = [view for view in views if view.kind in {"endpoint", "meta", "pool"}]
    stopped = [view.id for view in pool if view.state is UnitState.STOPPED]
    if stopped and any(view.started for view in (*engines, *pool)):
        message = f"the pool lacks {join_names(stopped)}, stopped by an operator"
        hint = f"kvtierctl start {' '.join(stopped)}"
        return [POOL_UNIT_STOPPED(message, hint=hint, unit=unit) for unit in stopped]
    if engines and all(v.state is UnitState.STOPPED for v in engines) and any(v.started for v in pool):
        message = "every engine is stopped while the pool runs"
        return [ALL_ENGINES_STOPPED(message, hint="kvtierctl start --all, or kvtierctl stop --all")]
    return []
