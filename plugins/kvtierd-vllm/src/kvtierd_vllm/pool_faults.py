"""Chooses how vllm-ascend's connector loads from the pool, and says what a failed load does to the engine.

A load fails when its blocks go between lookup and load. The pool guard then has them computed, and vLLM does not hear of
the failure. So ``kv_load_failure_policy`` matters only for handovers, for other stores, and without the guard.
"""

from typing import Final

from kvtierd.plugin_api import (
    KNOWN_VERSIONS,
    ConfError,
    EngineContext,
    FailedLoad,
    FileSpec,
    Hazard,
    Remarks,
    render_local,
)
from kvtierd_vllm.arguments import options_in_effect
from kvtierd_vllm.forms import choose_form, parse_major_minor, predates_connector
from kvtierd_vllm.schedulers import describe_deadlock
from kvtierd_vllm.transfer import DEFAULT_CONNECTOR, OPTIONS_KEY, TransferOptions, extra_config_of

RECONNECT_KEYS: Final = {"ock.mmc.client.retry_milliseconds": "30000"}
"""Makes a call wait for a restarted endpoint, usually 2 to 4 s. Its error would end the engine, which costs minutes."""

_ASYNCHRONOUS_LOADS_SINCE: Final = (0, 23)  # earlier schedulers deadlock on them
# With these, KV leaves a prefill engine only after its request has ended, unless they have use_layerwise.
_PULL_CONNECTORS: Final = frozenset(
    {DEFAULT_CONNECTOR, "MooncakeConnectorV2", "MooncakePullConnector", "MooncakeHybridConnector"}
)


def with_safe_loads(context: EngineContext, options: TransferOptions, remarks: Remarks) -> TransferOptions:
    """Returns the options with safe values for ``load_async`` and ``kv_load_failure_policy`` where they are unset.

    The policy becomes "recompute" for asynchronous loads of a model with full attention, and otherwise, as on a decode
    engine, "fail". ``load_async`` stays unset where it can hang the engine. Version 0.13 and releases without the
    connector get neither value.
    """
    if predates_connector(context.version):
        return options  # its vLLM would exit on a failure policy
    form = choose_form(context.version, Remarks())
    wanted = options.kv_load_failure_policy
    if form.is_before_0_14:
        if wanted is not None:
            remarks.note(
                "engine.option-dropped",
                f"kv_load_failure_policy is left out: vllm-ascend {form.name} does nothing with it",
            )
        return options.model_copy(update={"kv_load_failure_policy": None})
    # A decode engine that recomputed would hide a broken hand-over behind slow answers.
    can_recompute = (
        is_hybrid(context, options) is False
        and _is_at_least(context, _ASYNCHRONOUS_LOADS_SINCE)
        and context.role != "decode"
        and wanted != "fail"
    )
    # Options that this driver does not know may need synchronous loads.
    may_need_synchronous = options.use_layerwise or options.model_extra or _describe_deadlock(context)
    if can_recompute and options.load_async is None and not may_need_synchronous:
        options = options.model_copy(update={"load_async": True})
    # vLLM garbles the text when it recomputes a synchronous or layer-wise load (vLLM issue 49250).
    stores = (options, *_operator_store_options(options))
    recomputes = can_recompute and all(loads_asynchronously(store) for store in stores)
    return options.model_copy(
        update={"kv_load_failure_policy": wanted or ("recompute" if recomputes else "fail")}
    )


def find_hazards(context: EngineContext) -> tuple[Hazard, ...]:
    """Returns ``load_async`` as a hazard if it can hang this engine, whether it is on or not."""
    deadlock = _describe_deadlock(context)
    if not deadlock:
        return ()
    return (Hazard(argv_text='"load_async":true', harm=deadlock, remedy=f"remove {OPTIONS_KEY}.load_async"),)


def _describe_deadlock(context: EngineContext) -> str:
    return describe_deadlock(context.version, context.role, options_in_effect(context), context.env)


def _operator_store_options(options: TransferOptions) -> list[TransferOptions]:
    """Returns ``load_async`` and ``use_layerwise`` of each store connector that the operator has named.

    These stores get none of the options that kvtierd adds for the pool.
    """
    stores = []
    for connector in options.named_connectors():
        if "Store" in str(connector.get("kv_connector")):
            extra = extra_config_of(connector)
            loads = {name: extra.get(name) is True for name in ("load_async", "use_layerwise")}
            stores.append(TransferOptions.model_validate(loads))
    return stores


