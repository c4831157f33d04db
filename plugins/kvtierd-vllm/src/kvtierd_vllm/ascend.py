"""``vllm-ascend``: vLLM on Ascend NPUs, with MemCache through vllm-ascend's AscendStoreConnector."""

import re
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import (
    IDENTITY_MARK,
    EngineCommand,
    EngineContext,
    EngineLaunch,
    Hazard,
    ImportedEngine,
    ProfileSource,
    Remarks,
    recorded_profile,
)
from kvtierd_vllm.api_access import (
    DETAILS_OPTION,
    note_open_routes,
    with_api_defaults,
    with_api_guard,
    with_secrets_in_env,
)
from kvtierd_vllm.api_servers import decide_vllm_serve
from kvtierd_vllm.arguments import options_in_effect, read_count, render_args, with_canonical_names
from kvtierd_vllm.ascend_env import (
    DEFAULT_HASH_SEED,
    allocator_env,
    check_env,
    complete_env,
    interconnect_env,
)
from kvtierd_vllm.command_rules import RULES
from kvtierd_vllm.forms import (
    STRICT_KEYS_SINCE,
    AscendForm,
    choose_form,
    parse_major_minor,
    predates_connector,
)
from kvtierd_vllm.handover_plan import with_handover_guard
from kvtierd_vllm.hosts import PartPlacement, count_workers, follower_readiness, place_part
from kvtierd_vllm.importing import import_command
from kvtierd_vllm.known_failures import (
    find_garbling_failure,
    find_layerwise_failure,
    find_recompute_failure,
    find_split_failure,
    find_stage_failure,
)
from kvtierd_vllm.kv_inputs import ascend_kv_inputs, with_identity
from kvtierd_vllm.kv_port import KV_PORT_PURPOSE, count_ports_of_lower_ranks, list_handover_ports
from kvtierd_vllm.model_path import KEEP_PATH_KEY, args_for_linked_model, find_link_obstacle, note_kept_path
from kvtierd_vllm.model_support import HYBRID_MANAGER_OFF, judge_engine, needs_hybrid_manager
from kvtierd_vllm.patch_plan import (
    LOAD_GUARD_KEY,
    guard_files,
    note_load_guard_option,
    plan_guard,
    with_guard_env,
)
from kvtierd_vllm.pool_faults import (
    describe_cost_of_name,
    failed_load_outcome,
    find_hazards,
    layerwise_conf_file,
    loads_asynchronously,
    with_safe_loads,
)
from kvtierd_vllm.pool_use import decide_pool_use, find_option_obstacle, refuse_pool_beyond_loopback
from kvtierd_vllm.rank_servers import (
    identify_whole_engine,
    list_rank_ports,
    list_supervisor_ports,
    with_rank_servers,
)
from kvtierd_vllm.serving import (
    READY_SECONDS,
    RESTART_POLICY,
    VllmServer,
    plan_graceful_stop,
    program_beside,
    quiet_access_log_argv,
    ready_timeout_env,
)
from kvtierd_vllm.transfer import (
    L3_KEY,
    OPTIONS_KEY,
    STORE_OPTIONS,
    KvTransferConfig,
    TransferOptions,
    build_ascend_transfer,
    can_open_pool,
    handover,
    kv_port,
    read_options,
)

_ADDITIONAL_CONFIG: Final = "additional-config"
# Where vllm-ascend reads the keys of its JSON options.
TABLES: Final = {
    _ADDITIONAL_CONFIG: "vllm_ascend/ascend_config.py vllm_ascend/platform.py vllm_ascend/utils.py"
    " vllm_ascend/observability",
    STORE_OPTIONS: "vllm_ascend/distributed",
}


