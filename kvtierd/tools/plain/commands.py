"""Takes kvtierd's wrappers, homes and placeholders out of a unit's planned command."""

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final

from kvtierd.base.wording import unit_name
from kvtierd.plan.docker import container_of, operator_options
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.engines.pool_guard import split_off_pool
from kvtierd.plan.environment import WITHOUT_TORCH_NPU, UnitSettings, find_start_environment
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import IDENTITY_MARK, POOL_ARGS_VARIABLE, NodePlan, UnitSpec
from kvtierd.plan.runner.homes import IGNORE_WORKING_DIRECTORY, homes_directory
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.settings import EngineSettings, Settings
from kvtierd.tools.plain.emulation import redirect_paths
from kvtierd.tools.plain.identity import make_fixed_identity, may_have_namesake

_RUN_METASERVICE: Final = "import sys; from memcache_hybrid import MetaService; sys.exit(MetaService.main())"
_HOME_VARIABLES: Final = ("HOME", "HF_HOME", "MODELSCOPE_CACHE", "PYTHONUSERBASE")
# Of the planner's options for docker, those that only serve supervision. Some hosts lack the program behind --init.
_SUPERVISION_OPTIONS: Final = frozenset({"--name", "--init", "--workdir", "--log-driver", "--log-opt"})


@dataclasses.dataclass(frozen=True, slots=True)
class PlainNode:
    """A plan made from reduced settings, and what else its scripts depend on.

    Attributes:
        absent_paths: The sources of optional mounts that the host lacks; ``None`` if the plan is for another host.
        preloads: By image, the ``LD_PRELOAD`` of its interactive shell.
    """

    settings: Settings
    inventory: Inventory
    toolchain: Toolchain
    plan: NodePlan
    absent_paths: frozenset[str] | None = None
    preloads: Mapping[str, str] = dataclasses.field(default_factory=dict)

    @property
    def directory(self) -> str:
        """The directory of the scripts."""
        return self.settings.paths.state

    def unit_settings(self, unit: UnitSpec) -> UnitSettings:
        """Returns an engine's ``[[engine]]`` table, and ``[meta]`` for any other unit."""
        if unit.kind != "engine":
            return self.settings.meta
        return next(engine for engine in self.settings.engine if engine.name == unit.name)


@dataclasses.dataclass(slots=True)
class PlainContainer:
    """A container; ``options`` are those of ``docker run`` without the variables."""

    client: str
    options: list[str]
    image: str


@dataclasses.dataclass(slots=True)
class PlainCommand:
    """What one script runs.

    Attributes:
        argv, env: Of the program itself, also within a container.
        directories: Those that the program writes to.
        link: A symlink that the command names, and its target.
        report: The file to which its pool guard writes; "" without a guard.
    """

    unit: UnitSpec
    argv: list[str]
    env: dict[str, str]
    container: PlainContainer | None = None
    directories: list[str] = dataclasses.field(default_factory=list)
    link: tuple[str, str] | None = None
    report: str = ""

    @property
    def name(self) -> str:
        """The script's name without ``.sh``."""
        return "meta" if self.unit.kind == "meta" else unit_name(self.unit.id)

    def has_in_argv_or_env(self, path: str) -> bool:
        """Returns whether ``path`` is a substring of any argument, or of any variable's value."""
        return any(path in word for word in (*self.argv, *self.env.values()))

    def replace_text(self, old: str, new: str) -> None:
        """Replaces the text in the arguments and the variables' values, but not in the container's options."""
        self.argv = [word.replace(old, new) for word in self.argv]
        self.env = {name: value.replace(old, new) for name, value in self.env.items()}


def make_plain_command(unit: UnitSpec, node: PlainNode, driver: EngineDriver | None) -> PlainCommand:
    """Returns the unit's command without kvtierd's wrapper, launcher and home.

    An engine gets a fixed identity, and the pool only through its guard, if it has one.
    """
    settings = node.unit_settings(unit)
    if settings.runner == "docker":
        command = _unwrap_container(unit, node)
    else:
        command = PlainCommand(unit, list(unit.argv), dict(unit.env))
        if node.toolchain.emulation is not None:
            command.env = redirect_paths(command.env, node.toolchain.emulation)
        if unit.cwd != "/":
            command.directories.append(unit.cwd)
    if unit.kind == "meta":
        command.env = {**WITHOUT_TORCH_NPU, **command.env}  # as its launcher does
    command.argv = _without_launcher(command.argv, node.toolchain)
    if command.env.get("HOME", "").startswith(homes_directory(node.directory)):
        for name in _HOME_VARIABLES:
            if name not in settings.env:
                command.env.pop(name, None)
    if isinstance(settings, EngineSettings):
        _fill_in_fixed_identity(command, settings, node)
        work_directory = f"{node.directory}/engines/{unit.name}"
        if unit.pool_guard is not None:
            argv, command.env[POOL_ARGS_VARIABLE] = split_off_pool(tuple(command.argv), driver)
            command.argv = list(argv)
        if unit.copy_timer is not None:
            command.report = f"{work_directory}/{unit.copy_timer.marker_name}"
        if command.report or command.has_in_argv_or_env(work_directory):
            command.directories.append(work_directory)
    else:
        command.directories.append(f"{node.settings.paths.logs}/memcache")
    if command.container is not None:
        command.container.options = _choose_docker_options(command, command.container.options, node)
    return command