def failed_load_outcome(
    context: EngineContext, options: TransferOptions, *, uses_pool: bool, is_guarded: bool
) -> FailedLoad:
    """Returns the worst effect of a failed load, from the pool or in a handover. Without the guard, that is "ignores".

    ``options`` are from ``with_safe_loads``.
    """
    fails_requests = options.kv_load_failure_policy == "fail"
    is_decode = context.role == "decode"
    looks_up = uses_pool and (not is_decode or _has_any(options, "consumer_is_to_load", "enable_lookup"))
    saves = uses_pool and (not is_decode or _has_any(options, "consumer_is_to_put", "save_decode_cache"))
    if not is_guarded and (looks_up or saves):
        return "ignores"
    if looks_up and _may_end_engine(context, options):
        return "ends-engine"
    # The guard recomputes, unless layers share their memory: then the pool holds the KV of running requests.
    if looks_up and options.use_layerwise:
        return "fails-request"
    # The policy decides on what is not from the pool. kvtierd tells a failing handover from a failed load by this value.
    if fails_requests and (is_decode or not uses_pool):
        return "fails-request"
    return "recomputes" if uses_pool or options.kv_load_failure_policy else "unknown"


def _has_any(options: TransferOptions, *names: str) -> bool:
    """Returns whether one of these options of the store is on."""
    return any(options.store_options().get(name) for name in names)


def _may_end_engine(context: EngineContext, options: TransferOptions) -> bool:
    """Returns whether a failed load may end an engine that has the guard.

    The guard ends it if the failure comes within a step, and another connector may have copied that step's KV.
    vllm-ascend itself raises if the lease of a hybrid model's layer-wise load is refused.
    """
    if options.use_layerwise and is_hybrid(context, options) is not False:
        return True
    return not loads_asynchronously(options) and _has_early_copies(options)


def _has_early_copies(options: TransferOptions) -> bool:
    """Returns whether a connector beside the pool's may copy KV before its request ends."""
    for connector in options.named_connectors():
        name = connector.get("kv_connector") or DEFAULT_CONNECTOR
        is_layerwise = extra_config_of(connector).get("use_layerwise")
        if name != "MultiConnector" and (str(name) not in _PULL_CONNECTORS or is_layerwise):
            return True
    return False


def describe_cost_of_name(context: EngineContext, *, separates_keys: bool) -> str:
    """Returns what the engine loses because its model is a hub's name and no directory; "" if nothing."""
    if context.model.startswith("/") or separates_keys:
        return ""
    return "its keys have only the last part of that name"


def layerwise_conf_file(context: EngineContext, options: TransferOptions) -> FileSpec | None:
    """Returns a layer-wise engine's copy of mmc-local.conf, with which calls wait for a restarted endpoint.

    Its connector raises for a call that finds no connection. Returns ``None`` for other engines, without an endpoint,
    or if the conf is invalid.
    """
    conf = context.local_conf
    install = context.inventory.install_in(context.python)
    if not options.use_layerwise or conf.meta_service_url == context.meta_conf.meta_service_url:
        return None  # without an endpoint, every call would wait while the MetaService is away
    version = (install.memcache_version if install else None) or KNOWN_VERSIONS[-1]
    try:
        text = render_local(conf.model_copy(update={"extra": {**RECONNECT_KEYS, **conf.extra}}), version)
    except ConfError:
        return None  # the planner reports what is wrong with the shared file
    return FileSpec(path=f"{context.work_dir}/mmc-local.conf", content=text)


def _is_at_least(context: EngineContext, release: tuple[int, int]) -> bool:
    """Returns whether the engine's version is known, and is this major and minor version or a later one."""
    version = parse_major_minor(context.version or "")
    return version is not None and version >= release


def is_hybrid(context: EngineContext, options: TransferOptions) -> bool | None:
    """Returns whether the layers keep different kinds of KV, by the settings or the model; ``None`` if unknown."""
    if options.hybrid is not None:
        return options.hybrid
    return context.model_cache.is_hybrid


def loads_asynchronously(options: TransferOptions) -> bool:
    """Returns whether ``load_async`` is on and ``use_layerwise`` is not."""
    return bool(options.load_async and not options.use_layerwise)
