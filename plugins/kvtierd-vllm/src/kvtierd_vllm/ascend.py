"""``vllm-ascend``: vLLM on Ascend NPUs, with MemCache through vllm-ascend's AscendStoreConnector."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvtierd.plugin_api import (
    IDENTITY_MARK,
    EngineCommand,
    EngineContext,
    EngineLaunch,
    HttpCall,
    ImportedEngine,
    ProfileSource,
    Remarks,
    Tier,
    merge_env,
    recorded_profile,
)
from kvtierd_vllm.api_servers import needs_serve
from kvtierd_vllm.arguments import by_name, command_line, count_of, options_in_effect
from kvtierd_vllm.ascend_env import (
    DEFAULT_HASH_SEED,
    allocator_env,
    card_links,
    check_env,
    complete_env,
)
from kvtierd_vllm.command_rules import RULES
from kvtierd_vllm.forms import (
    NEWEST,
    STRICT_KEYS_SINCE,
    VERSIONS,
    Form,
    form_of,
    parsed_version,
    predates_connector,
)
from kvtierd_vllm.guard_plan import GUARD_KEY, guard_directory, guard_files, guarded_transfer, uses_guard
from kvtierd_vllm.hosts import Placement, count_workers, follower_readiness, place
from kvtierd_vllm.importing import import_command
from kvtierd_vllm.kv_inputs import ascend_kv_inputs, note_runtime_adapters, with_identity
from kvtierd_vllm.kv_port import KV_PORT_PURPOSE, count_ports_of_lower_ranks
from kvtierd_vllm.load_guard.known_code import KNOWN_CODE
from kvtierd_vllm.model_path import KEEP_PATH_KEY, args_beside_link, note_kept_path, why_not_linked
from kvtierd_vllm.model_support import HYBRID_MANAGER_OFF, judge_engine, judge_model, needs_hybrid_manager
from kvtierd_vllm.patch_plan import patch_directory, patch_files, plan_patch
from kvtierd_vllm.pool_faults import (
    failed_load_outcome,
    note_faults,
    note_skipped_saves,
    own_conf,
    with_safe_loads,
)
from kvtierd_vllm.pool_use import find_option_obstacle, gets_pool
from kvtierd_vllm.serving import (
    DEV_MODE,
    VllmServer,
    flush_calls,
    graceful_stop,
    program_beside,
    quiet_access_log,
    ready_timeout_env,
    restart_policy,
)
from kvtierd_vllm.transfer import (
    L3_KEY,
    LAYERWISE_GRAPHS,
    OPTIONS_KEY,
    STORE_OPTIONS,
    TransferOptions,
    ascend_transfer,
    handover,
    kv_port,
    pool_in_decode,
    read_options,
    without_store,
)

READY_SECONDS: Final = 1800.0  # hundreds of GB of weights, then graph capture
_STOP_SECONDS: Final = 60
_ADDITIONAL_CONFIG: Final = "additional-config"
# Where vllm-ascend reads the keys of its JSON options.
TABLES: Final = {
    _ADDITIONAL_CONFIG: "vllm_ascend/ascend_config.py vllm_ascend/platform.py vllm_ascend/utils.py"
    " vllm_ascend/observability",
    STORE_OPTIONS: "vllm_ascend/distributed",
}
_PIPELINE: Final = "pipeline-parallel-size"
_TENSOR: Final = "tensor-parallel-size"
_LAYERWISE: Final = re.compile(r'"use_layerwise":\s*true')


class VllmAscendDriver(VllmServer):
    """One engine on a host's NPUs, or a host's part of one that spans hosts."""

    name = "vllm-ascend"
    package: str | None = "vllm-ascend"
    versions = VERSIONS
    ready_seconds = READY_SECONDS
    command_rules = RULES
    value_without_pool = staticmethod(without_store)
    pool_support = staticmethod(judge_model)

    def profile(self, version: str | None) -> ProfileSource:
        recorded = recorded_profile("kvtierd_vllm.profiles", "vllm-ascend", version)
        return ProfileSource(
            start=("vllm", "serve"), tables=TABLES, files=tuple(KNOWN_CODE), recorded=recorded
        )

    def import_command(self, command: EngineCommand) -> ImportedEngine | None:
        """See :func:`kvtierd_vllm.importing.import_command`."""
        return import_command(command, self.profile(None).recorded)

    @staticmethod
    def miss_memory_seconds(argv: Sequence[str]) -> float:
        """The layer-wise scheduler of 0.30 does not ask again for a block that the pool lacked within so long.

        Neither the block's save nor a flush makes it forget. An unknown command line may have the option.
        """
        return 30.0 if not argv or any(_LAYERWISE.search(word) for word in argv) else 0.0

    def launch(self, context: EngineContext) -> EngineLaunch:
        remarks = Remarks()
        args_by_name = by_name(context.args)
        form = form_of(context.version, remarks)
        options = with_identity(read_options(args_by_name.get(OPTIONS_KEY), context, remarks))
        options = with_safe_loads(context, args_by_name, options, remarks)
        has_connector = not predates_connector(context.version)
        model_support = judge_engine(context, options)
        support = find_option_obstacle(context) or model_support
        # An engine with such an option may start and serve. If engines hold the pool's memory, it stays in the pool's
        # plan, since the planner refuses a pool that nobody holds.
        deciding = model_support if context.pool_placement == "engine" else support
        uses_pool = gets_pool(context, args_by_name, remarks, has_connector=has_connector, support=deciding)
        transfer = ascend_transfer(context, form, options, remarks, with_pool=uses_pool)
        placement = place(context, args_by_name, remarks)
        # Differs from uses_pool only for a decode engine whose NPU driver is too old to open the pool.
        uses_pool_itself = uses_pool and pool_in_decode(context, form)
        workers = _check_devices(context, placement, remarks)
        if uses_pool_itself:
            _check_pool(context, args_by_name, form, remarks)
            note_runtime_adapters(context, remarks)
            note_skipped_saves(context, options, remarks)
        conf = own_conf(context, options) if uses_pool_itself else None
        files = [conf] if conf else []
        env = _env(context, form, placement, conf.path if conf else context.local_conf_path)
        on_failed_load = failed_load_outcome(context, args_by_name, options)
        if transfer is not None and uses_pool_itself and uses_guard(context, args_by_name, options, remarks):
            transfer = guarded_transfer(transfer)
            files += guard_files(context)
            env = merge_env(env, {"PYTHONPATH": guard_directory(context)})
            on_failed_load = "recomputes"
        elif uses_pool_itself:
            note_faults(context, args_by_name, options, remarks)
        patch = plan_patch(context, remarks) if uses_pool_itself else None
        if patch is not None:
            files += patch_files(context)
            env = merge_env(env, {"PYTHONPATH": patch_directory(context)})
        _check_graphs(args_by_name, options, remarks)
        check_env(context, remarks)
        args = _drop_removed_switches(context, remarks)
        if uses_pool_itself and needs_hybrid_manager(context, options):
            args[HYBRID_MANAGER_OFF] = False
        stop_argv, stop = graceful_stop(context, remarks, default_seconds=_STOP_SECONDS)
        has_path_in_keys = uses_pool_itself and context.model.startswith("/")
        why_path_is_kept = why_not_linked(context, args_by_name, remarks)
        linked = has_path_in_keys and why_path_is_kept is None
        if linked:
            args = args_beside_link(context, args)
        argv = (
            *_program(context, context.model_link if linked else context.model, form, placement, remarks),
            "--host",
            context.host,
            "--port",
            str(context.port),
            *placement.argv,
            *quiet_access_log(context),
            *stop_argv,
            *command_line(
                args, remarks, handled={OPTIONS_KEY, L3_KEY, GUARD_KEY, KEEP_PATH_KEY, *placement.handled}
            ),
            *(("--kv-transfer-config", transfer.rendered()) if transfer else ()),
        )
        separates_keys = IDENTITY_MARK in " ".join(argv) or not uses_pool_itself
        if has_path_in_keys and why_path_is_kept and not separates_keys:
            note_kept_path(context, why_path_is_kept, remarks)
        ports = dict(placement.ports)
        if context.role != "both":
            ports[KV_PORT_PURPOSE] = kv_port(context, options)
            if options.kv_port:  # the default is another for each engine, and is read back from here
                ports[KV_PORT_PURPOSE] += count_ports_of_lower_ranks(args_by_name)
        return EngineLaunch(
            argv=argv,
            env=env,
            files=tuple(files),
            extra_ports=ports,
            handover=handover(context, options),
            serves_http=not placement.headless,
            clients=workers if uses_pool_itself else 0,
            on_failed_load=on_failed_load,
            pool_support=support,
            patches=(patch,) if patch is not None and placement.has_scheduler else (),
            kv_inputs=ascend_kv_inputs(context, options) if separates_keys else None,
            readiness=follower_readiness(placement, READY_SECONDS)
            if placement.headless
            else self.readiness(context),
            restart=restart_policy(first_seconds=1.0, longest_seconds=300.0),
            stop=stop,
            notes=tuple(remarks.notes),
            refusals=tuple(remarks.refusals),
        )

    def flush(self, context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
        """L1, when the engine's developer endpoints are on. vllm-ascend's connector cannot empty the pool."""
        if tiers and context.env.get(DEV_MODE) != "1":
            raise ValueError(f'flushing needs {DEV_MODE} = "1" under [engine.env]')
        return flush_calls(tiers, can_reset_pool=False)


def _program(
    context: EngineContext, model: str, form: Form, placement: Placement, remarks: Remarks
) -> tuple[str, ...]:
    """The start of the command line. Only ``vllm serve`` has --headless and several API servers.

    Older versions on a single host keep using the API server module: changing the argv would restart running engines.
    """
    if placement.spans_hosts or form.new:
        return (program_beside(context.python, "vllm"), "serve", model)
    if needs_serve(by_name(context.args), context.env, remarks):
        # As a module, since such an engine has never needed the program to be beside its interpreter.
        return (context.python, "-m", "vllm.entrypoints.cli.main", "serve", model)
    return (context.python, "-m", "vllm.entrypoints.openai.api_server", f"--model={model}")


def _drop_removed_switches(context: EngineContext, remarks: Remarks) -> dict[str, Any]:
    """Returns the args without disabled switches that would stop this version. The planner checks the enabled ones."""
    profile = context.profile
    supported_args = dict(context.args)
    if not _stops_at_unknown_keys(context):
        # The profile may lack a key that the engine reads, and dropping "false" would turn that switch on.
        return supported_args
    for key, value in context.args.items():
        if by_name({key: None}).keys() != {_ADDITIONAL_CONFIG} or not isinstance(value, Mapping):
            continue
        gone = [k for k, v in value.items() if _is_off(v) and profile.has_key(_ADDITIONAL_CONFIG, k) is False]
        for name in gone:
            remarks.note(
                "engine.option-dropped",
                f"{_ADDITIONAL_CONFIG}.{name} is left out: vllm-ascend has no such option any more, and it was off",
            )
        supported_args[key] = {k: v for k, v in value.items() if k not in gone}
        if gone and not supported_args[key]:
            del supported_args[key]
    return supported_args


def _stops_at_unknown_keys(context: EngineContext) -> bool:
    """Whether an unknown key of additional-config ends the start: by the engine's own answer, else by its version."""
    version = parsed_version(context.version or "")
    if context.profile.recorded and version is not None:
        return version >= STRICT_KEYS_SINCE
    table = context.profile.tables.get(_ADDITIONAL_CONFIG)
    return table is not None and table.strict


