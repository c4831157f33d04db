"""Calls engine drivers and turns their launches into unit specifications.

Drivers are third-party code. If one raises, hangs or returns invalid data, only its engine is left out of the plan.
No deadline is enforced here: ``kvtierd.node.planning.inputs`` gives the planner each driver as a
``kvtierd.drivers.BoundedDriver``, which turns a call that hangs into a ``PluginError``.
"""

import collections
import dataclasses
from collections.abc import Mapping, Sequence

from kvtierd.base.foreign import describe_exception
from kvtierd.base.wording import join_names
from kvtierd.plan.docker import container_env, docker_argv, docker_client_env
from kvtierd.plan.engine import EngineContext, EngineDriver, EngineLaunch
from kvtierd.plan.engine_profile import EngineProfile, argument_problems
from kvtierd.plan.engines.config_overrides import (
    SERVED_NAME,
    args_in_effect,
    note_config_file_problems,
    refuse_pool_in_config_file,
    served_names_in,
)
from kvtierd.plan.engines.identity import plan_identity
from kvtierd.plan.engines.option_paths import option_paths
from kvtierd.plan.engines.pool_options import driver_options
from kvtierd.plan.environment import merge_env
from kvtierd.plan.model import (
    NO_RESOURCES,
    EngineTalk,
    FileSpec,
    HttpCall,
    KeyPlan,
    Resources,
    StopPolicy,
    Tier,
    UnitSpec,
)
from kvtierd.plan.model_cache import PoolSupport
from kvtierd.plan.network.addresses import local_address
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.plan.units import engine_id
from kvtierd.settings import EngineSettings


def _unit_argv(
    planned: PlannedEngine, toolchain: Toolchain, directories: tuple[str, ...], resources: Resources
) -> tuple[str, ...]:
    """Returns the launch's command line, wrapped in ``docker run`` for an engine in a container."""
    engine = planned.settings
    launch = planned.launch
    if engine.runner == "host":
        return launch.argv
    # Of kvtierd's directories, the container may write to all but the one with MemCache's files. Without a pool, conf_dir
    # is "" and matches none.
    directories = (*directories, *filter(None, [planned.home]))
    conf_dir = planned.context.local_conf_path.rpartition("/")[0]
    return docker_argv(
        toolchain,
        engine,
        name=engine_id(engine.name),
        command=launch.argv,
        env=launch.env,
        devices=engine.devices,
        npus=planned.context.inventory.npus,
        series=planned.context.series,
        ascend=planned.context.inventory.ascend,
        model=engine.model,
        inputs=option_paths(engine.args),
        directories=(path for path in directories if path != conf_dir),
        read_only=(path for path in directories if path == conf_dir),
        workdir=planned.workdir,
        shm_size=engine.shm_size,
        stop_seconds=launch.stop.timeout_seconds,
        stop_signal=launch.stop.signal,
        resources=resources,
    )


# How much longer than its container the wrapper (kvtierd.engines.docker_run) may take to stop.
CONTAINER_REMOVAL_SECONDS = 10.0
PLUGIN_FAILED = "engine.plugin-failed"
ARGUMENTS = "engine.arguments"
PLUGIN_MISSING = "engine.plugin-missing"
# The codes of mistakes in ``args`` that need no host to be found. The drivers were released with different names.
ARGUMENT_CODES = frozenset(
    {
        ARGUMENTS,
        "engine.arg-ours",
        "engine.arg-twice",
        "engine.arg-unknown",
        "engine.arg-value",
        "engine.argument-twice",
        "engine.bad-argument",
        "engine.owned-argument",
    }
)

# These names become the keys of EngineTalk.flush and no_flush. UPPER_TIERS has two of them.
FLUSHES: dict[str, frozenset[Tier]] = {
    "L1": frozenset({"L1"}),
    "L1+L2": frozenset({"L1", "L2"}),
    "L1+L3": frozenset({"L1", "L3"}),
    "L3": frozenset({"L3"}),
}


