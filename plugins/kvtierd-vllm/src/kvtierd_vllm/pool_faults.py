"""Sets vllm-ascend's connector up so that a fault of the pool costs a miss, and says where its code cannot do that.

A load fails when its blocks go between lookup and load. What follows depends on how the engine loads:

- An asynchronous load ends before the request computes anything, so vLLM can compute the missing blocks.
- A synchronous or layer-wise load fails within a forward pass. vLLM repeats that pass wrongly under asynchronous
  scheduling and with the V2 model runner (vLLM issue 49250). Asynchronous scheduling has also begun the prompt's next
  chunk by then, which the connector saves.

Sources: vllm-ascend 0.23.0, 0.26.0rc1, 0.30.0rc2 and 0.35.0rc1.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import (
    KNOWN_VERSIONS,
    ConfError,
    EngineContext,
    FailedLoad,
    FileSpec,
    Remarks,
    render_local,
)
from kvtierd_vllm.forms import form_of, parsed_version
from kvtierd_vllm.transfer import OPTIONS_KEY, TransferOptions

RECONNECT_KEYS: Final = {"ock.mmc.client.retry_milliseconds": "30000"}
"""Makes a call wait for a restarted endpoint, usually 2 to 4 s. Its error would end the engine, which costs minutes."""

_REPORTS_FAILED_LOADS: Final = (0, 23)  # asynchronous ones too
# From this version on it reports hybrid loads too, saves nothing after a failed load, and survives a failed copy.
_SURVIVES_MORE: Final = (0, 31)
_SAVES_AFTER_LOADS: Final = (0, 30)  # and no longer in the step that loads
_LAYERWISE_RAISES: Final = (0, 24)
# vllm-ascend's guide names the first two, and Qwen3-Next mixes linear and full attention as well.
_HYBRID_NAMES: Final = re.compile(r"deepseek[-_]?v4|qwen[-_]?3[._]5|qwen[-_]?3[-_]next", re.IGNORECASE)


def with_safe_loads(
    context: EngineContext, args_by_name: Mapping[str, Any], options: TransferOptions, remarks: Remarks
) -> TransferOptions:
    """Adds ``load_async`` and ``kv_load_failure_policy`` where the operator has left them open."""
    form = form_of(context.version, Remarks())
    wanted = options.kv_load_failure_policy
    if form.old:
        if wanted is not None:
            remarks.refuse(
                "engine.kv-transfer",
                f"vllm-ascend {form.name} does nothing with kv_load_failure_policy",
                "leave it out, or run a newer vllm-ascend",
            )
        return options.model_copy(update={"kv_load_failure_policy": None})
    if wanted == "recompute" and _is_named_hybrid(context, options):
        remarks.refuse(
            "engine.recompute-hybrid",
            f'kv_load_failure_policy = "recompute" does not work for models with hybrid attention ({context.model})',
            f'write kv_load_failure_policy = "fail"; if the model is not hybrid: {OPTIONS_KEY}.hybrid = false',
        )
    # A decode engine that recomputed would hide a broken hand-over behind slow answers.
    can_recompute = (
        _is_hybrid(context, options) is False
        and _version(context) >= _REPORTS_FAILED_LOADS
        and context.role != "decode"
        and wanted != "fail"
    )
    # Options that this driver does not know may need synchronous loads.
    if can_recompute and options.load_async is None and not (options.use_layerwise or options.model_extra):
        options = options.model_copy(update={"load_async": True})
    # This must follow the update above, because _repeats_correctly reads load_async.
    recomputes = can_recompute and _repeats_correctly(context, args_by_name, options)
    return options.model_copy(
        update={"kv_load_failure_policy": wanted or ("recompute" if recomputes else "fail")}
    )


def failed_load_outcome(
    context: EngineContext, args_by_name: Mapping[str, Any], options: TransferOptions
) -> FailedLoad:
    """The worst that a failed load does to this engine. ``options`` are those from ``with_safe_loads``."""
    version = _version(context)
    if version == (0, 0):
        return "unknown"
    if version < _REPORTS_FAILED_LOADS:
        return "ignores"
    if _is_hybrid(context, options) and version < _SURVIVES_MORE:
        return "ends-engine" if options.use_layerwise else "ignores"
    if options.kv_load_failure_policy != "recompute":
        return "fails-request"
    return "recomputes" if _repeats_correctly(context, args_by_name, options) else "ignores"


def note_faults(
    context: EngineContext, args_by_name: Mapping[str, Any], options: TransferOptions, remarks: Remarks
) -> None:
    """Says what a fault costs this engine beyond a miss. ``options`` are those from ``with_safe_loads``."""
    who = f"vllm-ascend {context.version}" if context.version else "vllm-ascend"
    version = _version(context)
    hybrid = _is_hybrid(context, options)
    when = "when blocks go between lookup and load (a crash in the pool, an eviction)"
    if options.use_layerwise and _LAYERWISE_RAISES <= version < _SURVIVES_MORE:
        remarks.note(
            "engine.layerwise-faults",
            f"with use_layerwise, {who} ends the engine when a process with the pool's memory or the endpoint dies"
            " during a save or load, and in rare cases when the endpoint is restarted; kvtierd then starts it again",
        )
    misses_failed_loads = (0, 0) < version < _REPORTS_FAILED_LOADS  # zeros are an unknown version
    misses_failed_hybrid_loads = hybrid and version < _SURVIVES_MORE
    if misses_failed_loads or misses_failed_hybrid_loads:
        what = " of a model with hybrid attention" if hybrid else ""
        result = "ends the engine" if hybrid and options.use_layerwise else "may give a wrong answer"
        remarks.note(
            "engine.load-faults", f"{who} does not recover from a failed load{what}: it {result} {when}"
        )
        return
    if options.kv_load_failure_policy != "recompute":
        remedy = _remedy(context, options)
        remarks.note(
            "engine.load-faults", f"a request fails {when}{f'; to recompute it, {remedy}' if remedy else ''}"
        )
    elif not _repeats_correctly(context, args_by_name, options):
        remarks.note(
            "engine.recompute-risk",
            "vLLM garbles the text when it recomputes a synchronous load under asynchronous scheduling or with the V2"
            f" model runner (vLLM issue 49250); write {OPTIONS_KEY}.load_async = true or async-scheduling = false",
        )
    saves_with_load = version < _SAVES_AFTER_LOADS and not _loads_asynchronously(options)
    saves_next_chunk = version < _SURVIVES_MORE and not _repeats_correctly(context, args_by_name, options)
    if (saves_with_load or saves_next_chunk) and context.role != "decode":
        remarks.note(
            "engine.saves-after-failed-load",
            f"after a failed synchronous load, {who} may save blocks that it has computed from the missing ones, and"
            " later hits on them are wrong; asynchronous loads avoid that, and so does"
            " async-scheduling = false from 0.30 on",
        )


def own_conf(context: EngineContext, options: TransferOptions) -> FileSpec | None:
    """A layer-wise engine's copy of mmc-local.conf: its connector raises for a call that finds no connection."""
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