class VllmAscendDriver(VllmServer):
    """Drives one engine on a host's NPUs, or a host's part of an engine that spans hosts."""

    name = "vllm-ascend"
    package: str | None = "vllm-ascend"
    command_rules = RULES

    def profile(self, version: str | None) -> ProfileSource:
        recorded = recorded_profile("kvtierd_vllm.profiles", "vllm-ascend", version)
        return ProfileSource(start=("vllm", "serve"), tables=TABLES, recorded=recorded)

    def import_command(self, command: EngineCommand) -> ImportedEngine | None:
        """Converts a vLLM command to settings; see :func:`kvtierd_vllm.importing.import_command`."""
        return import_command(command, self.profile(None).recorded)

    def launch(self, context: EngineContext) -> EngineLaunch:
        """Returns the engine's command, environment and files, with notes and refusals. Starts nothing.

        An engine that uses the pool also gets the pool guard, and usually a link in place of its model.
        """
        remarks = Remarks()
        context = with_secrets_in_env(context, remarks)
        context = with_api_defaults(context)
        context = with_rank_servers(context, remarks)
        args_by_name = with_canonical_names(context.args)
        form = choose_form(context.version, remarks)
        options = with_identity(read_options(args_by_name.get(OPTIONS_KEY), remarks))
        options = with_safe_loads(context, options, remarks)
        has_connector = not predates_connector(context.version)
        model_support = judge_engine(context, options)
        support = find_option_obstacle(context) or model_support
        # An engine with kv-offloading-size starts and serves. If engines hold the pool's memory, it stays in the pool's
        # plan, since the planner refuses a pool that nobody holds.
        deciding = model_support if context.pool_placement == "engine" else support
        uses_pool = decide_pool_use(
            context, args_by_name, remarks, has_connector=has_connector, support=deciding
        )
        transfer = build_ascend_transfer(context, form, options, remarks, with_pool=uses_pool)
        placement = place_part(context, args_by_name, remarks)
        # Differs from uses_pool only for a decode engine whose NPU driver is too old to open the pool.
        uses_pool_itself = uses_pool and can_open_pool(context, form)
        workers = _check_devices(context, placement, remarks)
        hazards: tuple[Hazard, ...] = ()
        if uses_pool_itself:
            _check_pool(context, form, options, remarks)
            refuse_pool_beyond_loopback(context, remarks)
            hazards = () if options.use_layerwise else find_hazards(context)
        conf = layerwise_conf_file(context, options) if uses_pool_itself else None
        files = [conf] if conf else []
        env = _build_env(context, form, placement, conf.path if conf else context.local_conf_path)
        # A part that has only API servers runs no connector.
        guard = plan_guard(context, options, remarks) if uses_pool_itself and workers else None
        if guard is not None:
            files += guard_files(context)
            env = with_guard_env(context, env)
        note_load_guard_option(args_by_name, remarks)
        _check_failure_policy(context, options, transfer, remarks)
        if uses_pool_itself and workers and guard is None:
            _check_unguarded_loads(context, options, remarks)
        _check_split(context, options, remarks)
        check_env(context, remarks)
        args = _drop_removed_switches(context, remarks)
        if uses_pool_itself and needs_hybrid_manager(context, options):
            args[HYBRID_MANAGER_OFF] = False
        stop_argv, stop = plan_graceful_stop(context, remarks)
        has_path_in_keys = uses_pool_itself and context.model.startswith("/")
        why_path_is_kept = find_link_obstacle(context, args_by_name, remarks)
        linked = has_path_in_keys and why_path_is_kept is None
        if linked:
            args = args_for_linked_model(context, args)
        argv = (
            *_build_argv_prefix(
                context, context.model_link if linked else context.model, form, placement, remarks
            ),
            "--host",
            context.host,
            "--port",
            str(context.port),
            *placement.argv,
            *quiet_access_log_argv(context),
            *stop_argv,
            *render_args(
                args,
                remarks,
                handled={OPTIONS_KEY, L3_KEY, LOAD_GUARD_KEY, KEEP_PATH_KEY, *placement.handled},
            ),
            # Otherwise a connector in the file of options would count whenever the pool's is taken out.
            *(("--kv-transfer-config=None",) if guard is not None and "config" in args_by_name else ()),
            *(("--kv-transfer-config", transfer.to_json()) if transfer else ()),
        )
        separates_keys = guard is not None or IDENTITY_MARK in " ".join(argv) or not uses_pool_itself
        if has_path_in_keys and why_path_is_kept and not separates_keys:
            note_kept_path(context, why_path_is_kept, remarks)
        ports = {**placement.ports, **list_supervisor_ports(context)}
        if context.role != "both":
            ports[KV_PORT_PURPOSE] = kv_port(context, options)
            if options.kv_port:  # the default is another for each engine, and is read back from here
                ports[KV_PORT_PURPOSE] += count_ports_of_lower_ranks(args_by_name)
        if not placement.headless:
            note_open_routes(context, remarks)
        launch = EngineLaunch(
            argv=argv,
            env=env,
            files=tuple(files),
            extra_ports=ports,
            handover=handover(context, options),
            handover_ports=list_handover_ports(context, args_by_name, ports[KV_PORT_PURPOSE])
            if KV_PORT_PURPOSE in ports
            else (),
            serves_http=not placement.headless,
            max_running_requests=read_count(options_in_effect(context), "max-num-seqs", Remarks(), default=0),
            reports_cached_tokens=options_in_effect(context).get(DETAILS_OPTION) is True,
            rank_ports=list_rank_ports(context),
            rank_of=identify_whole_engine(args_by_name),
            clients=workers if uses_pool_itself else 0,
            on_failed_load=failed_load_outcome(
                context, options, uses_pool=uses_pool_itself and workers > 0, is_guarded=guard is not None
            ),
            hazards=hazards,
            cost_of_model_name=describe_cost_of_name(context, separates_keys=separates_keys)
            if uses_pool_itself
            else "",
            pool_support=support,
            patches=(guard,) if guard is not None else (),
            kv_inputs=ascend_kv_inputs(context, form, options) if separates_keys else None,
            readiness=follower_readiness(placement, READY_SECONDS)
            if placement.headless
            else self.readiness(context),
            restart=RESTART_POLICY,
            stop=stop,
            notes=tuple(remarks.notes),
            refusals=tuple(remarks.refusals),
        )
        if workers:
            launch = with_handover_guard(context, launch)
        return with_api_guard(context, launch)


