"""Refuses ranks whose cards an old MemCache cannot find.

Before 1.1.2, MemFabric asks the RDMA library for a card by its logical number, but the library takes the physical one.
The two differ wherever a lower card is missing, as in an unprivileged container with only cards 2 and 3. An engine
would fail there after it has loaded its model.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from kvtierd.mmc_conf.versions import MmcVersion, resolve_version
from kvtierd.plan.device_files import die_paths, dies_given_by, driver_number
from kvtierd.plan.docker import container_of
from kvtierd.plan.inventory import Npu
from kvtierd.plan.model import NodePlan, Refusal, UnitSpec

_TRANSLATES_SINCE: Final = MmcVersion(1, 1, 2)
NEWER_MEMCACHE: Final = f"install MemCache and MemFabric {_TRANSLATES_SINCE} or later"


def claimed_dies(unit: UnitSpec) -> set[int]:
    """The driver's numbers of all dies in the unit's container, used or not. Only an unprivileged one claims any."""
    if container_of(unit.argv) is None or "--privileged" in unit.argv:
        return set()
    return dies_given_by(unit.argv)


def needs_physical_numbers(plan: NodePlan) -> bool:
    """Whether the ranks of this pool find only cards whose logical number is the physical one."""
    # A missing or unknown version is refused elsewhere.
    version = resolve_version(plan.memcache_version, assume=str(_TRANSLATES_SINCE))
    return plan.pool.protocol == "device_rdma" and version < _TRANSLATES_SINCE


def renumbered_cards(plan: NodePlan, npus: Sequence[Npu]) -> list[Refusal]:
    """One refusal for each unit that could not join the pool. It names only the ways out that work on this host."""
    if not needs_physical_numbers(plan):
        return []
    refusals = []
    for unit in plan.units:
        used = [npu for npu in npus if npu.device in unit.devices]
        renumbered = next((npu for npu in used if _logical_number(unit, npu) != driver_number(npu)), None)
        is_rank = unit.kind == "pool" or unit.uses_pool
        if renumbered and is_rank:
            message = (
                f"{unit.id} would know /dev/davinci{driver_number(renumbered)} as card"
                f" {_logical_number(unit, renumbered)}, and MemCache {plan.memcache_version} cannot open a renumbered"
                " card with device_rdma"
            )
            hint = "; or ".join([*_ways_to_keep_numbers(unit, used, plan), NEWER_MEMCACHE])
            refusals.append(Refusal(code="card.renumbered", message=message, hint=hint))
    return refusals


def _logical_number(unit: UnitSpec, npu: Npu) -> int:
    if in_container := claimed_dies(unit):
        return sum(number < driver_number(npu) for number in in_container)
    # Without a physical id nothing says that the host's numbers have a gap.
    return driver_number(npu) if npu.physical_id is None else npu.device


def _ways_to_keep_numbers(unit: UnitSpec, used: Sequence[Npu], plan: NodePlan) -> list[str]:
    highest = max(map(driver_number, used))
    is_renumbered_for_kvtierd = any(npu.device != driver_number(npu) for npu in used)
    if is_renumbered_for_kvtierd:
        return [
            f"see that the host, and kvtierd's own container if it has one, has all cards from 0 to {highest}"
        ]
    if unit.kind == "pool":
        return ["write [meta] privileged = true", 'run the holders on the host ([meta] runner = "host")']
    ways = ["write privileged = true for the engine", 'run it on the host (runner = "host")']
    missing = set(range(highest)) - claimed_dies(unit)
    are_free = all(missing.isdisjoint(claimed_dies(other)) for other in plan.units)
    if are_free:
        paths = json.dumps(die_paths(missing))
        ways.insert(
            0, f"add {paths} to the engine's extra_devices, which only one container of a host can do"
        )
    return ways