def _remedy(context: EngineContext, options: TransferOptions) -> str:
    """What the operator can write to have failed loads recomputed; empty if nothing helps."""
    hybrid = _is_hybrid(context, options)
    if hybrid or context.role == "decode":
        return ""
    steps = []
    if not context.version:
        steps.append("write the engine's version")
    if hybrid is None:
        steps.append(f"write {OPTIONS_KEY}.hybrid = false if all layers of the model have full attention")
    if options.use_layerwise:
        steps.append("write async-scheduling = false and keep the V1 model runner")
    elif options.load_async is False or options.model_extra:
        steps.append(f"write {OPTIONS_KEY}.load_async = true")
    return " and ".join(steps) or "leave kv_load_failure_policy out"


def _version(context: EngineContext) -> tuple[int, int]:
    """Major and minor; zeros if it is unknown."""
    return parsed_version(context.version or "") or (0, 0)


def _is_named_hybrid(context: EngineContext, options: TransferOptions) -> bool:
    return options.hybrid if options.hybrid is not None else bool(_HYBRID_NAMES.search(context.model))


def _is_hybrid(context: EngineContext, options: TransferOptions) -> bool | None:
    """Whether the layers keep different kinds of KV: by the settings, the name or config.json. ``None`` is unknown."""
    if options.hybrid is not None:
        return options.hybrid
    return _is_named_hybrid(context, options) or context.inventory.hybrid_models.get(context.model)


def _loads_asynchronously(options: TransferOptions) -> bool:
    return bool(options.load_async and not options.use_layerwise)


def _repeats_correctly(
    context: EngineContext, args_by_name: Mapping[str, Any], options: TransferOptions
) -> bool:
    """Whether vLLM computes the right answer after a failed load."""
    in_order = (
        args_by_name.get("async-scheduling") is False or args_by_name.get("no-async-scheduling") is True
    )
    has_v1_runner = context.env.get("VLLM_USE_V2_MODEL_RUNNER", "0") == "0"
    return _loads_asynchronously(options) or (in_order and has_v1_runner)
