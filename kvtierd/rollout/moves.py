"""Orders the engines of a node that move onto each other's ports and devices. Pure."""

from collections.abc import Mapping
from typing import NamedTuple

from kvtierd.base.wording import join_names
from kvtierd.plan.model import UnitSpec

PortsAndDevices = frozenset[tuple[str, int]]


class Placement(NamedTuple):
    """The ports and devices of one engine, now and in the plan.

    Attributes:
        held: Those of its process. A crashed engine keeps them for its next start; a stopped or failed one has none.
        planned: Those of its successor if it is being renamed; none if it is removed.
        occupied: Those on which no other engine can start at this moment.
        is_renamed: A stop would end it for good, and start its successor.
    """

    held: PortsAndDevices
    planned: PortsAndDevices
    occupied: PortsAndDevices = frozenset()
    is_renamed: bool = False


Placements = Mapping[str, Placement]


def ports_and_devices(spec: UnitSpec) -> PortsAndDevices:
    ports = {("port", port) for port in spec.ports}
    return frozenset(ports | {("device", device) for device in spec.devices})


def find_restart_blockers(unit: str, placements: Placements) -> dict[str, PortsAndDevices]:
    """Returns the engines that must move before this one, each with what it has to release."""
    needed = placements[unit].planned - placements[unit].held
    overlaps = {name: needed & (other.held - other.planned) for name, other in sorted(placements.items())}
    return {name: overlap for name, overlap in overlaps.items() if overlap}


def find_start_blockers(spec: UnitSpec, placements: Placements) -> dict[str, PortsAndDevices]:
    """Returns the engines that occupy what a start with ``spec`` needs, each with those ports and devices."""
    needed = ports_and_devices(spec)
    overlaps = {name: needed & other.occupied for name, other in sorted(placements.items())}
    return {name: overlap for name, overlap in overlaps.items() if overlap and name != spec.id}


def find_all_awaited(unit: str, placements: Placements) -> set[str]:
    """Returns the engines that must move before this one, directly or not. In a deadlock, that includes itself."""
    awaited: set[str] = set()
    unvisited = [unit]
    while unvisited:
        blockers = find_restart_blockers(unvisited.pop(), placements).keys() - awaited
        awaited |= blockers
        unvisited += blockers
    return awaited


def find_deadlocked(placements: Placements) -> list[str]:
    """Returns the engines that wait for each other, so that none of them can move first."""
    return [unit for unit in sorted(placements) if unit in find_all_awaited(unit, placements)]


def choose_engines_to_stop(placements: Placements) -> list[str]:
    """Returns engines whose stop ends all deadlocks.

    Prefers one that can be started again under its name, then one that is down anyway, then one that holds up many.
    """
    remaining = dict(placements)

    def rank(unit: str) -> tuple[bool, bool, int, str]:
        waiters = sum(unit in find_restart_blockers(other, remaining) for other in remaining)
        return not remaining[unit].is_renamed, not remaining[unit].occupied, waiters, unit

    chosen = []
    while deadlocked := find_deadlocked(remaining):
        chosen.append(max(deadlocked, key=rank))
        del remaining[chosen[-1]]
    return sorted(chosen)


def describe_blockers(blockers: Mapping[str, PortsAndDevices]) -> str:
    """Returns words such as ``devices 2 and 3 of engine-b``."""
    phrases = []
    for name, overlap in blockers.items():
        parts = filter(None, (_describe_numbers(kind, overlap) for kind in ("port", "device")))
        phrases.append(f"{' and '.join(parts)} of {name}")
    return join_names(phrases, len(phrases))


def _describe_numbers(kind: str, overlap: PortsAndDevices) -> str:
    """Returns words such as ``port 80`` or ``devices 2 and 3``; "" if there is none of this kind."""
    numbers = [str(number) for each, number in sorted(overlap) if each == kind]
    noun = kind if len(numbers) == 1 else f"{kind}s"
    return f"{noun} {join_names(numbers)}" if numbers else ""


def describe_deadlock(unit: str, placements: Placements) -> str:
    """Returns why a deadlocked engine cannot restart, and the commands that end the deadlock."""
    needs = describe_blockers(find_restart_blockers(unit, placements))
    names = " ".join(choose_engines_to_stop(placements))
    return (
        f"it needs {needs}, and none of the engines that trade places can restart first;"
        f" run kvtierctl stop {names}, then kvtierctl apply, then kvtierctl start {names}"
    )
