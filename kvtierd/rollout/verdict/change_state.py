"""PURE: a node before and after a change, and which of its units and models the change has touched."""

import dataclasses
import functools
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from kvtierd.control.v1 import control_pb2 as pb

POOL_UNIT_KINDS: Final = frozenset({"endpoint", "meta", "pool"})
DOWN_STATES: Final = frozenset({"backoff", "failed", "degraded"})


class EngineRole(NamedTuple):
    """What an engine does for clients. ``model`` is its served name, and a headless part has no HTTP API."""

    model: str
    uses_pool: bool = True
    is_headless: bool = False
    has_gateway: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class NodeReading:
    """A node at one moment.

    Attributes:
        planned: The ids of the units in the plan. The status shows a new unit a moment later.
        engines: By unit, as each runs or will start.
        unproved: The units that are not ready, and have never served with what they are to run.
        turning_clients_away: By engine, why its change is halted although it is ready.
    """

    status: pb.StatusReply
    planned: Collection[str] = ()
    engines: Mapping[str, EngineRole] = dataclasses.field(default_factory=dict)
    unproved: Collection[str] = ()
    turning_clients_away: Mapping[str, str] = dataclasses.field(default_factory=dict)


def changed_units(change: pb.ReloadReply) -> set[str]:
    """Returns the ids of the units that the change adds or alters; not of the units that the change removes."""
    return {*change.new_units, *change.stale_units, *change.changed_down_units}


def has_unit_or_file_changes(change: pb.ReloadReply) -> bool:
    return bool(changed_units(change) or change.removed_units or change.changed_files)


@dataclasses.dataclass(frozen=True)
class ChangeState:
    """A change, with the node just before it and now."""

    before: NodeReading
    change: pb.ReloadReply
    now: NodeReading

    @functools.cached_property
    def changed(self) -> set[str]:
        return changed_units(self.change)

    @functools.cached_property
    def touched(self) -> set[str]:
        """The units that are added, altered or removed."""
        return self.changed | set(self.change.removed_units)

    @property
    def is_empty(self) -> bool:
        """Whether nothing has changed, so that what is left of earlier changes is awaited."""
        return not (self.touched or self.change.changed_files or self.change.changed_settings)

    @functools.cached_property
    def touched_kinds(self) -> set[str]:
        units = (*self.before.status.units, *self.now.status.units)
        return {unit.kind for unit in units if unit.id in self.touched}

    @property
    def touches_pool(self) -> bool:
        return not POOL_UNIT_KINDS.isdisjoint(self.touched_kinds)

    @functools.cached_property
    def _earlier_units(self) -> dict[str, pb.Unit]:
        return {unit.id: unit for unit in self.before.status.units}

    def earlier(self, unit: pb.Unit) -> pb.Unit:
        """Returns the unit as it was before the change; an empty one if it is new."""
        return self._earlier_units.get(unit.id, pb.Unit())

    @functools.cached_property
    def watched(self) -> list[pb.Unit]:
        """The units that must become ready and stay so. Stopped ones are left out."""
        return [unit for unit in self.now.status.units if unit.state != "stopped" and self._is_watched(unit)]

    def _is_watched(self, unit: pb.Unit) -> bool:
        """Returns whether the change has touched the unit, or the pool that the unit was ready with.

        A change of no unit has all units watched, except those that were down before a changed setting or file.
        """
        if unit.id in self.touched or self.is_empty:
            return True
        old = self.earlier(unit)
        if not self.touched:
            return old.state not in DOWN_STATES or unit.id in self.before.status.pending_restarts
        engine = self.now.engines.get(unit.id)
        needs_pool = engine.uses_pool if engine else unit.kind in POOL_UNIT_KINDS
        return self.touches_pool and needs_pool and old.state == "ready"

    @functools.cached_property
    def models(self) -> set[str]:
        """The served names whose clients the change can affect, including the names that it takes away."""
        engines = [*self.before.engines.items(), *self.now.engines.items()]
        return {
            engine.model
            for unit, engine in engines
            if self.touches_all_models or unit in self.touched or (self.touches_pool and engine.uses_pool)
        }

    @property
    def touches_all_models(self) -> bool:
        """Whether the gateway has changed, or only files that belong to no unit."""
        return "gateway" in self.touched_kinds or not self.touched

    def find_compared_engines(self) -> dict[str, set[str]]:
        """Returns, for each affected model, the ready engines whose traffic is compared.

        These are the changed ones if the model has any, since the others would hide a slow one.
        """
        by_model: dict[str, set[str]] = {}
        for unit in self.now.status.units:
            engine = self.now.engines.get(unit.id)
            if engine and engine.model in self.models and unit.state == "ready" and not engine.is_headless:
                by_model.setdefault(engine.model, set()).add(unit.id)
        return {model: units & self.changed or units for model, units in sorted(by_model.items())}
