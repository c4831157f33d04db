"""Checks the dies of units: that they exist, that no two units collide on one, and that they are fit for a start.

The driver gives a die to the first unprivileged container that opens it, until that container ends; any other gets EBUSY.
Processes of the host and privileged containers are exempt, and so are dies with device-share on.
"""

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from kvtierd.plan.inventory import Inventory, Npu, NpuOwner, NpuProcess
from kvtierd.plan.model import NodePlan, Note, Refusal, UnitSpec
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.runner.device_files import driver_number
from kvtierd.plan.series import chip_family
from kvtierd.plan.validation.card_numbers import (
    NEWER_MEMCACHE_HINT,
    claimed_dies,
    needs_physical_numbers,
    renumbered_card_refusals,
)
from kvtierd.quantities import GIB
from kvtierd.settings import EngineSettings, Settings

BAD_HEALTH: Final = frozenset({"alarm", "critical"})
# On an idle die the driver itself uses 3 to 4 GiB.
_IDLE_BYTES: Final = 6 * GIB
_IDLE_SHARE: Final = 0.10
_DAEMON: Final = "kvtierd"


def check_devices(
    engines: Sequence[EngineSettings], inventory: Inventory, remarks: Remarks, *, emulated: bool
) -> None:
    """Adds a refusal if two engines want the same die, or if a die does not exist on a real host."""
    devices = [d for e in engines for d in e.devices]
    duplicates = sorted({d for d in devices if devices.count(d) > 1})
    if duplicates:
        users = ", ".join(e.name for e in engines if duplicates[0] in e.devices)
        remarks.refuse("engine.device-shared", f"device {duplicates[0]} is given to several engines: {users}")
    present = {npu.device for npu in inventory.npus}
    absent = sorted(set(devices) - present)
    if absent and not emulated:
        remarks.refuse(
            "engine.no-device",
            f"device {absent[0]} does not exist on this host (it has {_describe_device_range(present)})",
            "correct the engine's devices"
            if present
            else "run npu-smi info and kvtierctl doctor --only ascend",
        )


def with_card_remarks(
    plan: NodePlan, settings: Settings, inventory: Inventory, owned_pids: AbstractSet[int]
) -> NodePlan:
    """Returns the plan with notes on the cards' faults, and with ``blocked`` set for units that must wait.

    The plan also gets a refusal for units that would not find a die or, without [node] device_share, would collide on
    one. An emulated plan is unchanged.
    """
    if plan.emulated:
        return plan
    npus = inventory.npus
    units = []
    noted_faults: set[str] = set()
    notes = [Note(code="card.unknown", message=text) for text in inventory.npu_problems]
    for unit in plan.units:
        faults = start_faults(unit, settings, npus, inventory.npu_processes, owned_pids, owned_pids)
        waits = waits_for_cards(unit, settings)
        outcome = "waits" if waits else "starts all the same (wait_for_cards = false)"
        notes += [Note(code="card.unfit", message=f"{unit.id} {outcome}: {fault}") for fault in faults]
        noted_faults.update(faults)
        units.append(unit.model_copy(update={"blocked": "; ".join(faults)}) if faults and waits else unit)
    for npu in npus:
        for fault in (health_fault(npu), owner_fault(npu, owned_pids)):
            if fault and fault not in noted_faults:
                notes.append(Note(code="card.unfit", message=fault))
    refusals = [] if settings.node.device_share else _collision_refusals(plan, npus)
    refusals += renumbered_card_refusals(plan, npus)
    return plan.model_copy(
        update={
            "units": tuple(units),
            "notes": (*plan.notes, *notes),
            "refusals": (*plan.refusals, *refusals),
        }
    )


def tolerate_known_card_refusals(plan: NodePlan, in_force: NodePlan | None, npus: Sequence[Npu]) -> NodePlan:
    """Returns the plan with a note in place of each card refusal that applies to the plan in force too.

    These refusals are for collisions and renumbered cards.

    A refusal would keep that node from every other change.
    """
    if in_force is None or in_force.emulated:
        return plan
    # The messages must hold nothing that varies between plans, such as a pid. The hints depend on the other units.
    known = {
        refusal.message
        for refusal in (*_collision_refusals(in_force, npus), *renumbered_card_refusals(in_force, npus))
    }
    accepted = [refusal for refusal in plan.refusals if refusal.message in known]
    notes = (Note(code=refusal.code, message=f"{refusal.message}; {refusal.hint}") for refusal in accepted)
    refusals = tuple(refusal for refusal in plan.refusals if refusal not in accepted)
    return plan.model_copy(update={"notes": (*plan.notes, *notes), "refusals": refusals})


def waits_for_cards(unit: UnitSpec, settings: Settings) -> bool:
    """Returns the unit's ``wait_for_cards`` setting: whether faults of its dies block its start."""
    if unit.kind != "engine":
        return settings.meta.wait_for_cards
    return all(engine.wait_for_cards for engine in settings.engine if engine.name == unit.name)


def start_faults(
    unit: UnitSpec,
    settings: Settings,
    npus: Sequence[Npu],
    processes: Sequence[NpuProcess],
    owned_pids: AbstractSet[int],
    unit_pids: AbstractSet[int],
) -> list[str]:
    """Returns the faults of the dies that would make the unit's start fail, each with its remedy.

    What is not known is no fault.

    Args:
        unit: An engine or a pool holder; the latter needs next to no HBM.
        settings: The node's.
        npus, processes: As ``read_npus`` returns them.
        owned_pids: Processes that may use the unit's dies beside it.
        unit_pids: Processes whose container may own them.
    """
    faults = []
    for npu in npus:
        if _is_claiming_die(unit, npu):
            faults.append(owner_fault(npu, unit_pids))
        if npu.device in unit.devices:
            faults.append(health_fault(npu))
            shared = settings.node.device_share if npu.shared is None else npu.shared
            if unit.kind == "engine" and not shared:
                faults.append(_memory_fault(npu, processes, owned_pids))
    return [fault for fault in faults if fault]