def _build_argv_prefix(
    context: EngineContext, model: str, form: AscendForm, placement: PartPlacement, remarks: Remarks
) -> tuple[str, ...]:
    """Returns the command line up to the model. Only ``vllm serve`` has --headless and several API servers.

    Older versions on a single host keep using the API server module: changing the argv would restart running engines.
    """
    if placement.spans_hosts or form.is_since_0_31:
        return (program_beside(context.python, "vllm"), "serve", model)
    if decide_vllm_serve(with_canonical_names(context.args), context.env, remarks):
        # As a module, since such an engine has never needed the program to be beside its interpreter.
        return (context.python, "-m", "vllm.entrypoints.cli.main", "serve", model)
    return (context.python, "-m", "vllm.entrypoints.openai.api_server", f"--model={model}")


def _drop_removed_switches(context: EngineContext, remarks: Remarks) -> dict[str, Any]:
    """Returns the args without the disabled additional-config switches that this version would reject.

    Adds a note for each. The planner checks the enabled switches.
    """
    profile = context.profile
    supported_args = dict(context.args)
    if not _is_additional_config_strict(context):
        # The profile may lack a key that the engine reads, and dropping "false" would turn that switch on.
        return supported_args
    for key, value in context.args.items():
        if with_canonical_names({key: None}).keys() != {_ADDITIONAL_CONFIG} or not isinstance(value, Mapping):
            continue
        removed = [
            k
            for k, v in value.items()
            if _is_switch_off(v) and profile.has_key(_ADDITIONAL_CONFIG, k) is False
        ]
        for name in removed:
            remarks.note(
                "engine.option-dropped",
                f"{_ADDITIONAL_CONFIG}.{name} is left out: vllm-ascend has no such option any more, and it was off",
            )
        supported_args[key] = {k: v for k, v in value.items() if k not in removed}
        if removed and not supported_args[key]:
            del supported_args[key]
    return supported_args


