"""Decides how the MetaService and pool holders are launched: on the host or in their own containers."""

import dataclasses
from collections.abc import Mapping
from pathlib import PurePosixPath

from kvtierd.plan.docker import device_numbers_in_unit, docker_argv, docker_client_env
from kvtierd.plan.environment import ascend_env, memcache_env, merge_env, with_operator_env
from kvtierd.plan.inventory import Inventory, MemcacheInstall, StartEnvironment
from kvtierd.plan.model import Series
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.runner.homes import UnitHome, homes_directory
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.plan.units import CONTAINER_STOP_SECONDS
from kvtierd.settings import MetaSettings


@dataclasses.dataclass(frozen=True, slots=True)
class MemcacheContainer:
    """Container options for MemCache's processes.

    Attributes:
        settings: The image, which has MemCache, and what the operator wants of the container.
        directories: Mounted under the same path: MemCache's logs.
        read_only: The same, read-only: MemCache's files and our start scripts.
        inventory: The host, for its dies and its driver.
        series: The hardware.
    """

    settings: MetaSettings
    directories: tuple[str, ...]
    read_only: tuple[str, ...]
    inventory: Inventory
    series: Series


@dataclasses.dataclass(frozen=True, slots=True)
class MemcacheLauncher:
    """The programs, environment and container that MemCache's processes are started with.

    Attributes:
        python: The interpreter that has the wheel.
        program: The run package's ``mmc_meta_service``; ``None``: the wheel's MetaService.
        meta_env: What the MetaService needs beside its configuration.
        pool_env: The same for pool holders, which use the driver.
        start: What they find where they start.
        homes: The directory of their homes.
        container: ``None``: processes of the host.
        user: Who runs them, or docker's client; ``None``: kvtierd's own.
    """

    python: str
    program: str | None
    meta_env: Mapping[str, str]
    pool_env: Mapping[str, str]
    start: StartEnvironment
    homes: str
    container: MemcacheContainer | None = None
    user: str | None = None

    def with_operator_env(self, env: Mapping[str, str], remarks: Remarks) -> MemcacheLauncher:
        """Returns a copy with the variables of ``[meta] env``, which win. Adds a note for unset references."""
        meta_env, _ = with_operator_env(self.meta_env, env, self.start)
        pool_env, unknown = with_operator_env(self.pool_env, env, self.start)
        if unknown:
            remarks.note(
                "memcache.env-unknown",
                f"[meta] env: left out, since there is no such variable: {', '.join(unknown)}",
            )
        return dataclasses.replace(self, meta_env=meta_env, pool_env=pool_env)

    def device_number_in_holder(self, device: int) -> int:
        """Returns the number by which a pool holder knows this device of the host."""
        if self.container is None:
            return device
        (number,) = device_numbers_in_unit(self.container.settings, [device], self.container.inventory.npus)
        return number

    def cwd(self, name: str) -> str:
        """Returns the working directory of the unit's own process: its home, or "/" for docker's client."""
        return "/" if self.container else f"{self.homes}/{name}"

    def build_command(
        self,
        toolchain: Toolchain,
        *,
        name: str,
        command: tuple[str, ...],
        env: Mapping[str, str],
        devices: tuple[int, ...] = (),
        disks: tuple[str, ...] = (),
        directories: tuple[str, ...] = (),
    ) -> tuple[tuple[str, ...], dict[str, str]]:
        """Returns the argv and complete environment of a unit that runs ``command``, on the host or in docker.

        ``name`` is the unit's id. ``devices``, ``disks`` and ``directories`` matter only in docker.
        """
        home = UnitHome(f"{self.homes}/{name}", self.start)
        env = home.extend_env(env)
        if self.container is None:
            return (*toolchain.prefix, *command), merge_env(toolchain.base_env, env)
        inner = merge_env(toolchain.base_env, env)
        argv = docker_argv(
            toolchain,
            self.container.settings,
            name=name,
            command=command,
            env=inner,
            devices=devices,
            npus=self.container.inventory.npus,
            ascend=self.container.inventory.ascend,
            series=self.container.series,
            disks=disks,
            directories=(*self.container.directories, *directories, home.directory),
            read_only=self.container.read_only,
            workdir=home.working_directory(),
            stop_seconds=CONTAINER_STOP_SECONDS,
        )
        return (*toolchain.prefix, *argv), docker_client_env(toolchain, inner)


def build_memcache_launcher(node: NodeContext, protocol: str) -> MemcacheLauncher:
    """Builds the launcher that the settings ask for. ``protocol`` is MemCache's transport."""
    meta = node.settings.meta
    inventory = node.inventory
    toolchain = node.toolchain
    start = node.resolve_start_environment(meta)
    homes = homes_directory(node.settings.paths.state)
    # meta.home is where the run package is installed. It has nothing to do with the units' homes.
    home_program = f"{meta.home}/{inventory.machine}-linux/bin/mmc_meta_service"
    ascend = ascend_env(start, inventory)
    if meta.runner == "host":
        env = memcache_env(toolchain, node.series, protocol, ascend, node.install)
        program = None
        if meta.runtime == "binary":
            installed_program = node.install.executable if node.install else None
            program = installed_program or home_program
        # On the host, meta_env and pool_env are the same.
        return MemcacheLauncher(node.python, program, env, env, start, homes, user=meta.user)
    libraries = tuple(f"{home}/{inventory.machine}-linux/lib64" for home in (meta.home, meta.fabric_home))
    package = MemcacheInstall(runtime="binary", home=meta.home, library_dirs=libraries)
    inside = package if meta.runtime == "binary" else None
    pool_env = memcache_env(toolchain, node.series, protocol, ascend, inside or start.install)
    # The wheel's MetaService and a client without memory load nothing of the driver, so that LD_LIBRARY_PATH stays
    # the image's own.
    search = {"LD_LIBRARY_PATH": ":".join(libraries)} if inside else {}
    meta_env = search if toolchain.emulation is None else pool_env
    return MemcacheLauncher(
        python=start.python,
        program=home_program if inside else None,
        meta_env=meta_env,
        pool_env=pool_env,
        start=start,
        homes=homes,
        container=MemcacheContainer(
            settings=meta,
            directories=(f"{node.settings.paths.logs}/memcache",),
            read_only=(node.conf_dir, str(PurePosixPath(toolchain.run_meta_script).parent)),
            inventory=inventory,
            series=node.series,
        ),
        user=meta.user,
    )