@dataclasses.dataclass(frozen=True, slots=True)
class PlannedEngine:
    """An engine's settings and context, what its driver returned, and its home and working directory."""

    settings: EngineSettings
    context: EngineContext
    launch: EngineLaunch
    metrics_url: str | None
    talk: EngineTalk
    keys: KeyPlan | None = None
    # plan_engine leaves these two unset. with_environment_and_home sets them, and must run before
    # engine_unit. workdir is the home, or None if the engine cannot run there. context.work_dir is another directory,
    # which holds the files of the launch.
    home: str | None = None
    workdir: str | None = None

    @property
    def http_ports(self) -> dict[str, int]:
        """The ports of its HTTP servers by purpose; the first is ``context.port``."""
        if not self.launch.serves_http:
            return {}
        further_ranks = list(self.launch.rank_ports.items())[1:]
        return {"HTTP API": self.context.port} | {f"HTTP API of rank {r}": port for r, port in further_ranks}


def plan_engine(
    driver: EngineDriver, engine: EngineSettings, context: EngineContext, remarks: Remarks
) -> PlannedEngine | None:
    """Returns the engine as its driver launches it, and adds the launch's notes and refusals to ``remarks``.

    Also adds refusals for arguments that the engine would reject, and for an ``l3_switch`` that cannot work.

    If the driver fails, returns ``None`` and adds a note that names the plugin.
    """
    try:
        launch = driver.launch(context)
        if not isinstance(launch, EngineLaunch):
            raise TypeError(f"launch() returned {type(launch).__name__}, not EngineLaunch")
        if not launch.argv:
            raise ValueError("launch() gave an empty command line")
        metrics_url = driver.metrics_url(context)
        talk = _plan_http_calls(driver, context, launch)
        if engine.api_key_file:
            talk = _with_api_key(talk, engine.api_key_file)
    except Exception as error:  # noqa: BLE001 - a plugin may raise anything
        note_driver_fault(engine, error, remarks)
        return None
    _check_arguments(engine.name, launch.argv, context.profile, remarks)
    note_config_file_problems(engine, context, launch.argv, remarks)
    if any(patch.guards_pool for patch in launch.patches):
        refuse_pool_in_config_file(engine, context, driver_options(driver, "pool_options"), remarks)
    for note in launch.notes:
        remarks.note(note.code, f"engine {engine.name}: {note.message}")
    for hazard in launch.hazards:
        if hazard.is_in(launch.argv):
            remarks.note("engine.hazard", f"engine {engine.name}: {hazard.harm}; {hazard.remedy}")
    if launch.clients != 0:
        _note_pool_support(engine.name, launch.pool_support, remarks)
    for refusal in launch.refusals:
        remarks.refuse(refusal.code, f"engine {engine.name}: {refusal.message}", refusal.hint)
    # l3_fixed is text: the reason why L3 cannot be switched, or "" if there is none.
    if context.l3_switch and talk.l3_fixed:
        remarks.refuse(
            "engine.l3-fixed",
            f"engine {context.name}: its L3 cannot be taken off and on: {talk.l3_fixed}",
            "remove l3_switch from this engine",
        )
    # The engine's user owns its private files, so that it can read them, and everything in its work directory.
    work_dir_prefix = f"{context.work_dir}/"
    files = tuple(
        f.model_copy(update={"user": engine.user}) if f.private or f.path.startswith(work_dir_prefix) else f
        for f in launch.files
    )
    env = container_env(launch.env, engine, context.inventory.npus, context.series)
    launch = launch.model_copy(update={"files": files, "env": env})
    keys = plan_identity(engine, context.model_link, launch, remarks)
    return PlannedEngine(engine, context, launch, metrics_url, talk, keys)


def _note_pool_support(name: str, support: PoolSupport, remarks: Remarks) -> None:
    """Adds a note if the pool can give the engine no hit, or only hits of large blocks."""
    if support.obstacle:
        remarks.note(
            "engine.pool-cannot-hit",
            f"engine {name}: the pool can give no hit: {support.obstacle}; {support.remedy}",
        )
    elif support.block_tokens:
        remarks.note(
            "engine.large-blocks",
            f"engine {name}: its model is cached in blocks of {support.block_tokens:,} tokens,"
            " so prompts that share fewer never hit",
        )