def is_free(npu: Npu) -> bool:
    """Returns whether the die is neither unhealthy nor has its HBM in use. What is not known is no fault."""
    return not health_fault(npu) and not _memory_fault(npu, (), frozenset())


def health_fault(npu: Npu) -> str | None:
    """Returns a message if the die's health is Alarm or Critical, else ``None``."""
    if (npu.health or "").lower() not in BAD_HEALTH:
        return None
    return (
        f"device {npu.device} has health {npu.health} (npu-smi info -t health -i {npu.card} names the error)"
    )


def owner_fault(npu: Npu, allowed_pids: AbstractSet[int]) -> str | None:
    """Returns a message if a foreign container has the die to itself, else ``None``."""
    owner = npu.owner
    if owner is None or npu.shared or owner.is_caller or owner.pid in allowed_pids:
        return None
    return f"device {npu.device} is owned by {describe_owner(owner)}, and no other container can open it (stop that one)"


def describe_owner(owner: NpuOwner) -> str:
    """Names the container or mount namespace that owns a die, with its process and pid."""
    process = f"{owner.name or 'a process'} (pid {owner.pid})"
    return (
        f"container {owner.container} with {process}"
        if owner.container
        else f"the mount namespace of {process}"
    )


def idle_limit_bytes(npu: Npu) -> float:
    """Returns the most HBM that a die without processes has in use."""
    return max(_IDLE_BYTES, (npu.hbm_total_bytes or 0) * _IDLE_SHARE)


def _memory_fault(npu: Npu, processes: Sequence[NpuProcess], owned_pids: AbstractSet[int]) -> str | None:
    """Returns a message if the die has a foreign process or leftover HBM, else ``None``.

    Either would make an engine run out of memory minutes later. HBM counts only above the idle limit, and not while one
    of ``owned_pids`` owns the die or those processes use more than that limit.
    """
    listed = [p for p in processes if (p.card, p.chip) == (npu.card, npu.chip)]
    inside = npu.owner is not None and npu.owner.is_caller
    for process in listed:
        if process.pid not in owned_pids and not (inside and process.pid_in_container in owned_pids):
            return f"device {npu.device} is held by {process.name or 'a process'} (pid {process.pid}); end it"
    ours_bytes = sum(process.memory_bytes or 0 for process in listed)
    # npu-smi does not list every process of a container, nor count all memory of a running engine.
    if (npu.owner is not None and npu.owner.pid in owned_pids) or ours_bytes > idle_limit_bytes(npu):
        return None
    if (left_bytes := (npu.hbm_used_bytes or 0) - ours_bytes) <= idle_limit_bytes(npu):
        return None
    # In whole GiB, since each change of a reason is an event.
    return (
        f"device {npu.device} has {left_bytes // GIB} GiB of HBM in use by no listed process"
        f" (look with fuser -v /dev/davinci*; npu-smi set -t reset -i {npu.card} -c {npu.chip} resets the card)"
    )


def _is_claiming_die(unit: UnitSpec, npu: Npu) -> bool:
    """Returns whether the unit's unprivileged container has this die, by ``devices`` or ``extra_devices``."""
    return driver_number(npu) in claimed_dies(unit)


def _collision_refusals(plan: NodePlan, npus: Iterable[Npu]) -> list[Refusal]:
    """Returns a refusal for each pair of containers that would open the same unshared die."""
    pairs: dict[tuple[str, str], Npu] = {}
    for npu in npus:
        users = [_DAEMON] if npu.owner is not None and npu.owner.is_caller else []
        users += [unit.id for unit in plan.units if _is_claiming_die(unit, npu)]
        if npu.shared:
            continue
        # The first user counts as the owner: the daemon, if it has the die already. A pair is named with its first die.
        for other in users[1:]:
            pairs.setdefault((users[0], other), npu)
    return [
        Refusal(
            code="card.two-containers",
            message=f"the containers of {first} and {second} would both open device {npu.device}, and the driver lets"
            " only the first one have it",
            hint=_collision_hint(plan, first, second, npu),
        )
        for (first, second), npu in pairs.items()
    ]


def _collision_hint(plan: NodePlan, first: str, second: str, npu: Npu) -> str:
    """Returns the remedies for two containers that would open the same die, as one text."""
    not_using_it = [u.id for u in plan.units if u.id in {first, second} and npu.device not in u.devices]
    if first == _DAEMON:
        move = "run kvtierd on the host or in a privileged container"
    elif first.startswith("kvtier-pool-"):
        move = 'run the holder on the host ([meta] runner = "host")'
    elif not_using_it:
        move = f"take the unused cards out of the extra_devices of {' and '.join(not_using_it)}"
        if needs_physical_numbers(plan):
            move += f", and {NEWER_MEMCACHE_HINT}"
    else:
        move = "give the device to one of them"
    chip = "" if chip_family(npu.name) == "A3" else f" -c {npu.chip}"
    return (
        f"{move}; or write privileged = true for a unit; or, before they start and after each boot, run"
        f" npu-smi set -t device-share -i {npu.card}{chip} -d 1 for each card that they share (where kvtierd cannot see"
        " that, write [node] device_share = true)"
    )


def _describe_device_range(devices: set[int]) -> str:
    """Returns "no devices", "device N", or "devices LOWEST to HIGHEST" regardless of gaps."""
    if not devices:
        return "no devices"
    ordered = sorted(devices)
    return f"devices {ordered[0]} to {ordered[-1]}" if len(ordered) > 1 else f"device {ordered[0]}"
