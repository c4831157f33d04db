"""Collects the planner's inputs (toolchain, inventory, engine profiles) and calls the planner."""

import asyncio
import contextlib
import json
import os
import shutil
import sys
from collections.abc import Sequence
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING, Any

import platformdirs

from kvtierd.base.accounts import find_account
from kvtierd.base.extras import is_packaged
from kvtierd.base.memcache_home import default_python
from kvtierd.base.system_calls import system_call
from kvtierd.base.text_files import TextFileError, read_json
from kvtierd.emulator.build import ensure_driver, locate_driver
from kvtierd.emulator.launch import prepare
from kvtierd.emulator.memory import room_outside_shm_bytes, share_memory, shm_dir_for
from kvtierd.errors import HostError, KvtierError, PluginError
from kvtierd.plan.environment import (
    SEARCH_PATHS,
    ascend_env,
    expand_references,
    find_start_environment,
    with_npu_env,
)
from kvtierd.plan.gateways.launch import GATEWAY_USER, admin_key_file
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan
from kvtierd.plan.planner import make_plan
from kvtierd.plan.runner.toolchain import UNIT_PATH, Emulation, Toolchain
from kvtierd.plugins import PluginSet
from kvtierd.settings import EngineSettings, MetaSettings, Settings

if TYPE_CHECKING:
    from kvtierd.host.software.engine_profiles import Installation
    from kvtierd.host.software.environments import EnvironmentProber
    from kvtierd.host.view import HostView

DEFAULT_SETTINGS = Path("/etc/kvtierd/kvtierd.toml")
SOCKET_NAME = "kvtierd.sock"
EMULATION_VARIABLE = "EMULATED_ASCEND_ROOT"
MAX_INVENTORY_BYTES = 4 * 1024 * 1024
# Engines that could not be asked are remembered, since the daemon plans often.
_FAILED_QUERIES: dict[str, tuple[float, dict[str, Any]]] = {}


def emulator_cache_directory() -> Path:
    """Returns the directory, in the user's cache, where the emulated driver is kept between runs."""
    return Path(platformdirs.user_cache_dir("kvtierd")) / "emulator"


def emulation_root(settings: Settings) -> Path:
    """Returns the directory through which units share one emulated host: memory and devices.

    ``EMULATED_ASCEND_ROOT`` names another one: several emulated nodes of one pool on one machine share it.
    """
    return Path(os.environ.get(EMULATION_VARIABLE) or Path(settings.paths.runtime) / "emulation")


def make_toolchain(settings: Settings) -> Toolchain:
    """Returns the paths of kvtierd's own programs, with the emulation, the container client and the gateway's user.

    It builds nothing, since the emulated driver's directory is known by its name.
    """
    scripts = resources.files("kvtierd.memcache")
    emulation = None
    if settings.node.series == "emulated":
        root = emulation_root(settings)
        driver = locate_driver(emulator_cache_directory())
        emulation = Emulation(
            root=str(root),
            prefix=(sys.executable, "-P", "-m", "kvtierd.emulator.launch", "--root", str(root), "--"),
            env=driver.env(),
            mounts=(
                f"{driver.home}:{driver.home}:ro",
                f"{root}/ascend_install.info:/etc/ascend_install.info:ro",
                f"{shm_dir_for(root)}:/dev/shm",
            ),
        )
    return Toolchain(
        python=sys.executable,
        run_meta_script=str(scripts.joinpath("run_meta.py")),
        run_pool_script=str(scripts.joinpath("run_pool.py")),
        emulation=emulation,
        docker=_docker_override(settings),
        gateway_user=default_gateway_user(settings),
        runtime_dir=settings.paths.runtime,
    )


def default_gateway_user(settings: Settings) -> str | None:
    """Returns the user that the system packages create for the gateway, or ``None`` if that user does not apply.

    It needs a gateway, a packaged kvtierd and that account. An existing admin key must belong to the user. Without that
    key, kvtierd must be root, the gateway must name no ``python``, and the user must own the gateway's key files.
    """
    gateway = settings.gateway
    if gateway is None or not is_packaged():
        return None
    try:
        uid = find_account(GATEWAY_USER).owner[0]
    except HostError:
        return None
    with contextlib.suppress(OSError):
        # The owner of the admin key tells as whom the gateway has run. Without that file, the checks below decide.
        return GATEWAY_USER if Path(admin_key_file(settings)).stat().st_uid == uid else None
    if gateway.python or os.geteuid() != 0:
        return None
    for name in filter(None, (gateway.api_key_file, gateway.tls_key_file)):
        with contextlib.suppress(OSError):
            if Path(name).stat().st_uid != uid:
                return None
    return GATEWAY_USER


