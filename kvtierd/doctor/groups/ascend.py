"""Checks that the Ascend driver, firmware and CANN are installed where MemCache and the engines expect them."""

import re
from typing import Final

from kvtierd.checks import (
    CannotTellError,
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.host.npu.ascend import DEFAULT_HOME, INSTALL_INFO, find_ascend, parse_info
from kvtierd.plan.docker import container_of
from kvtierd.plan.environment import normalize_cann_home
from kvtierd.plan.hardware import series_defaults
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.memcache.minimums import find_unmet_minimums
from kvtierd.plan.pool.fabric_memory import ABOVE_LIMIT
from kvtierd.plan.series import detect_series

GROUP = Group("ascend")
TOOLKIT_INFO: Final = "ascend_toolkit_install.info"
INSTALL_CANN: Final = (
    f"install Ascend-cann-toolkit for this architecture into {DEFAULT_HOME}, or link an existing one as"
    f' {DEFAULT_HOME}/cann, then run kvtierctl reload; if CANN is only in your images, set runner = "docker"'
    " and image under [meta] and each [[engine]], and version under [meta]"
)
_MOUNT_INSTALL_INFO: Final = (
    "mount /etc/ascend_install.info into the container"
    " (docker run -v /etc/ascend_install.info:/etc/ascend_install.info:ro)"
)
_DRIVER_PATHS: Final = (INSTALL_INFO, f"{DEFAULT_HOME}/driver", "/dev/davinci_manager", "/dev/davinci0")
_VERSION_RANGE: Final = re.compile(r"\[\s*([^,\]\s]+)\s*,\s*([^,\]\s]+)\s*\]")  # [lowest, highest]
_SERIES_WITH_SAME_CHIPS: Final = frozenset({"300I-A2", "800I-A2"})


def why_no_npus(context: CheckContext) -> str:
    """Returns why the Ascend checks do not apply: the series is emulated, or "auto" without a driver; else ""."""
    configured_series = _configured_series(context)
    if configured_series == "emulated":
        return "the series is emulated"
    if configured_series == "auto" and not any(context.view.exists(path) for path in _DRIVER_PATHS):
        return "no NPU was detected"
    return ""


async def require_npu_inventory(context: CheckContext) -> Inventory:
    """Returns the inventory. Raises ``CannotTellError`` if it lists no NPU."""
    inventory = await context.inventory()
    if not inventory.npus:
        raise CannotTellError("no NPU is listed")
    return inventory


@GROUP.check(
    "driver",
    title="Ascend driver location",
    why="MemCache follows /etc/ascend_install.info to driver/version.info and reads Innerversion there. If any of"
    ' these is missing, a rank exits with "the current version of ascend driver does not support mf!".',
    fix="install the driver again; in a container mount /etc/ascend_install.info and /usr/local/Ascend/driver",
    blocks=("pool", "engine"),
    unless=why_no_npus,
)
def check_driver_location(context: CheckContext) -> Outcome:
    """The driver is where MemCache looks for it.

    Fails otherwise.
    """
    ascend = find_ascend(context.view)
    if ascend.driver_problems:
        fix = "" if context.view.exists(INSTALL_INFO) else _MOUNT_INSTALL_INFO
        return fail("; ".join(ascend.driver_problems), fix)
    installation = ascend.install
    version = installation.driver_version or "version unknown"
    return ok(f"{version} ({installation.driver_inner_version}) in {installation.driver_home}/driver")


@GROUP.check(
    "install",
    title="Driver installation",
    why="After an unfinished installation, or one in the wrong mode (virtual NPU), the driver loads but parts of it"
    " are missing.",
    fix="install the driver again: Ascend-hdk-*-npu-driver_*.run --full --install-for-all, then reboot",
    unless=why_no_npus,
)
def check_driver_installation(context: CheckContext) -> Outcome:
    """/etc/ascend_install.info records a complete installation at an existing path.

    Fails if the path does not exist. Warns of an incomplete installation or an unnamed path. Notes a virtual NPU or an
    unusual path.
    """
    values = _read_info(context, INSTALL_INFO)
    home = values.get("Driver_Install_Path_Param", "")
    mode = values.get("Driver_Install_Mode", "")
    outcomes = []
    status = values.get("Driver_Install_Status")
    if status not in {None, "complete"}:
        outcomes.append(warn(f"Driver_Install_Status is {status}"))
    if not home:
        outcomes.append(warn(f"{INSTALL_INFO} has no Driver_Install_Path_Param"))
    elif not context.view.exists(home):
        outcomes.append(fail(f"Driver_Install_Path_Param is {home}, which does not exist"))
    if mode == "vnpu_guest":
        outcomes.append(
            note(
                "Driver_Install_Mode is vnpu_guest: a virtual NPU, with a share of a card and without a network port of its own",
                "device_rdma needs whole cards: pass them through to this machine, or run on the host",
            )
        )
    if home and home.rstrip("/") != DEFAULT_HOME:
        outcomes.append(
            note(
                f"the driver is in {home}: software that has {DEFAULT_HOME} built in does not find it",
                f"ln -s {home}/driver {DEFAULT_HOME}/driver, unless that path exists",
            )
        )
    return worst(outcomes, f"{mode or 'normal'}, {status or 'complete'}, in {home}")


@GROUP.check(
    "firmware",
    title="Firmware version",
    why="Driver and firmware are upgraded separately. With firmware outside the driver's range, cards report health"
    " Alarm or reset under load.",
    fix="install the firmware of the driver's own release (Ascend-hdk-*-npu-firmware_*.run --upgrade), then reboot",
    unless=why_no_npus,
)
def check_firmware(context: CheckContext) -> Outcome:
    """The firmware is within the driver's ``compatible_version_fw``.

    Warns otherwise. Unknown if the driver or either version is missing.
    """
    home = find_ascend(context.view).install.driver_home
    if home is None:
        raise CannotTellError("there is no driver")
    driver_info = _read_info(context, f"{home}/driver/version.info")
    ranges = _VERSION_RANGE.findall(driver_info.get("compatible_version_fw", ""))
    firmware_home = _firmware_home(context, home)
    version = _read_info(context, f"{firmware_home}/firmware/version.info").get("Version", "")
    if not version:
        return unknown("the firmware has no version")
    if not ranges:
        return unknown("the driver names no firmware versions")
    numbers = _version_numbers(version)
    detail = " or ".join(f"{low} to {high}" for low, high in ranges)
    if any(_version_numbers(low) <= numbers <= _version_numbers(high) for low, high in ranges):
        return ok(f"{version}, within {detail}")
    return warn(f"the firmware is {version}; the driver works with {detail}")


@GROUP.check(
    "minimums",
    title="MemCache's needs of the host",
    why="Below upstream's minimums, or with more memory than an A3's driver can take, the pool may fail to start. Where"
    " engines hold the pool, that shows only after they have loaded their weights.",
    fix="kvtierctl trial shows whether the pool works here",
    unless=why_no_npus,
)
async def check_memcache_minimums(context: CheckContext) -> Outcome:
    """Driver, firmware, kernel and page size suit the pool's protocol, and the pool fits into an A3's fabric memory.

    Warns otherwise. Without a plan, assumes the series' default protocol; does not apply without a series either.
    """
    inventory = await context.inventory()
    plan = await context.plan()
    series = detect_series(inventory.npus).series
    default_protocol = series_defaults(series).protocol if series else ""
    protocol = plan.pool.protocol if plan else default_protocol
    if not protocol:
        return absent("no pool is planned")
    firmware_home = _firmware_home(context, inventory.ascend.driver_home or DEFAULT_HOME)
    firmware_info = parse_info(context.view.text(f"{firmware_home}/firmware/version.info") or "")
    hosts = len(context.settings.cluster.nodes) if context.settings else 1
    outcomes = [
        warn(unmet.found, f"if {unmet.test} fails, {unmet.remedy}")
        for unmet in find_unmet_minimums(inventory, protocol, firmware_info.get("Version", ""), hosts=hosts)
    ]
    outcomes += await context.plan_findings(ABOVE_LIMIT)
    return worst(outcomes, f"nothing is known to be below the minimums for {protocol}")


@GROUP.check(
    "cann",
    title="CANN toolkit",
    why="MemCache loads libascendcl from ASCEND_HOME_PATH; without it a rank fails with -1. CANN up to 8.3 is in"
    " ascend-toolkit/latest, 8.5 and later in cann or cann-VERSION, with a subdirectory per architecture.",
    fix=INSTALL_CANN,
    unless=why_no_npus,
)
async def check_cann(context: CheckContext) -> Outcome:
    """CANN for this architecture is installed, unless all engines and pool holders have a container or a ``cann_home``.

    Fails otherwise, or only warns without settings. Notes the problems of a CANN that was found.
    """
    ascend = await context.look("ascend.cann", lambda: find_ascend(context.view))
    cann_problems = "; ".join(ascend.cann_problems)
    home = ascend.install.cann_home
    version = ascend.install.cann_version
    if home is not None:
        return note(cann_problems) if cann_problems else ok(f"{version} in {home}")
    settings = context.settings
    detail = cann_problems or "no CANN toolkit was found"
    if settings is None:
        return warn(detail)
    if not all(engine.cann_home for engine in settings.engine if engine.runner == "host"):
        return fail(detail)
    if settings.has_pool and settings.meta.runner == "host":
        # The MetaService loads nothing of CANN, but a pool holder does.
        plan = await context.plan()
        if plan is None or plan.pool.placement == "standalone":
            return fail(detail)
    return ok("none in the usual places, and no unit needs one there")


@GROUP.check(
    "cann-driver",
    title="CANN and driver compatibility",
    why="CANN lists the driver releases it was tested with. With an older one operators are missing at run time, in the"
    " middle of a request.",
    fix="install the driver that CANN's release notes name, or the CANN of the driver's release",
    unless=why_no_npus,
)
def check_cann_matches_driver(context: CheckContext) -> Outcome:
    """The toolkit's ``compatible_version`` lists the installed driver.

    Warns otherwise. Unknown without CANN or the driver's version. Does not apply if CANN lists no drivers.
    """
    installation = find_ascend(context.view).install
    if installation.cann_home is None or not installation.driver_inner_version:
        raise CannotTellError("CANN or the driver's version is missing")
    text = context.view.text(f"{installation.cann_home}/{context.view.machine}-linux/{TOOLKIT_INFO}") or ""
    drivers = re.findall(r"\[([A-Z0-9]+)\]", parse_info(text).get("compatible_version", ""))
    if not drivers:
        return absent(f"CANN {installation.cann_version} names no drivers")
    if any(installation.driver_inner_version.startswith(name) for name in drivers):
        return ok(f"CANN {installation.cann_version}, driver {installation.driver_inner_version}")
    return warn(
        f"the driver is {installation.driver_inner_version}; CANN {installation.cann_version} was made for {', '.join(drivers)}"
    )


@GROUP.check(
    "home-path",
    title="ASCEND_HOME_PATH of units",
    why='Units inherit nothing from a login shell. Without the variable a rank exits with "Environment'
    ' ASCEND_HOME_PATH is not set"; with the path of a removed CANN it fails to load a library.',
    fix=INSTALL_CANN,
    blocks=("pool",),
    unless=why_no_npus,
)
async def check_ascend_home_path(context: CheckContext) -> Outcome:
    """It is set and exists for each pool holder and engine on the host.

    Fails if a unit's ``ASCEND_HOME_PATH`` is unset or does not exist. Does not apply without a plan or such a unit.
    """
    plan = await context.plan()
    if plan is None:
        return absent("no valid settings")
    cann_home = (await context.inventory()).ascend.cann_home
    engines = context.settings.engine if context.settings else ()
    chosen_homes = {normalize_cann_home(engine.cann_home) for engine in engines if engine.cann_home}
    outcomes = []
    homes = set()
    for unit in plan.units:
        if unit.kind not in {"pool", "engine"} or container_of(unit.argv):
            continue
        home = unit.env.get("ASCEND_HOME_PATH")
        if home is None:
            fix = f'set ASCEND_HOME_PATH = "{cann_home}" in [engine.env]' if cann_home else INSTALL_CANN
            outcomes.append(fail(f"{unit.id} has no ASCEND_HOME_PATH", fix))
        elif not context.view.exists(home):
            next_step = f"kvtierd then uses {cann_home}" if cann_home else INSTALL_CANN
            setting = (
                "cann_home from [[engine]]" if home in chosen_homes else "ASCEND_HOME_PATH from [engine.env]"
            )
            fix = f"remove {setting}; {next_step}"
            outcomes.append(fail(f"{unit.id}: ASCEND_HOME_PATH is {home}, which does not exist", fix))
        else:
            homes.add(home)
    if not outcomes and not homes:
        return absent("no unit on the host needs it")
    return worst(outcomes, ", ".join(sorted(homes)))


@GROUP.check(
    "series",
    title="Hardware series",
    why="The series determines protocol, alignment and hugepages. Units planned for another series fail in the driver"
    " or use a slower transport.",
    fix='set [node] series to the detected series, or to "auto"',
    unless=why_no_npus,
)
async def check_series(context: CheckContext) -> Outcome:
    """``[node] series`` matches the chips (300I A2 and 800I A2 have the same).

    Fails on a mismatch. Unrecognised chips give a warning, or a note with "auto". Unknown if no NPU is listed.
    """
    inventory = await require_npu_inventory(context)
    guess = detect_series(inventory.npus)
    wanted = _configured_series(context)
    if wanted == "auto":
        if guess.series is None:
            return note(str(guess.note), "MemCache's device protocols need A2, A3 or A5 (950)")
        return ok(guess.series)
    if guess.series is None:
        return warn(f"the settings say {wanted}; {guess.note}")
    if guess.series == wanted or {guess.series, wanted} == _SERIES_WITH_SAME_CHIPS:
        return ok(f"{wanted}, {len(inventory.npus)} dies")
    return fail(
        f"the settings say {wanted}, the chips ({inventory.npus[0].name}) are those of {guess.series}"
    )


@GROUP.check(
    "protocol",
    title="Pool protocol",
    why="A2 transfers KV with device_rdma, A3 with device_sdma, 950 with device_urma or device_uboe. Other protocols"
    " are refused by the driver, or go through host memory and are slower than recomputing.",
    fix='set [pool] protocol = "auto"',
    blocks=("pool", "engine"),
    unless=why_no_npus,
)
async def check_protocol(context: CheckContext) -> Outcome:
    """The hardware supports ``[pool] protocol``.

    Fails otherwise, and notes a supported protocol that is not the native one. Unknown without a series. Does not apply
    without settings.
    """
    settings = context.settings
    if settings is None:
        return absent("no valid settings")
    host_series = detect_series((await context.inventory()).npus).series
    if host_series is None and settings.node.series != "auto":
        host_series = settings.node.series
    if host_series is None:
        raise CannotTellError("the hardware series is not known")
    defaults = series_defaults(host_series)
    wanted = settings.pool.protocol
    if wanted in {"auto", defaults.protocol}:
        return ok(f"{defaults.protocol} on {host_series}")
    if wanted not in defaults.protocols:
        return fail(f"{wanted} does not work on {host_series} (it has {', '.join(defaults.protocols)})")
    return note(f"{wanted} on {host_series}, where {defaults.protocol} is the native protocol")


def _configured_series(context: CheckContext) -> str:
    return context.settings.node.series if context.settings else "auto"


def _read_info(context: CheckContext, path: str) -> dict[str, str]:
    """Returns the values in an Ascend ``.info`` file, by name. Raises ``CannotTellError`` if it is unreadable."""
    return parse_info(context.read(path))


def _firmware_home(context: CheckContext, driver_home: str) -> str:
    """Returns the firmware's installation path from /etc/ascend_install.info, or else ``driver_home``."""
    values = parse_info(context.view.text(INSTALL_INFO) or "")
    return values.get("Firmware_Install_Path_Param", "").rstrip("/") or driver_home


def _version_numbers(version: str) -> tuple[int, ...]:
    """Returns the first six numbers in a version, for comparing versions."""
    return tuple(int(number) for number in re.findall(r"\d+", version)[:6])
