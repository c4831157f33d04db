"""Checks of the NPUs' own network ports, which device_rdma uses for KV and the host's ``ip addr`` does not show."""

import asyncio
import dataclasses
import shutil
from collections import Counter
from typing import Final

from kvtierd.checks import (
    COMMAND_SECONDS,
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
from kvtierd.doctor.engine_lines import plan_if_possible
from kvtierd.doctor.groups.ascend import require_npu_inventory, why_no_npus
from kvtierd.doctor.groups.network import GROUP
from kvtierd.doctor.host_files import container_mark
from kvtierd.host.npu import hccn
from kvtierd.host.sandbox import run_outside
from kvtierd.host.view import CommandResult
from kvtierd.plan.runner.device_files import driver_number
from kvtierd.plan.series import detect_series

__all__ = ["GROUP", "why_roce_unused"]

_HCCN_TOOL_PATH: Final = "/usr/local/Ascend/driver/tools/hccn_tool"
BUSY_PAUSES_SECONDS: Final = (0.05, 0.1, 0.2, 0.4)
_NOT_TRIED: Final = {"init", "uninit", "thread wait"}


async def why_roce_unused(context: CheckContext) -> str:
    """Returns why the cards' RoCE ports do not matter on this host; "" if they do, or may."""
    if reason := why_no_npus(context):
        return reason
    plan = await plan_if_possible(context)
    if plan is not None and plan.pool.protocol:
        return "" if plan.pool.protocol == "device_rdma" else f"{plan.pool.protocol} does not use RoCE"
    npus = (await context.inventory()).npus
    series = detect_series(npus).series if npus else None
    if npus and series not in {"300I-A2", "800I-A2"}:
        return f"{series or npus[0].name or 'this hardware'} does not move KV by RoCE"
    return ""


async def _device_numbers(context: CheckContext) -> tuple[int, ...]:
    """Returns the driver's number of each NPU. Raises ``CannotTellError`` if there is no NPU."""
    inventory = await require_npu_inventory(context)
    return tuple(map(driver_number, inventory.npus))


async def _read_hccn_conf(context: CheckContext) -> dict[int, hccn.CardAddress]:
    """Returns the addresses in hccn.conf by device, cached for all checks. Raises ``OSError`` if unreadable."""

    async def read_and_parse() -> dict[int, hccn.CardAddress]:
        return hccn.parse_conf(await context.look(hccn.CONF, lambda: context.view.read(hccn.CONF)))

    return await context.once(hccn.CONF, read_and_parse)


async def _read_hccn_conf_or_empty(context: CheckContext) -> dict[int, hccn.CardAddress]:
    try:
        return await _read_hccn_conf(context)
    except OSError:
        return {}


async def _query_all_cards(context: CheckContext, *words: str) -> dict[int, CommandResult]:
    """Runs the same hccn_tool query for every card, and returns the results by device.

    Calls are serialised across all checks, since the tool serves one at a time.

    Raises ``CannotTellError`` if no NPU is listed, or if the tool is missing or stays busy for every card.
    """

    async def new_lock() -> asyncio.Lock:
        return asyncio.Lock()

    program = "hccn_tool"
    if context.view.live and shutil.which(program) is None:
        program = _HCCN_TOOL_PATH
    devices = await _device_numbers(context)
    answers = {}
    # Held for all cards, so that with a slow tool some checks finish instead of none.
    async with await context.once("hccn_tool lock", new_lock):
        for device in devices:
            card = ("-i", str(device))
            # The 950's tool takes the verb first.
            argv = (program, *words, *card) if words[0] == "-g" else (program, *card, *words)
            answers[device] = await _run_hccn_tool(context, argv)
    if all(answer.error for answer in answers.values()):
        raise CannotTellError(answers[devices[0]].describe())
    return answers


async def _run_hccn_tool(context: CheckContext, argv: tuple[str, ...]) -> CommandResult:
    """Runs hccn_tool, retrying a few times while another program, such as an exporter, keeps the tool busy.

    If the tool stays busy, the result has an error.
    """
    for pause_seconds in (0.0, *BUSY_PAUSES_SECONDS):
        await asyncio.sleep(pause_seconds)
        answer = await run_outside(context.view, argv, timeout_seconds=COMMAND_SECONDS)
        if not hccn.is_busy(answer.stdout + answer.stderr):
            return answer
    return dataclasses.replace(answer, code=None, error="still busy with another program's call; try again")


@GROUP.check(
    "hccn-conf",
    title="Card addresses in hccn.conf",
    why="MemCache's device_rdma and HCCL read the cards' addresses from /etc/hccn.conf. Without it, as in a container where it is"
    " not mounted, an engine starts without an error, its first token is wrong and the rest is repetition.",
    fix="hccn_tool -i N -ip -s address A netmask M for each card; in a container mount /etc/hccn.conf and hccn_tool",
)
async def check_hccn_conf(context: CheckContext) -> Outcome:
    """/etc/hccn.conf gives every card a unique address.

    Fails otherwise, also if the file is unreadable. Does not apply if RoCE is unused.
    """
    if reason := await why_roce_unused(context):
        return absent(reason)
    try:
        cards = await _read_hccn_conf(context)
    except OSError as error:
        detail = f"{hccn.CONF} cannot be read: {error.strerror or error}"
        in_container = container_mark(context.view) is not None
        mount = "docker run -v /etc/hccn.conf:/etc/hccn.conf:ro -v /usr/local/Ascend/driver:/usr/local/Ascend/driver:ro"
        return fail(detail, mount if in_container else "")
    outcomes = []
    if missing := [str(d) for d in await _device_numbers(context) if d not in cards]:
        outcomes.append(fail(f"no address for device {', '.join(missing)}"))
    twice = [a for a, n in Counter(card.address for card in cards.values()).items() if n > 1]
    for address in twice:
        users = [str(card.device) for card in cards.values() if card.address == address]
        outcomes.append(fail(f"{address} is the address of devices {', '.join(users)}"))
    return worst(outcomes, f"{len(cards)} addresses")


@GROUP.check(
    "hccn-subnet",
    title="Card subnets",
    why="Cards in different subnets need a gateway. Without one, transfers between them time out.",
    fix="hccn_tool -i N -ip -s address A netmask M, or set each card's gateway: hccn_tool -i N -gateway -s gateway G",
)
async def check_hccn_subnet(context: CheckContext) -> Outcome:
    """The addresses in hccn.conf are in one subnet.

    Notes several subnets, and warns of an invalid netmask. Unknown without addresses. Does not apply if RoCE is unused.
    """
    if reason := await why_roce_unused(context):
        return absent(reason)
    cards = await _read_hccn_conf_or_empty(context)
    if not cards:
        raise CannotTellError(f"{hccn.CONF} has no addresses")
    if bad := [str(c.device) for c in cards.values() if c.network is None]:
        return warn(f"device {', '.join(bad)}: no valid netmask")
    networks = Counter(str(card.network) for card in cards.values())
    if len(networks) > 1:
        return note(", ".join(f"{n} ({count} cards)" for n, count in sorted(networks.items())))
    return ok(next(iter(networks)))


@GROUP.check(
    "hccn-device",
    title="Addresses on the cards",
    why="Software reads the cards' addresses from hccn.conf. A single stale line can make transfers many times slower"
    " without any error.",
    fix="copy the card's address into /etc/hccn.conf, or change the card's: hccn_tool -i N -ip -s address A netmask M",
)
async def check_hccn_addresses(context: CheckContext) -> Outcome:
    """The addresses that hccn_tool reports match hccn.conf.

    Fails on a mismatch or for a card without an address, and notes a card that the file lacks. Unknown if the tool
    fails. Does not apply if RoCE is unused.
    """
    if reason := await why_roce_unused(context):
        return absent(reason)
    cards = await _read_hccn_conf_or_empty(context)
    answers = await _query_all_cards(context, "-ip", "-g")
    outcomes = []
    alike = 0
    for device, answer in answers.items():
        real = hccn.parse_address(answer.stdout, device)
        written = cards.get(device)
        if real is None:
            outcomes.append(
                unknown(f"device {device}: {answer.describe() or 'hccn_tool names no address'}")
                if not answer.ok
                else fail(f"device {device} has no address")
            )
        elif written is None:
            outcomes.append(note(f"device {device} has {real.address}, {hccn.CONF} has none for it"))
        elif (real.address, real.network) != (written.address, written.network):
            outcomes.append(
                fail(
                    f"device {device} has {real.address}/{real.netmask},"
                    f" {hccn.CONF} says {written.address}/{written.netmask}"
                )
            )
        else:
            alike += 1
    return worst(outcomes, f"{alike} cards as in {hccn.CONF}")


@GROUP.check(
    "hccn-link",
    title="Card link state",
    why="Transfers to a card without a link time out. Blocks are spread over all ranks, so one such card slows the"
    " whole pool.",
    fix="check cable, module and switch port; hccn_tool -i N -optical -g; for 950: hccn_tool -g -dev_info -i N",
    unless=why_no_npus,
)
async def check_hccn_link(context: CheckContext) -> Outcome:
    """hccn_tool reports every link (on a 950, every port) as up.

    Fails otherwise, and does not apply if RoCE is unused. A 950 is always checked: a card gives a warning if all its
    ports are down, and a note if some are. Unknown if the tool reports no state.
    """
    npus = (await context.inventory()).npus
    if npus and detect_series(npus).series == "A5":
        return await _check_950_ports(context)
    if reason := await why_roce_unused(context):
        return absent(reason)
    answers = await _query_all_cards(context, "-link", "-g")
    outcomes = []
    for device, answer in answers.items():
        state = hccn.parse_link(answer.stdout)
        if state is None:
            outcomes.append(unknown(f"device {device}: {answer.describe() or 'no link status'}"))
        elif state != "UP":
            outcomes.append(fail(f"device {device}: {state}"))
    return worst(outcomes, f"{len(answers)} links UP")


async def _check_950_ports(context: CheckContext) -> Outcome:
    """Warns of a 950 card whose ports are all down, and gives a note if only some are."""
    answers = await _query_all_cards(context, "-g", "-dev_info")
    outcomes = []
    up = 0
    for device, answer in answers.items():
        ports = hccn.parse_ports(answer.stdout)
        up += sum(port.link == "UP" for port in ports)
        if not ports:
            outcomes.append(unknown(f"device {device}: {answer.describe() or 'no table of ports'}"))
        elif down := [f"{p.udie}/{p.port}" for p in ports if p.link != "UP"]:
            # Ports that nobody cabled are DOWN too.
            detail = f"device {device}: ports {', '.join(down)} of {len(ports)} are not up"
            outcomes.append(warn(detail) if len(down) == len(ports) else note(detail))
    return worst(outcomes, f"{up} ports UP")


@GROUP.check(
    "hccn-health",
    title="Card network health",
    why="A link can be up without connectivity, because of a wrong VLAN or an unreachable gateway.",
    fix="hccn_tool -i N -netdetect -g names what is pinged; set it to an address that answers: hccn_tool -i N -netdetect -s address A",
)
async def check_hccn_health(context: CheckContext) -> Outcome:
    """Each card can ping its netdetect address. At most a warning: that address may be wrong.

    Notes a card without that address. Unknown if the tool reports no state. Does not apply if RoCE is unused.
    """
    if reason := await why_roce_unused(context):
        return absent(reason)
    answers = await _query_all_cards(context, "-net_health", "-g")
    outcomes = []
    for device, answer in answers.items():
        state = hccn.parse_health(answer.stdout)
        if state is None:
            outcomes.append(unknown(f"device {device}: {answer.describe() or 'no health status'}"))
        elif state.lower() in _NOT_TRIED:
            outcomes.append(note(f"device {device}: {state} (no netdetect address is set)"))
        elif state.lower() != "success":
            outcomes.append(warn(f"device {device}: {state}"))
    return worst(outcomes, f"{len(answers)} cards: Success")


@GROUP.check(
    "hccn-tls",
    title="Card TLS switches",
    why="A card with TLS on cannot connect to one with TLS off. This holds across hosts too: compare this check's"
    " result on all of them.",
    fix="use one setting on every card of every host: hccn_tool -i N -tls -s enable 0 (or 1)",
    unless=why_no_npus,
)
async def check_hccn_tls(context: CheckContext) -> Outcome:
    """TLS is on for all cards of an A2 or A3 host, or off for all.

    A mix fails, or only warns if the pool does not use RoCE. Passes if no card has a certificate. Unknown if a card
    reports no switch.
    """
    unused = await why_roce_unused(context)
    npus = (await context.inventory()).npus
    if unused and not (npus and detect_series(npus).series in {"300I-A2", "800I-A2", "A3"}):
        return absent(unused)
    answers = await _query_all_cards(context, "-tls", "-g")
    if all("no certificate found" in (a.stdout + a.stderr).lower() for a in answers.values()):
        return ok("no card has a certificate")
    states = {device: hccn.parse_tls(answer.stdout) for device, answer in answers.items()}
    on = [str(device) for device, state in states.items() if state is True]
    off = [str(device) for device, state in states.items() if state is False]
    if on and off:
        fewer, switch = (on, 0) if len(on) <= len(off) else (off, 1)
        # Where the pool does not use the cards' ports, HCCL still may.
        return (warn if unused else fail)(
            f"TLS is on for device {', '.join(on)} and off for device {', '.join(off)}",
            f"for i in {' '.join(fewer)}; do hccn_tool -i $i -tls -s enable {switch}; done",
        )
    outcomes = [
        unknown(f"device {device}: {answers[device].describe() or 'hccn_tool names no TLS switch'}")
        for device, state in states.items()
        if state is None
    ]
    return worst(outcomes, f"{'on' if on else 'off'} for every card")


@GROUP.check(
    "mtu",
    title="Card and host MTU",
    why="Packets above the smaller MTU are dropped: small requests work, and the first large transfer hangs.",
    fix="hccn_tool -i N -mtu -s size 4096 on every card of every host, and switch ports of at least that",
)
async def check_mtu(context: CheckContext) -> Outcome:
    """All cards have the same MTU, and the host interface has at least that.

    Warns if the cards differ, and notes a smaller MTU on the host. Unknown if a card reports none. Does not apply if
    RoCE is unused.
    """
    if reason := await why_roce_unused(context):
        return absent(reason)
    sizes: dict[int, list[int]] = {}
    unanswered = []
    for device, answer in (await _query_all_cards(context, "-mtu", "-g")).items():
        size = hccn.parse_mtu(answer.stdout)
        if size is not None:
            sizes.setdefault(size, []).append(device)
        else:
            unanswered.append(unknown(f"device {device}: {answer.describe() or 'hccn_tool names no MTU'}"))
    if len(sizes) > 1:
        detail = "; ".join(f"{size}: device {', '.join(map(str, d))}" for size, d in sorted(sizes.items()))
        return warn(f"the cards' MTUs differ: {detail}")
    if unanswered:
        return worst(unanswered, "")
    size = next(iter(sizes))
    wanted = context.settings.node.nic if context.settings else None
    nics = [n for n in (await context.inventory()).nics if n.up and n.name != "lo"]
    fastest = max(nics, key=lambda n: n.speed_mbit or 0, default=None)
    nic = next((n for n in nics if n.name == wanted), fastest)
    host = context.view.integer(f"/sys/class/net/{nic.name}/mtu") if nic else None
    if nic is None or host is None:
        return ok(f"{size} on every card")
    detail = f"{size} on every card, {host} on {nic.name}"
    return note(detail) if host < size else ok(detail)
