"""Asks the host, plans without kvtierd's own parts, and writes the directory of scripts."""

import asyncio
import dataclasses
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvtierd.base.secrets.files import new_secret
from kvtierd.emulator.build import ensure_driver
from kvtierd.engines.docker_run import find_shell_preload
from kvtierd.errors import HostError, PlanError, UsageError
from kvtierd.host.docker_client import DockerClient
from kvtierd.node.host_setup import load_stored_plan
from kvtierd.node.planning.host_plan import find_host_use, waive_refusals_in_force
from kvtierd.node.planning.inputs import emulator_cache_directory, inventory_of_this_host, make_toolchain
from kvtierd.plan.docker import wrapper_options
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import SECRET_MARK, NodePlan
from kvtierd.plan.planner import make_plan
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.plugins import PluginSet
from kvtierd.settings import Settings
from kvtierd.tools.plain.commands import PlainNode, list_optional_mounts
from kvtierd.tools.plain.contents import ScriptDirectory, make_contents
from kvtierd.tools.plain.emulation import emulation_in_directory
from kvtierd.tools.plain.settings import reduce_settings

_SEPARATORS: Final = ':,#"\\'  # in mounts, search paths, JSON or MemCache's files


def export_scripts(
    settings: Settings, plugins: PluginSet, target: Path, recorded: Inventory | None, node_name: str | None
) -> ScriptDirectory:
    """Writes the scripts of this host, or of the recorded one, into a new directory, and returns its contents.

    For this host, also runs images to probe them, and builds the emulated driver if that is needed.

    Raises:
        KvtierError: ``scripts.*``; nothing is left behind.
    """
    directory = _resolve_new_directory(target)
    installed = make_toolchain(settings)
    toolchain = _toolchain_in_directory(installed, directory)
    reduced = reduce_settings(settings, directory)
    if recorded is None:
        node = asyncio.run(_plan_this_host(settings, reduced, plugins, toolchain, node_name))
    else:
        plan = make_plan(reduced, recorded, plugins.bounded, toolchain, node=node_name)
        node = PlainNode(reduced, recorded, toolchain, plan)
    _check_plan(node.plan, directory)
    if recorded is None and node_name is None:
        absent_paths = frozenset(_find_absent_optional_mounts(node.plan))
        node = dataclasses.replace(node, absent_paths=absent_paths, preloads=_find_preloads(node))
    if recorded is None and node.plan.emulated:
        ensure_driver(emulator_cache_directory())
    holder_program = Path(installed.run_pool_script).read_text(encoding="utf-8")
    contents = make_contents(node, settings, plugins.bounded, holder_program)
    _write_directory(contents)
    return contents


def _resolve_new_directory(target: Path) -> str:
    """Returns the target's path without links, which MemCache refuses. Creates nothing.

    Raises ``HostError`` if the target exists, and ``UsageError`` if its path has unsafe characters.
    """
    directory = os.path.realpath(target)
    if os.path.lexists(target) or os.path.lexists(directory):
        raise HostError(
            f"{target} exists already",
            why="nothing is overwritten",
            hint="name a new directory",
            code="scripts.exists",
        )
    if not directory.isprintable() or not set(directory).isdisjoint(_SEPARATORS):
        raise UsageError(
            f"{directory!r} cannot hold the scripts",
            why="docker or MemCache would misread that path",
            hint=f"choose a path without control characters and without {' '.join(_SEPARATORS)}",
            code="scripts.path",
        )
    return directory


def _toolchain_in_directory(toolchain: Toolchain, directory: str) -> Toolchain:
    changes = {
        # Never written, since the script calls MemCache itself. The planner mounts this file's directory.
        "run_meta_script": f"{directory}/bin/run_meta.py",
        "run_pool_script": f"{directory}/bin/run_pool.py",
        "emulation": toolchain.emulation and emulation_in_directory(toolchain.emulation, directory),
    }
    return toolchain.model_copy(update=changes)


async def _plan_this_host(
    settings: Settings, reduced: Settings, plugins: PluginSet, toolchain: Toolchain, node_name: str | None
) -> PlainNode:
    """Takes the inventory and plans ``reduced``. What kvtierd's units use counts as free: the scripts replace them."""
    use = await find_host_use(settings, await inventory_of_this_host(settings, plugins))
    inventory = use.inventory
    plan = make_plan(
        reduced,
        inventory,
        plugins.bounded,
        toolchain,
        node=node_name,
        owned_pids=use.owned_pids,
        owned_pages=use.owned_pages,
        earlier=load_stored_plan(settings, lambda _: None),
    )
    return PlainNode(
        reduced, inventory, toolchain, waive_refusals_in_force(use.add_notes(plan), settings, inventory)
    )