def _is_additional_config_strict(context: EngineContext) -> bool:
    """Returns whether an unknown entry of additional-config ends the start.

    The installed engine's own answer decides, else its version.
    """
    version = parse_major_minor(context.version or "")
    if context.profile.recorded and version is not None:
        return version >= STRICT_KEYS_SINCE
    table = context.profile.tables.get(_ADDITIONAL_CONFIG)
    return table is not None and table.strict


def _is_switch_off(value: object) -> bool:
    """Returns whether the value is ``False``, or a table with ``enabled = false``."""
    return value is False or (isinstance(value, Mapping) and value.get("enabled") is False)


def _check_pool(
    context: EngineContext, form: AscendForm, transfer: TransferOptions, remarks: Remarks
) -> None:
    """Adds a refusal or a note for each known failure with the pool. From 0.31 on, A3 takes no memory in an engine."""
    options = options_in_effect(context)
    if failure := find_stage_failure(context.version, options):
        failure.add_to(remarks)
    if transfer.use_layerwise and (failure := find_layerwise_failure(context.version, options)):
        failure.add_to(remarks)
    if form.is_since_0_31 and context.series == "A3" and context.pool_placement == "engine":
        remarks.refuse(
            "engine.pool-placement",
            f"vllm-ascend {context.version or form.name} on A3 does not take the pool into the engine",
            '[pool] placement = "standalone"',
        )


def _check_devices(context: EngineContext, placement: PartPlacement, remarks: Remarks) -> int:
    """Returns this node's worker count, and adds a refusal if the engine has no or too few devices.

    Idle devices, and ``device-ids`` beyond the engine's devices, each add a note.

    Each worker process has a device and a MemCache rank of its own.
    """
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


def _check_failure_policy(
    context: EngineContext, options: TransferOptions, transfer: KvTransferConfig | None, remarks: Remarks
) -> None:
    """Adds a refusal or a note if the engine would not start with its policy for failed loads."""
    is_name_overruled = options.hybrid is False and context.cache_by_config is None
    if transfer is None or transfer.kv_load_failure_policy != "recompute" or is_name_overruled:
        return
    if failure := find_recompute_failure(context.version, context.model_cache):
        failure.add_to(remarks)


def _check_unguarded_loads(context: EngineContext, options: TransferOptions, remarks: Remarks) -> None:
    """Adds a note if vLLM's own recomputation of a failed load can garble the text."""
    failure = find_garbling_failure(
        options_in_effect(context), loads_asynchronously=loads_asynchronously(options)
    )
    if failure and options.kv_load_failure_policy == "recompute":
        failure.add_to(remarks)


def _check_split(context: EngineContext, transfer: TransferOptions, remarks: Remarks) -> None:
    """Adds a note if the sizes of prefill and decode would end the start."""
    options = options_in_effect(context)
    if failure := find_split_failure(context.version, context.role, transfer, options, context.model_cache):
        failure.add_to(remarks)


def _build_env(
    context: EngineContext, form: AscendForm, placement: PartPlacement, conf_path: str
) -> dict[str, str]:
    driver_env = {
        "MMC_LOCAL_CONFIG_PATH": conf_path,
        "ASCEND_RT_VISIBLE_DEVICES": ",".join(map(str, context.devices)),
        "ACL_OP_INIT_MODE": "1",
        **allocator_env(context),
        "PYTHONHASHSEED": DEFAULT_HASH_SEED,
        "HCCL_BUFFSIZE": "1024",
        **ready_timeout_env(context),
        **({"VLLM_USE_V1": "1"} if form.is_before_0_14 else {}),
        **(interconnect_env(context) if form.is_since_0_31 else {}),
        **placement.env,
    }
    return complete_env(context, context.memcache_env, driver_env)
