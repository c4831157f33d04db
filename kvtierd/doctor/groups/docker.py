"""Checks the containers of planned engines, and the ``docker run`` command given after ``--``."""

import asyncio
from collections.abc import Callable, Mapping
from typing import NamedTuple

from kvtierd.checks import (
    COMMAND_SECONDS,
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.command_lines.docker import DockerLine, read_docker_line
from kvtierd.command_lines.engine import read_line
from kvtierd.doctor.engine_lines import planned_engines
from kvtierd.doctor.groups.ascend import why_no_npus
from kvtierd.doctor.groups.network_cards import why_roce_unused
from kvtierd.doctor.groups.platform import SMALL_SHM_BYTES
from kvtierd.host.npu import hccn
from kvtierd.host.software.environments import EnvironmentProber, describe_query_failure
from kvtierd.host.view import CommandResult
from kvtierd.node.planning.container_check import NOT_ASKED, container_problems, container_sections
from kvtierd.node.planning.inputs import make_toolchain
from kvtierd.plan.environment import (
    SEARCH_PATHS,
    WITHOUT_TORCH_NPU,
    UnitSettings,
    ascend_env,
    find_start_environment,
    with_operator_env,
)
from kvtierd.plan.inventory import StartEnvironment
from kvtierd.plan.runner.homes import IGNORE_WORKING_DIRECTORY
from kvtierd.plan.units import engine_id
from kvtierd.quantities import format_size

GROUP = Group("docker")
_RESULT_MARK = "KVTIERD-RESULT "
# Prints its verdict, so that a fault of docker or a deadline is not taken for one of the statement.
_TRY_STATEMENT = """
try:
    {statement}
except Exception as error:
    print({mark!r} + type(error).__name__, error, sep=": ", flush=True)
else:
    print({mark!r} + "ok", flush=True)
"""


class PlannedImage(NamedTuple):
    """An image as one or more units run it."""

    asker: EnvironmentProber
    unit: UnitSettings
    start: StartEnvironment
    env: Mapping[str, str]
    has_driver: bool

    async def run_python(self, program: str) -> CommandResult:
        """Runs Python source in a container of this image, without cards or network, and returns the result."""
        unit = self.unit
        # A privileged unit has no seccomp profile. Its other privileges would expose the cards to this program.
        if unit.privileged:
            docker_args = (*unit.docker_args, "--security-opt", "seccomp=unconfined")
            unit = unit.model_copy(update={"docker_args": docker_args})
        run = self.asker.make_runner(unit, self.env, has_driver=self.has_driver)
        return await run([self.start.python, "-c", f"{IGNORE_WORKING_DIRECTORY}\n{program}"], COMMAND_SECONDS)


async def find_planned_images(context: CheckContext, *, only_with_memcache: bool) -> list[PlannedImage]:
    """Returns the images whose interpreter has answered the planner, once for each way in which units run them.

    Returns none for a recorded host. ``only_with_memcache`` leaves out the engines that do not use the pool.
    """
    settings = context.settings
    if settings is None or not context.view.live or not container_sections(settings):
        return []
    inventory = await context.inventory()
    plan = await context.plan()
    asker = EnvironmentProber(context.view, settings, make_toolchain(settings), inventory)
    images = {}
    for unit_id, unit in container_sections(settings).items():
        spec = plan.unit(unit_id) if plan else None
        start = find_start_environment(settings, unit, inventory)
        if spec is None or start.install is None or start.problem:
            continue
        is_engine = spec.kind == "engine"
        if only_with_memcache and is_engine and not spec.uses_pool:
            continue
        # Of the operator's variables only those that decide an import: the others may be secrets, or ask for a card.
        written = {
            name: unit.env[name] for name in (*sorted(SEARCH_PATHS), *WITHOUT_TORCH_NPU) if name in unit.env
        }
        ascend = ascend_env(start, inventory) if is_engine else {}
        env, _ = with_operator_env(ascend | WITHOUT_TORCH_NPU, written, start)
        way = (start.key, is_engine, unit.privileged, unit.docker_args, tuple(written.items()))
        images[way] = PlannedImage(asker, unit, start, env, has_driver=is_engine)
    return list(images.values())


class _Container(NamedTuple):
    """A container to check. ``transfers_kv`` is ``None`` if its command shows no engine, as for a shell."""

    who: str
    line: DockerLine
    transfers_kv: bool | None
    planned: bool = False


async def _check_each_container(context: CheckContext, check: Callable[[_Container], Outcome]) -> Outcome:
    """Applies ``check`` to the planned engines' containers and a given ``docker run``; returns the worst outcome.

    A fault becomes unknown if a shell variable among docker's options could change it. Does not apply without a
    container.
    """
    containers = [
        _Container(f"engine {unit.name}", line, unit.uses_pool, planned=True)
        for unit in await planned_engines(context)
        if (line := read_docker_line(unit.argv))
    ]
    if line := read_docker_line(context.engine_argv):
        engine = read_line(context.engine_argv, "", "given")
        containers.append(_Container("the command line", line, engine.transfers_kv if engine else None))
    if not containers:
        return absent("no engine is planned in a container, and no docker run command was given")
    outcomes = []
    for container in containers:
        outcome = check(container)
        if outcome.severity != "ok" and (variable := container.line.value("variable")):
            outcome = unknown(f"{outcome.found}, unless {variable} changes that")
        outcomes.append(outcome._replace(found=f"{container.who}: {outcome.found}"))
    return worst(outcomes, "; ".join(outcome.found for outcome in outcomes))


@GROUP.check(
    "usable",
    title="Docker, images and mounts",
    why="A container starts only if docker's daemon answers the unit's user, and the image and the sources of its mounts"
    " are on this host. kvtierd pulls no image.",
    fix="systemctl enable --now docker; docker pull IMAGE",
)
async def check_docker_usable(context: CheckContext) -> Outcome:
    """Docker answers, and the image and mounts of every planned container are there.

    Fails otherwise. Unknown if docker could not be asked. Does not apply without a planned container.
    """
    settings = context.settings
    if settings is None or not container_sections(settings):
        return absent("no unit is planned in a container")
    problems = await container_problems(settings, context.view)
    elsewhere = {engine_id(engine.name) for engine in settings.engine if engine.nodes} & problems.keys()
    if elsewhere:  # only then: with a hung docker, planning takes longer than a check may
        elsewhere -= {unit.id for unit in await planned_engines(context)}
    outcomes = {
        (unknown if error.stable_code == NOT_ASKED else fail)(error.message, error.hint)
        for unit, error in problems.items()
        if unit not in elsewhere
    }
    return worst(sorted(outcomes), f"{settings.node.container_client} answers and has the images")


@GROUP.check(
    "threads",
    title="Threads in containers",
    why="The seccomp profile of docker before 20.10.10 forbids the system call with which a newer image, such as Ubuntu"
    " 22.04, starts a thread. Engines and MemCache then fail at their start.",
    fix='upgrade docker, or write docker_args = ["--security-opt", "seccomp=unconfined"] beside each image',
)
async def check_threads(context: CheckContext) -> Outcome:
    """Python can start a thread in each planned image.

    Runs a container of each image, and fails if no thread starts. Unknown without an answer. Does not apply without a
    runnable image.
    """
    images = await find_planned_images(context, only_with_memcache=False)
    return await _try_in_images(images, "import threading; threading.Thread().start()", "a thread starts")


@GROUP.check(
    "memcache",
    title="MemCache import in containers",
    why="An engine imports MemCache only after it has loaded its weights, and the MetaService's container has no driver.",
    fix="install memcache-hybrid, and whatever the error names, in the image; kvtierctl trial tries the whole pool",
)
async def check_memcache_import(context: CheckContext) -> Outcome:
    """MemCache can be imported in the images of the MetaService and of the engines that use the pool.

    Runs a container of each image, and fails if the import does. Unknown without an answer. Does not apply to a run
    package, or without a runnable image.
    """
    if context.settings is not None and context.settings.meta.runtime != "wheel":
        return absent("MemCache is installed as a run package")
    images = await find_planned_images(context, only_with_memcache=True)
    return await _try_in_images(images, "import memcache_hybrid", "imported")


async def _try_in_images(images: list[PlannedImage], statement: str, success: str) -> Outcome:
    """Runs a Python statement in each image. The outcome fails if it raises, and is unknown without an answer.

    ``success`` is only the text of a passing outcome. Does not apply without images.
    """
    if not images:
        return absent("no such unit is planned in an image that can be run here")
    program = _TRY_STATEMENT.format(statement=statement, mark=_RESULT_MARK)
    results = await asyncio.gather(*(image.run_python(program) for image in images))
    outcomes = set()
    for image, result in zip(images, results, strict=True):
        _, has_verdict, rest = result.stdout.partition(_RESULT_MARK)
        verdict, _, _ = rest.partition("\n")
        if not has_verdict:
            found = f"{image.start.image} gave no answer: {describe_query_failure(result)}"
            outcomes.add(unknown(found, "kvtierctl trial waits longer"))
        elif verdict != "ok":
            outcomes.add(fail(f"{image.start.image}: {verdict}"))
    names = dict.fromkeys(image.start.image for image in images)
    return worst(sorted(outcomes), f"{success} in {', '.join(names)}")


@GROUP.check(
    "hccn-conf",
    title="hccn.conf in containers",
    why="KV transfers over RoCE take the cards' addresses from /etc/hccn.conf. Without the file an engine can start"
    " normally and then produce wrong text.",
    fix=f"add before the image: -v {hccn.CONF}:{hccn.CONF}:ro",
)
async def check_hccn_conf(context: CheckContext) -> Outcome:
    """A container with NPUs that transfers KV mounts /etc/hccn.conf.

    Fails otherwise, or only warns if the command shows no engine or RoCE is known to be unused. Unknown with
    ``--volumes-from``.
    """
    # On a host without NPUs the command is meant for another host, which may use RoCE.
    roce = not context.engine_argv or bool(why_no_npus(context)) or not await why_roce_unused(context)

    def check_container(container: _Container) -> Outcome:
        """Fails or warns if a container that may transfer KV between NPUs does not mount /etc/hccn.conf."""
        if container.line.binds(hccn.CONF):
            return ok("mounted")
        if not container.line.has_npus or container.transfers_kv is False:
            return ok("not needed without KV transfer between NPUs")
        if other := container.line.value("volumes-from"):
            return unknown(f"{hccn.CONF} is mounted only if container {other} has it")
        return (fail if container.transfers_kv and roce else warn)(f"{hccn.CONF} is not mounted")

    return await _check_each_container(context, check_container)


@GROUP.check(
    "shm",
    title="Shared memory of containers",
    why="An engine's processes exchange tensors through /dev/shm, which docker limits to 64 MiB by default. When it"
    " is full, a worker dies with a bus error.",
    fix="add before the image: --shm-size=32g",
)
async def check_shm(context: CheckContext) -> Outcome:
    """A container has at least 4 GiB of /dev/shm, or the host's.

    Warns otherwise. Unknown if the size cannot be parsed or is another container's.
    """

    def check_container(container: _Container) -> Outcome:
        """Warns if the container's /dev/shm is smaller than ``SMALL_SHM_BYTES``."""
        if (ipc := container.line.value("ipc")).startswith("container:"):
            return unknown(f"/dev/shm is that of {ipc}")
        fix = 'in [[engine]]: shm_size = "32g"' if container.planned else ""
        try:
            size_bytes = container.line.shm_bytes()
        except ValueError as error:
            return unknown(f"/dev/shm: {error}", fix)
        if size_bytes is None:
            return ok("the host determines the size of /dev/shm")
        detail = f"/dev/shm has {format_size(size_bytes)}"
        if size_bytes < SMALL_SHM_BYTES:
            return warn(f"{detail}, less than {format_size(SMALL_SHM_BYTES)}", fix)
        return ok(detail)

    return await _check_each_container(context, check_container)


@GROUP.check(
    "network",
    title="Network of containers",
    why="In a network of its own, a container cannot reach a MetaService on the host's 127.0.0.1, and other hosts"
    " cannot reach the container's address. Publishing the API port with -p changes neither.",
    fix="remove -p and any other network, and add before the image: --net=host",
)
async def check_network(context: CheckContext) -> Outcome:
    """A container that transfers KV uses the host's network.

    Warns otherwise, also if the command shows no engine. Unknown if the network is another container's.
    """

    def check_container(container: _Container) -> Outcome:
        """Warns if a container that may transfer KV does not use the host's network."""
        name = container.line.network
        if name == "host" or container.transfers_kv is False:
            return ok(f"network {name}")
        if name.startswith("container:"):
            return unknown(f"the network is that of {name}")
        # Not a failure: a pool that lives wholly inside this container or network works.
        return warn(f"the container uses network {name}, not the host's network")

    return await _check_each_container(context, check_container)