def _docker_override(settings: Settings) -> str | None:
    """Returns the container client's path or name; ``None`` for the ``docker`` that the units' fixed PATH finds."""
    client = settings.node.container_client
    preferred = shutil.which(client)
    if preferred and preferred != shutil.which(client, path=UNIT_PATH):
        return preferred
    return None if client == "docker" else client


def purge_script() -> str:
    """Returns the path of the stand-alone purge program."""
    return str(resources.files("kvtierd.memcache").joinpath("run_purge.py"))


@system_call
def prepare_emulation(settings: Settings) -> None:
    """Builds the emulated driver if it is missing, and creates the files that an emulated host's units share.

    Raises:
        EmulatorError: no compiler, or it failed; or the emulation's directory cannot be used.
    """
    root = emulation_root(settings)
    cluster = settings.cluster
    if any(peer.address.startswith("127.") for peer in cluster.peers):  # its nodes are all on this machine
        share_memory(root, f"{cluster.name}-{cluster.port}")
    prepare(root, ensure_driver(emulator_cache_directory()).home)


def interpreter_users(settings: Settings) -> dict[str, str]:
    """Maps each interpreter of this host that the settings name to the user of the unit that it runs, if there is one."""
    units: list[MetaSettings | EngineSettings] = [*settings.engine, settings.meta]
    return {u.python: u.user for u in units if u.python and u.user and u.runner == "host"}


@system_call
async def inventory_of_this_host(
    settings: Settings,
    plugins: PluginSet,
    *,
    view: HostView | None = None,
    command_seconds: float | None = None,
    further_words: Sequence[tuple[str, str]] = (),
) -> Inventory:
    """Takes the inventory of this host (or of ``view``), including the interpreters in the settings.

    Also probes images and CANN's scripts, asks engines for their options, caches those answers, and reads the engines'
    model and ``config`` files.

    ``command_seconds``: how long npu-smi and each interpreter may take; default: as ``take_inventory`` says.
    ``further_words``: options, each with a value, that the engines are to judge beside those of the settings.
    """
    # Imported late: planning from a recorded inventory does not need these and should start fast.
    from kvtierd.host.inventory import take_inventory
    from kvtierd.host.software.engine_profiles import ask_engines
    from kvtierd.host.software.environments import ASK_SECONDS, EnvironmentProber
    from kvtierd.host.view import HostView
    from kvtierd.node.planning.model_files import with_model_facts
    from kvtierd.node.planning.option_files import with_option_files

    # A container's interpreter is not on this host.
    preferred = settings.meta.python if settings.meta.runner == "host" else None
    engine_pythons = [e.python for e in settings.engine if e.python and e.runner == "host"]
    # The order matters: the first is also the interpreter of the engines that name none.
    pythons = list(dict.fromkeys([preferred or default_python(has_pool=settings.has_pool), *engine_pythons]))
    packages = sorted({d.package for d in plugins.drivers.values() if d.package})
    homes = (
        (settings.meta.home,) if settings.meta.runtime == "binary" and settings.meta.runner == "host" else ()
    )
    limits = (
        {"python_timeout_seconds": ASK_SECONDS}
        if command_seconds is None
        else {"npu_smi_timeout_seconds": command_seconds, "python_timeout_seconds": command_seconds}
    )
    host = view or HostView()
    inventory = await take_inventory(
        host,
        python=pythons,
        users=interpreter_users(settings),
        packages=packages,
        binary_homes=homes,
        disks=settings.pool.ssd,
        state_dir=settings.paths.state,
        **limits,
    )
    if settings.node.series == "emulated" and host.live:
        inventory = await asyncio.to_thread(_with_emulated_shm, inventory, settings)
    cache = emulator_cache_directory().parent
    asker = EnvironmentProber(host, settings, make_toolchain(settings), inventory)
    environments = await asker.probe_environments(packages, cache, command_seconds or ASK_SECONDS)
    inventory = inventory.model_copy(update={"environments": environments})
    engines = installed_engines(
        asker, plugins, inventory, fallback_python=pythons[0], further_words=further_words
    )
    if command_seconds is None:
        profiles = await ask_engines(engines, cache, failed=_FAILED_QUERIES)
    else:
        # A copy: what fails within a short limit may still answer the planner.
        profiles = await ask_engines(engines, cache, seconds=command_seconds, failed=dict(_FAILED_QUERIES))
    inventory = inventory.model_copy(update={"engines": profiles})
    if host.live:
        inventory = await with_option_files(inventory, settings, command_seconds)
    return await with_model_facts(inventory, settings, host, command_seconds)


