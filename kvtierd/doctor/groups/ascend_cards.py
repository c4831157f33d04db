"""Checks of the NPUs: health reported by npu-smi, processes that hold their memory, and device file permissions."""

import asyncio
import functools
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvtierd.checks import (
    CannotTellError,
    CheckContext,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.doctor.engine_lines import plan_if_possible, planned_engines
from kvtierd.doctor.groups.ascend import GROUP, require_npu_inventory, why_no_npus
from kvtierd.doctor.host_files import container_mark
from kvtierd.doctor.own_use import require_known_use
from kvtierd.host.inventory import list_pci_accelerators
from kvtierd.host.npu.card_owners import has_ended
from kvtierd.plan.inventory import Inventory, Npu
from kvtierd.plan.runner.device_files import UB_DEVICES, die_device_names, shared_devices
from kvtierd.plan.series import detect_series
from kvtierd.plan.validation.cards import describe_owner, idle_limit_bytes, owner_fault
from kvtierd.quantities import format_size

__all__ = ["GROUP"]

_SIGNATURE_SETTINGS = {"custom-op-secverify-enable": "True", "custom-op-secverify-mode": "0"}
_READ_BY_HAND = "read npu-smi info yourself; if its tables look right, this driver needs a newer kvtierd"


@GROUP.check(
    "npu-smi",
    title="npu-smi output",
    why="npu-smi is the only source for the dies, their memory and the processes on them. If it hangs, the driver"
    " hangs, and so will the engines.",
    fix="run npu-smi info and dmesg | grep -i -e davinci -e devmm; a hung driver needs a reboot",
    unless=why_no_npus,
)
async def check_npu_smi(context: CheckContext) -> Outcome:
    """npu-smi answers in time and lists at least one die.

    Unknown on a timeout, or if dies are listed but some output is not understood. Warns of any other problem.
    """
    inventory = await context.inventory()
    problems = inventory.npu_problems
    fault = inventory.npu_smi_fault
    text = "; ".join(problems) or "npu-smi lists no NPU"
    if fault == "card-owned":
        owners = sorted(
            {describe_owner(npu.owner) for npu in inventory.npus if npu.owner and not npu.owner.is_caller}
        )
        return warn(
            text, f"stop {', '.join(owners) or 'the container that owns the card'}, or run on the host"
        )
    if fault == "timeout":
        return unknown(text)
    if fault == "missing" or not inventory.npus:
        hint = "in a container: mount /usr/local/bin/npu-smi, /usr/local/Ascend/driver and /dev/davinci*"
        return warn(text, hint)
    cards = len({npu.card for npu in inventory.npus})
    detail = f"{len(inventory.npus)} dies on {cards} cards ({_join_distinct_chip_names(inventory.npus)})"
    if _has_unparsed_npu_smi_output(inventory):
        return unknown(f"{detail}; {text}", _READ_BY_HAND)
    return warn(f"{detail}; {text}") if problems else ok(detail)


@GROUP.check(
    "health",
    title="NPU health",
    why="An alarm means a memory, link or cooling fault. An engine on that die fails later, and workers on other"
    " cards wait for it.",
    fix="npu-smi info -t health -i CARD names the error; reset the card or have it replaced",
    unless=why_no_npus,
)
async def check_health(context: CheckContext) -> Outcome:
    """npu-smi reports every die as OK.

    Fails for a Critical die, and warns of any other bad status. Unknown if no die has a status.
    """
    inventory = await require_npu_inventory(context)
    outcomes = []
    for npu in inventory.npus:
        if npu.health is None or npu.health.upper() == "OK":
            continue
        detail = f"device {npu.device} (card {npu.card}): {npu.health}"
        outcomes.append(fail(detail) if npu.health.lower() == "critical" else warn(detail))
    silent = sum(npu.health is None for npu in inventory.npus)
    if silent == len(inventory.npus):
        return unknown("npu-smi reports no health status")
    return _worst_with_all_findings(outcomes, f"{len(inventory.npus) - silent} dies OK")


@GROUP.check(
    "signatures",
    title="Signatures of custom operators",
    why="On A5, MemCache loads operators of its own, and a card that checks their signatures may refuse them.",
    fix="if you accept unsigned operators, run for each card: npu-smi set -t custom-op-secverify-enable -i CARD -d 1,"
    " then npu-smi set -t custom-op-secverify-mode -i CARD -d 0",
    unless=why_no_npus,
)
async def check_operator_signatures(context: CheckContext) -> Outcome:
    """Each card of an A5 has the two ``custom-op-secverify`` settings of vllm-ascend's pool guide.

    Warns otherwise. Unknown if npu-smi does not report them. Does not apply to other series, or without a pool.
    """
    npus = (await context.inventory()).npus
    if detect_series(npus).series != "A5":
        return absent("the cards are no A5")
    if context.settings is not None and not context.settings.has_pool:
        return absent("no pool is planned")
    cards = sorted({npu.card for npu in npus})
    queries = (_check_card_setting(context, card, name) for card in cards for name in _SIGNATURE_SETTINGS)
    outcomes = [outcome for outcome in await asyncio.gather(*queries) if outcome is not None]
    return _worst_with_all_findings(outcomes, f"{len(cards)} cards take unsigned operators")


async def _check_card_setting(context: CheckContext, card: int, name: str) -> Outcome | None:
    """Returns what is amiss with one of a card's ``_SIGNATURE_SETTINGS``, or ``None``."""
    answer = await context.run("npu-smi", "info", "-t", name, "-i", str(card))
    match = re.search(rf"{name}\s*:\s*(\w+)", answer.stdout, re.IGNORECASE)
    if match is None:
        return unknown(f"card {card}: npu-smi does not report {name}")
    needed = _SIGNATURE_SETTINGS[name]
    return (
        None
        if match[1].lower() == needed.lower()
        else warn(f"card {card}: {name} is {match[1]}, not {needed}")
    )


@GROUP.check(
    "hbm",
    title="NPU memory in use",
    why='If another process holds the memory, an engine exits with "Available memory: 0" after minutes of loading.'
    " Memory without a listed owner belongs to an orphaned worker or to a process in a container.",
    fix="kvtierctl doctor --only engine lists orphaned workers, fuser -v /dev/davinci* other processes; if there are"
    " none, run npu-smi set -t reset -i CARD",
    unless=why_no_npus,
)
async def check_hbm(context: CheckContext) -> Outcome:
    """All HBM in use belongs to running processes.

    Used HBM without a listed process fails on a planned device, and warns elsewhere. A listed process that has ended
    gives a warning, or a note inside a container. Unknown if the use cannot be read.
    """
    inventory = await require_npu_inventory(context)
    planned = {device for unit in await planned_engines(context) for device in unit.devices}
    in_container = container_mark(context.view) is not None
    outcomes = []
    busy = 0
    for npu in inventory.npus:
        held = [p for p in inventory.npu_processes if (p.card, p.chip) == (npu.card, npu.chip)]
        gone = [p for p in held if has_ended(context.view, p.pid)]
        for process in gone:
            detail = f"device {npu.device} is held by pid {process.pid} ({process.name or '?'}), which is not running here"
            outcomes.append(
                note(f"{detail}: perhaps outside this container") if in_container else warn(detail)
            )
        busy += bool(held)
        if npu.hbm_used_bytes is None or not npu.hbm_total_bytes or held:
            continue
        if npu.hbm_used_bytes > idle_limit_bytes(npu):
            busy += 1
            detail = (
                f"device {npu.device}: {format_size(npu.hbm_used_bytes)} of {format_size(npu.hbm_total_bytes)} are in use"
                " and no process is listed"
            )
            outcomes.append(fail(detail) if npu.device in planned else warn(detail))
    if _has_unparsed_npu_smi_output(inventory) and not outcomes:
        return unknown("the memory in use cannot be read from npu-smi info", _READ_BY_HAND)
    if all(npu.hbm_used_bytes is None for npu in inventory.npus) and not outcomes:
        listed = any(npu.health for npu in inventory.npus)
        return absent("these cards list no HBM") if listed else unknown("npu-smi reports no memory")
    return _worst_with_all_findings(
        outcomes, f"{busy} of {len(inventory.npus)} dies are in use, all by processes that exist"
    )


@GROUP.check(
    "held",
    title="Availability of planned cards",
    why="A unit waits while one of its cards is in Alarm or Critical, full or held by another process: it would fail"
    " minutes later. A container owns every card that it has opened until it ends, even if it is idle.",
    fix="stop the listed process or container; the unit then starts by itself",
    unless=why_no_npus,
)
async def check_cards_available(context: CheckContext) -> Outcome:
    """No unit has to wait for a card, and no other container owns one.

    Fails for a blocked unit, and notes other unfit cards. Without a plan, only notes the cards that containers own.
    """
    require_known_use(context, "cards")
    plan = await plan_if_possible(context)
    if plan is None:
        owners = (owner_fault(npu, frozenset()) for npu in (await context.inventory()).npus)
        faults = "; ".join(filter(None, owners))
        return note(faults) if faults else absent("no engine is planned")
    units = [unit for unit in plan.units if unit.devices]
    report = fail if any(unit.blocked for unit in units) else note
    outcomes = [report(remark.message) for remark in plan.notes if remark.code == "card.unfit"]
    engines = [unit for unit in units if unit.kind == "engine"]
    if not engines and not outcomes:
        return absent("no engine is planned")
    if not outcomes and _has_unparsed_npu_smi_output(await context.inventory()):
        return unknown("whether the cards are free cannot be read from npu-smi info", _READ_BY_HAND)
    return _worst_with_all_findings(
        outcomes, f"{sum(len(unit.devices) for unit in engines)} devices of {len(engines)} engines"
    )


@GROUP.check(
    "cards",
    title="Card inventory",
    why="A card that dropped off the bus or failed to initialise is missing from npu-smi. The others are renumbered,"
    " so an engine may run on the wrong card.",
    fix="compare lspci -d 19e5: with npu-smi info -m; read dmesg | grep -i davinci; reboot",
    unless=why_no_npus,
)
async def check_card_inventory(context: CheckContext) -> Outcome:
    """The PCI bus, ``/dev/davinci*`` and the plan agree with npu-smi.

    Fails for a missing planned device, warns of a card that only the bus has, and notes too few device files. Unknown
    if no NPU is listed.
    """
    inventory = await require_npu_inventory(context)
    listed = {npu.bus_id.lower() for npu in inventory.npus if npu.bus_id}
    on_bus = set(list_pci_accelerators(context.view))
    outcomes = []
    lost = sorted(on_bus - listed)
    if listed and lost:
        outcomes.append(warn(f"on the PCI bus and not in npu-smi: {', '.join(lost)}"))
    files = {
        int(n.removeprefix("davinci")) for n in context.view.names("/dev") if re.fullmatch(r"davinci\d+", n)
    }
    if files and len(files) < len(inventory.npus):
        outcomes.append(note(f"{len(inventory.npus)} dies and {len(files)} files /dev/davinci*"))
    wanted = {device for unit in await planned_engines(context) for device in unit.devices}
    if missing := sorted(wanted - {npu.device for npu in inventory.npus}):
        outcomes.append(fail(f"missing planned devices: {', '.join(map(str, missing))}"))
    return worst(outcomes, f"{len(inventory.npus)} dies")


@GROUP.check(
    "devices",
    title="Device files",
    why="A process opens /dev/davinciN for its die, plus davinci_manager, devmm_svm and hisi_hdc (on a 950, ummu and"
    " uburma replace devmm_svm). In a container or under PrivateDevices, each must be passed through.",
    fix="docker run --device FILE for each file that is missing;"
    " on a host: modprobe drv_davinci, or install the driver again",
    unless=why_no_npus,
)
async def check_device_files(context: CheckContext) -> Outcome:
    """The device files that this series needs exist.

    Fails if a shared file or every die's file is missing. Warns if only some planned die's file is missing.
    """
    shared, wanted = await _needed_device_files(context)
    names = set(context.view.names("/dev"))
    dies = sorted(int(n.removeprefix("davinci")) for n in names if re.fullmatch(r"davinci\d+", n))
    missing = [f"/dev/{name}" for name in shared if name not in names]
    if not dies:
        missing.insert(0, "/dev/davinciN")
    if missing:
        return fail(f"missing: {', '.join(missing)}")
    if absent_ones := [f"/dev/{name}" for name in wanted if name not in names]:
        return warn(f"missing: {', '.join(absent_ones)}")
    return ok(f"{len(dies)} dies, {', '.join(shared)}")


@GROUP.check(
    "device-access",
    title="Device file permissions",
    why="The files belong to the group HwHiAiUser. Other users get driver error 507033 or 507899, which does not"
    " mention permissions.",
    fix="usermod -aG HwHiAiUser USER, or install the driver with --install-for-all",
    unless=why_no_npus,
)
async def check_device_access(context: CheckContext) -> Outcome:
    """Each engine's user can read and write the device files.

    Fails otherwise, and if a file is no device. Warns of an unknown user. Does not apply without a planned engine.
    """
    engines = await planned_engines(context)
    if not engines:
        return absent("no engine is planned")
    listing = await context.run("ls", "-ln", "/dev")
    files = _parse_listing(listing.stdout)
    shared, dies = await _needed_device_files(context)
    device_files = [files[name] for name in (*shared, *dies) if name in files]
    device_files = [row for row in device_files if not (row.name in UB_DEVICES and row.mode.startswith("d"))]
    if not device_files:
        raise CannotTellError(listing.describe() or "ls lists none of the device files")
    outcomes = []
    for user in sorted({unit.user or "root" for unit in engines}):
        if user == "root":
            continue
        identity = await context.look("/etc/passwd", functools.partial(_read_user_ids, context, user))
        if identity is None:
            outcomes.append(warn(f"{user} is not in /etc/passwd"))
            continue
        closed = sorted(
            {f"/dev/{row.name}" for row in device_files if not _can_read_and_write(row, *identity)}
        )
        if closed:
            outcomes.append(fail(f"{user} may not open {', '.join(closed)}"))
    plain = sorted(f"/dev/{row.name}" for row in device_files if not row.mode.startswith("c"))
    if plain:
        outcomes.append(fail(f"not a device: {', '.join(plain)} (check the source of the bind mount)"))
    return worst(
        outcomes, f"{len(device_files)} files for {', '.join(sorted({u.user or 'root' for u in engines}))}"
    )


async def _needed_device_files(context: CheckContext) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the names in /dev that all dies share, and the names for the planned engines' dies."""
    try:
        npus = (await context.inventory()).npus
    except CannotTellError:
        npus = ()
    configured = context.settings.node.series if context.settings else "auto"
    series = detect_series(npus).series if configured == "auto" else configured
    if series is None and not npus and any(context.view.exists(f"/dev/{name}") for name in UB_DEVICES):
        series = "A5"
    planned = sorted({device for unit in await planned_engines(context) for device in unit.devices})
    return shared_devices(series), die_device_names(planned, npus)


def _has_unparsed_npu_smi_output(inventory: Inventory) -> bool:
    """Returns whether npu-smi ran well, but some of its output was not understood."""
    return inventory.npu_smi_fault is None and bool(inventory.npu_problems)


def _worst_with_all_findings(outcomes: Sequence[Outcome], good: str) -> Outcome:
    """Returns the worst outcome with the texts of all outcomes, so that every card is named.

    Without outcomes, returns an ok outcome with the text ``good``.
    """
    return worst(outcomes, good)._replace(found="; ".join(outcome.found for outcome in outcomes) or good)


def _join_distinct_chip_names(npus: Iterable[Npu]) -> str:
    return ", ".join(sorted({npu.name or "unnamed" for npu in npus}))


def _read_user_ids(context: CheckContext, user: str) -> tuple[int, frozenset[int]] | None:
    """Returns a user's uid and group ids from /etc/passwd and /etc/group; ``None`` for an unknown user."""
    entries = [line.split(":") for line in (context.view.text("/etc/passwd") or "").splitlines()]
    mine = next((e for e in entries if e[0] == user and len(e) > 3), None)
    if mine is None or not mine[2].isdecimal() or not mine[3].isdecimal():
        return None
    groups = {int(mine[3])}
    for line in (context.view.text("/etc/group") or "").splitlines():
        fields = line.split(":")
        if len(fields) > 3 and user in fields[3].split(",") and fields[2].isdecimal():
            groups.add(int(fields[2]))
    return int(mine[2]), frozenset(groups)


class _ListedFile(NamedTuple):
    """The columns of ``ls -ln`` that decide access. ``mode`` looks like ``crw-rw----``."""

    name: str
    mode: str
    uid: str
    gid: str


def _parse_listing(text: str) -> dict[str, _ListedFile]:
    """Returns the rows of the output of ``ls -ln`` by their last word: a file's name, or a link's target."""
    files = {}
    for line in text.splitlines():
        columns = line.split()
        if len(columns) > 4:
            mode, _links, uid, gid, *_, name = columns
            files[name] = _ListedFile(name, mode, uid, gid)
    return files


def _can_read_and_write(row: _ListedFile, uid: int, groups: frozenset[int]) -> bool:
    """Returns whether the user may read and write the file. As in the kernel, the first matching class decides.

    The classes are owner, group and other. Root gets no special rights.
    """
    mode = row.mode
    if row.uid == str(uid):
        return mode[1:3] == "rw"
    if row.gid.isdecimal() and int(row.gid) in groups:
        return mode[4:6] == "rw"
    return mode[7:9] == "rw"