def _is_off(value: object) -> bool:
    return value is False or (isinstance(value, Mapping) and value.get("enabled") is False)


def _check_pool(
    context: EngineContext, args_by_name: Mapping[str, Any], form: Form, remarks: Remarks
) -> None:
    """Refuses settings that this version cannot combine with the pool."""
    pipeline = count_of(args_by_name, _PIPELINE, Remarks())
    if pipeline > 1 and not form.new:
        remarks.refuse(
            "engine.pipeline-parallel",
            f"{_PIPELINE} is {pipeline}: the memcache back end of vllm-ascend {form.name} does not work with it",
            f"use {_TENSOR} or data parallelism, or vllm-ascend {NEWEST.name}",
        )
    if form.new and context.series == "A3" and context.pool_placement == "engine":
        remarks.refuse(
            "engine.pool-placement",
            f"vllm-ascend {context.version or form.name} on A3 does not take the pool into the engine",
            '[pool] placement = "standalone"',
        )


def _check_devices(context: EngineContext, placement: Placement, remarks: Remarks) -> int:
    """Worker processes on this node, each with a device and a MemCache rank of its own."""
    workers_by_args = len(context.devices) if placement.workers is None else placement.workers
    options = options_in_effect(context)
    workers = count_workers(options, Remarks()) or workers_by_args
    device_ids = re.findall(r"\b[0-9]{1,2}\b", str(options.get("device-ids", "")))
    if any(int(index) >= len(context.devices) for index in device_ids):
        remarks.note(
            "engine.device-offset",
            f"device-ids counts among the {len(context.devices)} devices that it sees, so the engine will not find its"
            " cards; remove device-ids, and name the cards in devices",
        )
    if not context.devices:
        remarks.refuse("engine.no-devices", "an NPU engine needs devices", "write devices = [0, 1, ...]")
    elif workers > len(context.devices):
        remarks.refuse(
            "engine.too-few-devices",
            f"{workers} worker processes on this node need as many devices; it has {len(context.devices)}",
            "make the product of the tensor, pipeline, prefill context and local data parallel sizes the number of devices",
        )
    elif workers < len(context.devices):
        idle = len(context.devices) - workers
        remarks.note(
            "engine.devices-unused",
            f"{idle} of {len(context.devices)} devices stay idle: {workers} worker(s)",
        )
    return max(workers, workers_by_args)  # fewer ranks would change the pool's files under running units