def _with_emulated_shm(inventory: Inventory, settings: Settings) -> Inventory:
    """Returns the inventory with the size of the directory that emulated units see as /dev/shm."""
    room_bytes = room_outside_shm_bytes(emulation_root(settings), emulator_cache_directory())
    if room_bytes is None:
        return inventory
    return inventory.model_copy(update={"shm_total_bytes": room_bytes})


def installed_engines(
    asker: EnvironmentProber,
    plugins: PluginSet,
    inventory: Inventory,
    *,
    fallback_python: str,
    further_words: Sequence[tuple[str, str]] = (),
) -> list[Installation]:
    """Returns the distinct installations of the settings' engines that can be asked for their options.

    An engine without its package or a working plugin is left out. An image with a problem stays, marked unreachable.
    """
    from kvtierd.host.ask_engine import VALUES_VARIABLE
    from kvtierd.host.software.engine_profiles import Installation
    from kvtierd.host.software.option_values import choose_values, words_of_args

    installations: dict[tuple[str, str], Installation] = {}
    words: dict[tuple[str, str], list[tuple[str, str]]] = {}  # of all engines of an installation
    for engine in asker.settings.engine:
        driver = plugins.bounded.get(engine.plugin)
        start = find_start_environment(asker.settings, engine, inventory)
        install = start.install if start.image else inventory.install_in(engine.python or fallback_python)
        if driver is None or install is None or driver.package not in install.packages:
            continue
        python = install.python or start.python
        version = install.packages[driver.package]
        # Of the operator's variables only the search paths: the others may be secrets, or ask for a card.
        paths = {name: value for name, value in engine.env.items() if name in SEARCH_PATHS}
        env, _ = expand_references(with_npu_env({}, ascend_env(start, inventory), python), paths, start)
        try:
            source = driver.profile(version)
        except PluginError:
            continue  # the planner meets the same fault, and leaves this engine out with a note
        if source.start:
            overlays = (*start.mounts, paths.get("PYTHONPATH", ""))
            key = (driver.package, start.image or python)
            words.setdefault(key, [*further_words]).extend(words_of_args(engine.args))
            values = choose_values(words[key])
            installations[key] = Installation(
                driver.package,
                version,
                python,
                source,
                asker.make_runner(engine, {**env, VALUES_VARIABLE: json.dumps(values)}),
                start.image,
                start.image_id,
                unreachable=bool(start.image and start.problem),
                overlays=overlays if source.files else (),
                user=engine.user if engine.user and not start.image else "",
                values=values,
            )
    return list(installations.values())


def read_inventory(path: Path) -> Inventory:
    """Reads an inventory that ``kvtierctl inventory --json`` wrote.

    Raises:
        KvtierError: it cannot be read or is no inventory.
    """
    record = "record an inventory with: kvtierctl inventory --json > FILE"
    try:
        return Inventory.from_stored(read_json(path, max_bytes=MAX_INVENTORY_BYTES))
    except TextFileError as error:
        if error.kind in {"missing", "unreadable"}:
            raise KvtierError(error.message, hint=error.hint, code="inventory.unreadable") from None
        why = f"{error.message}: {error.why}".removesuffix(": ")
        hint = f"{error.hint}; or {record}" if error.kind == "not-json" else error.hint
        raise KvtierError(
            f"{path} is not an inventory", why=why, hint=hint, code="inventory.invalid"
        ) from None
    except ValueError as error:
        lines = str(error).splitlines()
        raise KvtierError(
            f"{path} is not an inventory",
            why=lines[0] if len(lines) == 1 else "; ".join(lines[1:3]),
            hint=record,
            code="inventory.invalid",
        ) from None


def plan_for(
    settings: Settings, inventory: Inventory, plugins: PluginSet, *, node: str | None = None
) -> NodePlan:
    """Returns the plan of a node on which nothing runs yet, made with this installation's programs and plugins."""
    toolchain = make_toolchain(settings)
    return make_plan(settings, inventory, plugins.bounded, toolchain, node=node, gateways=plugins.gateways)
