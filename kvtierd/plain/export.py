"""Asks the host, plans without kvtierd's own parts, and writes the directory of scripts."""

from __future__ import annotations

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
from kvtierd.node.assembly import cache_directory, inventory_of_this_host, make_toolchain
from kvtierd.node.carry_out import last_plan
from kvtierd.node.host_plan import beside_last_plan, owned_pids_and_pages, without_ended_listeners
from kvtierd.plain.commands import PlainNode, list_optional_mounts
from kvtierd.plain.contents import ScriptDirectory, make_contents
from kvtierd.plain.emulation import move_emulation
from kvtierd.plain.settings import reduce_settings
from kvtierd.plan.docker import wrapper_options
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import SECRET_MARK, NodePlan
from kvtierd.plan.planner import make_plan
from kvtierd.plan.toolchain import Toolchain
from kvtierd.plugins import PluginSet
from kvtierd.settings import Settings

_SEPARATORS: Final = ':,#"\\'  # in mounts, search paths, JSON or MemCache's files


def export_scripts(
    settings: Settings, plugins: PluginSet, target: Path, recorded: Inventory | None, node_name: str | None
) -> ScriptDirectory:
    """Writes the scripts of this host, or of the recorded one, into a new directory.

    Raises:
        KvtierError: ``scripts.*``; nothing is left behind.
    """
    directory = _check_target(target)
    installed = make_toolchain(settings)
    toolchain = _move_toolchain(installed, directory)
    reduced = reduce_settings(settings, directory)
    if recorded is None:
        node = asyncio.run(_plan_this_host(settings, reduced, plugins, toolchain, node_name))
    else:
        plan = make_plan(reduced, recorded, plugins.bounded, toolchain, node=node_name)
        node = PlainNode(reduced, recorded, toolchain, plan)
    _check_plan(node.plan, directory)
    if recorded is None and node_name is None:
        absent_paths = frozenset(_find_absent_paths(node.plan))
        node = dataclasses.replace(node, absent_paths=absent_paths, preloads=_find_preloads(node))
    if recorded is None and node.plan.emulated:
        ensure_driver(cache_directory())
    holder_program = Path(installed.run_pool_script).read_text(encoding="utf-8")
    contents = make_contents(node, settings, plugins.bounded, holder_program)
    _write_directory(contents)
    return contents


def _check_target(target: Path) -> str:
    """Returns the directory's path without links, which MemCache refuses."""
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


def _move_toolchain(toolchain: Toolchain, directory: str) -> Toolchain:
    changes = {
        # Never written, since the script calls MemCache itself. The planner mounts this file's directory.
        "run_meta_script": f"{directory}/bin/run_meta.py",
        "run_pool_script": f"{directory}/bin/run_pool.py",
        "emulation": toolchain.emulation and move_emulation(toolchain.emulation, directory),
    }
    return toolchain.model_copy(update=changes)


async def _plan_this_host(
    settings: Settings, reduced: Settings, plugins: PluginSet, toolchain: Toolchain, node_name: str | None
) -> PlainNode:
    """Plans the reduced settings. What kvtierd's units hold counts as free, since the scripts replace them."""
    inventory = await inventory_of_this_host(settings, plugins)
    pids, pages = await owned_pids_and_pages(settings, inventory)
    inventory = await without_ended_listeners(inventory)
    plan = make_plan(
        reduced,
        inventory,
        plugins.bounded,
        toolchain,
        node=node_name,
        owned_pids=pids,
        owned_pages=pages,
        earlier=last_plan(settings, lambda _: None),
    )
    return PlainNode(reduced, inventory, toolchain, beside_last_plan(plan, settings, inventory))


def _check_plan(plan: NodePlan, directory: str) -> None:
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


def _find_absent_paths(plan: NodePlan) -> Iterator[str]:
    for path in {path for unit in plan.units for path in list_optional_mounts(unit)}:
        try:
            Path(path).stat()
        except (FileNotFoundError, NotADirectoryError):
            yield path
        except OSError:
            continue  # docker's daemon may see what this user may not


def _find_preloads(node: PlainNode) -> dict[str, str]:
    docker = DockerClient(node.toolchain.docker or "docker")
    # Only images that have answered the inventory, since docker would pull a missing one.
    present_images = {
        start.image for start in node.inventory.environments if start.install and not start.problem
    }
    preloads = {}
    for unit in node.plan.units:
        shell = wrapper_options(unit.argv).get("--preload-of")
        image = node.settings_of(unit).image or ""
        if shell and image in present_images and image not in preloads:
            preloads[image] = find_shell_preload(docker, image, shell)
    return preloads


def _write_directory(contents: ScriptDirectory) -> None:
    """Creates the directory with all its contents, or else nothing."""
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