def _check_graphs(args_by_name: Mapping[str, Any], options: TransferOptions, remarks: Remarks) -> None:
    """Requires piecewise graphs for layer-wise transfer, which runs between layers."""
    if not options.use_layerwise or args_by_name.get("enforce-eager") is True:
        return
    compilation = args_by_name.get("compilation-config")
    mode = compilation.get("cudagraph_mode") if isinstance(compilation, Mapping) else None
    mode = args_by_name.get("compilation-config.cudagraph_mode", mode)
    if mode != LAYERWISE_GRAPHS:
        remarks.refuse(
            "engine.layerwise-graphs",
            f"use_layerwise needs graphs that are cut at the layers, but cudagraph_mode is {mode or 'not set'}",
            'compilation-config = { cudagraph_mode = "PIECEWISE" }',
        )


def _env(context: EngineContext, form: Form, placement: Placement, conf_path: str) -> dict[str, str]:
    driver_env = {
        "MMC_LOCAL_CONFIG_PATH": conf_path,
        "ASCEND_RT_VISIBLE_DEVICES": ",".join(map(str, context.devices)),
        "ACL_OP_INIT_MODE": "1",
        **allocator_env(context),
        "PYTHONHASHSEED": DEFAULT_HASH_SEED,
        "HCCL_BUFFSIZE": "1024",
        **ready_timeout_env(context, READY_SECONDS),
        **({"VLLM_USE_V1": "1"} if form.old else {}),
        **(card_links(context) if form.new else {}),
        **placement.env,
    }
    return complete_env(context, context.memcache_env, driver_env)