def note_separate_ranks(engines: Sequence[PlannedEngine], remarks: Remarks) -> None:
    """Adds a note for engines of this node that are data-parallel ranks of the same engine."""
    names_by_engine = collections.defaultdict(list)
    for planned in engines:
        if planned.launch.rank_of:
            names_by_engine[planned.launch.rank_of].append(planned.settings.name)
    for names in names_by_engine.values():
        if len(names) > 1:
            remarks.note(
                "engine.separate-ranks",
                f"engines {join_names(names)} are data-parallel ranks of one model. kvtierd restarts each alone, but"
                ' ranks connect only at their start; make them one [[engine]], as in docs/engines.md, "Data-parallel ranks"',
            )


def note_driver_fault(engine: EngineSettings, error: Exception, remarks: Remarks) -> None:
    """Adds a note that the engine is left out because its driver raised this error.

    It must be the engine's last note: the planner takes that one as the reason.
    """
    remarks.note(
        PLUGIN_FAILED,
        f"engine {engine.name!r} is left out: a fault of the driver {engine.plugin!r}: {describe_exception(error)}",
    )


def _check_arguments(name: str, argv: tuple[str, ...], profile: EngineProfile, remarks: Remarks) -> None:
    """Adds a refusal for each argument that the installed engine would reject, and a note for other problems."""
    first_option = next((at for at, word in enumerate(argv) if word.startswith("--")), len(argv))
    for problem in argument_problems(argv[first_option:], profile):
        message = f"engine {name}: {problem.text}"
        if problem.fatal:
            remarks.refuse(ARGUMENTS, message, problem.hint)
        else:
            remarks.note(ARGUMENTS, f"{message}; {problem.hint}" if problem.hint else message)


def _plan_http_calls(driver: EngineDriver, context: EngineContext, launch: EngineLaunch) -> EngineTalk:
    """Asks the driver for the generation, flush and L3 requests. An engine without HTTP gets none.

    A flush or switch that the driver declines is recorded with the reason. A served name in the config file is used.
    """
    if not launch.serves_http:
        return EngineTalk()
    names = served_names_in(args_in_effect(context, launch.argv))
    if names:  # the engine answers to no other name
        context = context.model_copy(update={"args": context.args | {SERVED_NAME: names[0]}})
    flush: dict[str, tuple[HttpCall, ...]] = {}
    no_flush: dict[str, str] = {}
    for name, tiers in FLUSHES.items():
        try:
            flush[name] = tuple(driver.flush(context, tiers))
        except ValueError as error:  # the driver says that it cannot
            no_flush[name] = str(error)
    attach, detach, fixed = _l3_switch_calls(driver, context)
    if launch.rank_ports and not fixed:
        attach = ()
        detach = ()
        fixed = "each of its data-parallel ranks has a server of its own"
    return EngineTalk(
        base_url=context.url,
        generation=driver.generation(context),
        flush=flush,
        no_flush=no_flush,
        l3_attach=attach,
        l3_detach=detach,
        l3_fixed=fixed,
        names_from_file=names,
        rank_urls={
            str(rank): f"http://{local_address(context.host, port)}"
            for rank, port in launch.rank_ports.items()
        },
    )


def _with_api_key(talk: EngineTalk, key_file: str) -> EngineTalk:
    """Returns a copy in which each call without a ``bearer_file`` has ``key_file``."""

    def with_default_bearer_file(call: HttpCall) -> HttpCall:
        return call.model_copy(update={"bearer_file": call.bearer_file or key_file})

    return talk.model_copy(
        update={
            "generation": talk.generation and with_default_bearer_file(talk.generation),
            "flush": {
                tiers: tuple(map(with_default_bearer_file, calls)) for tiers, calls in talk.flush.items()
            },
            "l3_attach": tuple(map(with_default_bearer_file, talk.l3_attach)),
            "l3_detach": tuple(map(with_default_bearer_file, talk.l3_detach)),
        }
    )