def _check_plan(plan: NodePlan, directory: str) -> None:
    """Raises ``PlanError`` if the plan is refused, has a secret's placeholder, or needs a file outside ``directory``."""
    refusals = plan.shown().refusals
    if any(refusal.code == "direct.insecure" for refusal in refusals):
        raise PlanError(
            "no scripts are written, since the cluster's TLS has no plain form",
            why="anybody in the network could read and write the cached KV, and empty the pool",
            hint="to accept that for the scripts alone, put KVTIERD_CLUSTER__INSECURE=true before this command",
            code="scripts.insecure",
        )
    if refusals:
        raise PlanError(
            "no scripts are written, since their plan is refused",
            why="; ".join(refusal.message for refusal in refusals),
            hint="; ".join(refusal.hint for refusal in refusals if refusal.hint),
            code="scripts.refused",
        )
    for unit in plan.units:
        if any(SECRET_MARK in word for word in (*unit.argv, *unit.env, *unit.env.values())):
            raise PlanError(
                f"no scripts are written, since the settings of {unit.id} have the placeholder {SECRET_MARK}",
                hint="write the real value",
                code="scripts.refused",
            )
    for file in plan.files:
        if not Path(os.path.normpath(file.path)).is_relative_to(directory):
            raise PlanError(
                f"no scripts are written, since an engine's plugin needs the file {file.path}",
                why=f"nothing is written outside {directory}",
                hint="leave that engine out of the settings",
                code="scripts.refused",
            )


def _find_absent_optional_mounts(plan: NodePlan) -> Iterator[str]:
    for path in {path for unit in plan.units for path in list_optional_mounts(unit)}:
        try:
            Path(path).stat()
        except FileNotFoundError, NotADirectoryError:
            yield path
        except OSError:
            continue  # docker's daemon may see what this user may not


def _find_preloads(node: PlainNode) -> dict[str, str]:
    """Runs the shell of each present image whose unit needs it, and returns the shell's ``LD_PRELOAD`` by image."""
    docker = DockerClient(node.toolchain.docker or "docker")
    # Only images that have answered the inventory, since docker would pull a missing one.
    present_images = {
        start.image for start in node.inventory.environments if start.install and not start.problem
    }
    preloads = {}
    for unit in node.plan.units:
        shell = wrapper_options(unit.argv).get("--preload-of")
        image = node.unit_settings(unit).image or ""
        if shell and image in present_images and image not in preloads:
            preloads[image] = find_shell_preload(docker, image, shell)
    return preloads


def _write_directory(contents: ScriptDirectory) -> None:
    """Creates the directory with all its contents, or else leaves nothing and raises ``HostError``."""
    umask = os.umask(0o022)  # units of other users must reach their files
    try:
        Path(contents.path).mkdir()
        try:
            _fill_directory(contents)
        except BaseException:
            shutil.rmtree(contents.path, ignore_errors=True)
            raise
    except OSError as error:
        raise HostError(
            f"{contents.path} cannot be written: {error.strerror}",
            hint="name a new directory within one that exists, has room, and lets you write",
            code="scripts.unwritable",
        ) from None
    finally:
        os.umask(umask)


def _fill_directory(contents: ScriptDirectory) -> None:
    """Creates the files, links and subdirectories. Each secret file gets a new secret in place of its placeholder."""
    for file in contents.files:
        Path(file.path).parent.mkdir(parents=True, exist_ok=True)
        content = file.content.replace(SECRET_MARK, new_secret()) if file.secret else file.content
        descriptor = os.open(file.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, int(file.mode, 8))
        with os.fdopen(descriptor, "w", encoding="utf-8") as stream:
            stream.write(content)
    for link, target in contents.links.items():
        Path(link).parent.mkdir(parents=True, exist_ok=True)
        Path(link).symlink_to(target)
    for directory in contents.directories:
        Path(directory).mkdir(parents=True, exist_ok=True)
    # Only now may other users write to any of them.
    for directory, mode in contents.directories.items():
        Path(directory).chmod(mode)
