"""Refuses ranks whose cards an old MemCache cannot find.

Before 1.1.2, MemFabric asks the RDMA library for a card by its logical number, but the library takes the physical one.
The two differ wherever a lower card is missing, as in an unprivileged container with only cards 2 and 3. An engine
would fail there after it has loaded its model.
"""

import json
from collections.abc import Sequence
from typing import Final

from kvtierd.mmc_conf.versions import MmcVersion, resolve_version
from kvtierd.plan.docker import container_of
from kvtierd.plan.inventory import Npu
from kvtierd.plan.model import NodePlan, Refusal, UnitSpec
from kvtierd.plan.runner.device_files import die_paths, dies_in_docker_args, driver_number

_TRANSLATES_SINCE: Final = MmcVersion(1, 1, 2)
NEWER_MEMCACHE_HINT: Final = f"install MemCache and MemFabric {_TRANSLATES_SINCE} or later"


def claimed_dies(unit: UnitSpec) -> set[int]:
    """Returns the driver's numbers of all dies in the unit's container, used or not.

    The set is empty for a process of the host and for a privileged container, which claim no die.
    """
    if container_of(unit.argv) is None or "--privileged" in unit.argv:
        return set()
    return dies_in_docker_args(unit.argv)


def needs_physical_numbers(plan: NodePlan) -> bool:
    """Returns whether the pool's ranks find only cards whose logical number is the physical one.

    That is so with device_rdma before MemCache 1.1.2.
    """
    # A missing or unknown version is refused elsewhere.
    version = resolve_version(plan.memcache_version, assume=str(_TRANSLATES_SINCE))
    return plan.pool.protocol == "device_rdma" and version < _TRANSLATES_SINCE


def renumbered_card_refusals(plan: NodePlan, npus: Sequence[Npu]) -> list[Refusal]:
    """Returns a refusal for each unit that a renumbered card would keep from joining the pool.

    The hint names only the remedies that work on this host.
    """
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
            hint = "; or ".join([*_renumbering_remedies(unit, used, plan), NEWER_MEMCACHE_HINT])
            refusals.append(Refusal(code="card.renumbered", message=message, hint=hint))
    return refusals


def _logical_number(unit: UnitSpec, npu: Npu) -> int:
    """Returns the number by which the unit would know the die, in its container or on the host."""
    if in_container := claimed_dies(unit):
        return sum(number < driver_number(npu) for number in in_container)
    # Without a physical id nothing says that the host's numbers have a gap.
    return driver_number(npu) if npu.physical_id is None else npu.device


def _renumbering_remedies(unit: UnitSpec, used: Sequence[Npu], plan: NodePlan) -> list[str]:
    """Returns the operator's alternatives for letting the unit see its cards under their physical numbers."""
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