def _l3_switch_calls(
    driver: EngineDriver, context: EngineContext
) -> tuple[tuple[HttpCall, ...], tuple[HttpCall, ...], str]:
    """Returns (attach calls, detach calls, reason); the reason is set if L3 cannot be switched."""
    try:
        attach, detach = (tuple(driver.l3_switch(context, on=on)) for on in (True, False))
    except ValueError as error:
        return (), (), str(error) or "its driver does not say why"
    if not attach or not detach:
        return (), (), "it has no L3"
    return attach, detach, ""


def find_driver(
    engine: EngineSettings, drivers: Mapping[str, EngineDriver], remarks: Remarks
) -> EngineDriver | None:
    """Returns the engine's driver, or ``None`` with a note if its plugin is missing."""
    driver = drivers.get(engine.plugin)
    if driver is None:
        # As in plan_engine, the planner takes the last note as the reason why the engine is left out.
        installed = ", ".join(sorted(drivers)) or "none"
        remarks.note(
            PLUGIN_MISSING,
            f"engine {engine.name!r} is left out: no installed plugin brings the driver {engine.plugin!r}"
            f" (installed: {installed})",
        )
    return driver


def _unit_env(planned: PlannedEngine, toolchain: Toolchain) -> dict[str, str]:
    """Returns the environment of the unit's own process, which for a container is docker's client."""
    launch = planned.launch
    if planned.settings.runner == "docker":
        return docker_client_env(toolchain, launch.env)
    if toolchain.emulation is not None and not launch.clients:
        # Without the pool it has no use for MemCache's environment, but the emulation's launcher wants its own.
        return merge_env(toolchain.emulation.env, launch.env)
    return launch.env


def engine_unit(
    planned: PlannedEngine,
    toolchain: Toolchain,
    after: tuple[str, ...],
    *,
    directories: tuple[str, ...] = (),
    resources: Resources = NO_RESOURCES,
) -> UnitSpec:
    """Builds the unit specification of a planned engine. The operator's ``ready_within`` replaces the deadline.

    ``after`` are the units that must be ready first. ``directories`` are kvtierd's own that a container must see.
    """
    launch = planned.launch
    engine = planned.settings
    files: tuple[FileSpec, ...] = launch.files
    return UnitSpec(
        id=engine_id(engine.name),
        kind="engine",
        name=engine.name,
        argv=(*toolchain.prefix, *_unit_argv(planned, toolchain, directories, resources)),
        env=_unit_env(planned, toolchain),
        user=engine.user,
        cwd=(planned.workdir if engine.runner == "host" else None) or "/",
        devices=engine.devices,
        # MemCache's file must come first: pool_wait.without_pool skips it by its position.
        files=tuple(filter(None, (planned.context.local_conf_path, *(f.path for f in files)))),
        secret_files=tuple(f.path for f in files if f.secret and f.path not in launch.unprinted_secrets),
        after=after,
        ports=(*planned.http_ports.values(), *launch.extra_ports.values()),
        namespace=toolchain.namespace,
        readiness=launch.readiness.model_copy(
            update={} if engine.ready_within is None else {"deadline_seconds": engine.ready_within}
        ),
        restart=launch.restart,
        # docker stops a container by the driver's policy; the wrapper must live until it has removed it.
        stop=launch.stop
        if engine.runner == "host"
        else StopPolicy(timeout_seconds=launch.stop.timeout_seconds + CONTAINER_REMOVAL_SECONDS),
        plugin=engine.plugin,
        metrics_url=planned.metrics_url,
        talk=planned.talk,
        kv_keys=planned.keys,
        group=engine.group,
        # clients counts the engine's MemCache ranks. None stands for the default, which is at least one.
        uses_pool=launch.clients != 0,
        on_failed_load=launch.on_failed_load,
        pool_support=launch.pool_support,
        patches=launch.patches,
        hazards=launch.hazards,
        l2_bytes=engine.l2,
        # A container has limits of its own; those of docker's client would not reach it.
        resources=resources if engine.runner == "host" else NO_RESOURCES,
    )