def list_optional_mounts(unit: UnitSpec) -> list[str]:
    """Returns the paths that the unit's container gets only if the host has them."""
    return [path for option, path in itertools.pairwise(unit.argv) if option == "--if-present"]


def group_by_option(words: Sequence[str]) -> list[list[str]]:
    """Splits a command line before each option."""
    groups: list[list[str]] = []
    for word in words:
        if word.startswith("-") or not groups:
            groups.append([])
        groups[-1].append(word)
    return groups


def _unwrap_container(unit: UnitSpec, node: PlainNode) -> PlainCommand:
    """Returns the inner command and the container of a unit planned as ``WRAPPER -- run OPTIONS -- IMAGE COMMAND``.

    The container gets only the planner's own options.
    """
    container = container_of(unit.argv)
    assert container is not None
    _, client = container
    options_start = unit.argv.index("--") + 2
    options_end = unit.argv.index("--", options_start)
    operators_start = options_end - len(operator_options(node.unit_settings(unit)))
    image, *argv = unit.argv[options_end + 1 :]
    options = []
    env: dict[str, str] = {}
    for option, *values in group_by_option(unit.argv[options_start:operators_start]):
        if option == "-e":
            env |= {name: unit.env[name] for name in values}
        elif option.startswith("--env="):
            _, name, value = option.split("=", 2)
            env[name] = value
        else:
            options += [option, *values]
    if "--preload-of" in unit.argv[:options_start] and node.preloads.get(image):
        env["LD_PRELOAD"] = node.preloads[image]
    return PlainCommand(unit, argv, env, PlainContainer(client, options, image))


def _without_launcher(argv: list[str], toolchain: Toolchain) -> list[str]:
    """Returns the command with MemCache called in place of ``run_meta.py``, or without kvtierd's ``-c`` prelude."""
    if argv[1:] == [toolchain.run_meta_script]:
        return [argv[0], "-c", _RUN_METASERVICE]
    for at, (option, code) in enumerate(itertools.pairwise(argv)):
        if option == "-c" and code.startswith(IGNORE_WORKING_DIRECTORY):
            return [*argv[:at], *argv[at + 2 :]]
    return argv


def _fill_in_fixed_identity(command: PlainCommand, engine: EngineSettings, node: PlainNode) -> None:
    """Puts a fixed identity into ``command``, and the model's own path in place of its link.

    If that path could give two engines the same keys, ``command.link`` is set instead.
    """
    keys = command.unit.kv_keys
    identity = make_fixed_identity(keys)
    if keys is not None and keys.link is not None:
        link, model = keys.link
        if may_have_namesake(engine, node.settings, node.plan):
            command.link = (link.replace(IDENTITY_MARK, identity), model)
        else:
            # Without a slash at its end, since the keys have what follows the last one.
            command.replace_text(link, str(PurePosixPath(model)))
            if "tokenizer" not in engine.args:  # the driver has added it because of the link
                groups = group_by_option(command.argv)
                command.argv = [word for group in groups if group != ["--tokenizer", model] for word in group]
    command.replace_text(IDENTITY_MARK, identity)


def _choose_docker_options(command: PlainCommand, planned: Sequence[str], node: PlainNode) -> list[str]:
    """Returns ``--rm``, a name, the planned options less supervision and needless mounts, and the operator's options."""
    settings = node.unit_settings(command.unit)
    # Not the unit's name: kvtierd would refuse to start beside such a container.
    options = ["--rm", "--name", f"plain-{command.name}"]
    for option, *values in group_by_option(planned):
        is_needless_mount = option == "-v" and not _needs_mount(command, values[0], node)
        if option.partition("=")[0] not in _SUPERVISION_OPTIONS and not is_needless_mount:
            options += [option, *values]
    # "python -m sglang..." would import a checkout named sglang in the image's working directory.
    packages = {word.partition(".")[0] for option, word in itertools.pairwise(command.argv) if option == "-m"}
    is_shadowed = not packages.isdisjoint(
        find_start_environment(node.settings, settings, node.inventory).names
    )
    if is_shadowed and any(option.startswith("--workdir=") for option in planned):
        options.append("--workdir=/")
    return [*options, *operator_options(settings)]


def _needs_mount(command: PlainCommand, mount: str, node: PlainNode) -> bool:
    """Returns False for an unused source in the scripts' directory, or an optional source that the host lacks.

    The operator's and the emulation's mounts are always needed.
    """
    source, _, _ = mount.partition(":")
    emulation = node.toolchain.emulation
    if mount in node.unit_settings(command.unit).mounts or (emulation and mount in emulation.mounts):
        return True
    if PurePosixPath(source).is_relative_to(node.directory):
        return source in command.directories or command.has_in_argv_or_env(source)
    return source not in (node.absent_paths or ())
