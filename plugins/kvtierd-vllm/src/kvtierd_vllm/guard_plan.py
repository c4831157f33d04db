"""Decides whether an engine gets the load guard (``kvtierd_vllm.load_guard``), and brings the guard to it."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import resources
from typing import Any, Final, NamedTuple

from kvtierd.plugin_api import EngineContext, FileSpec, Remarks
from kvtierd_vllm.load_guard.known_code import KNOWN_RELEASES, unknown_files
from kvtierd_vllm.pool_faults import has_v1_runner, is_hybrid, reports_failed_loads
from kvtierd_vllm.schedulers import find_other_scheduler
from kvtierd_vllm.transfer import OPTIONS_KEY, KvTransferConfig, TransferOptions

GUARD_KEY: Final = "load-guard"
_CONNECTOR: Final = "GuardedAscendStoreConnector"
_PACKAGE: Final = "kvtierd_vllm.load_guard"
# Read at import: a daemon whose packages are being upgraded must not plan with the next release's files, since it
# would take them for a change by the operator.
_SOURCES: Final = {
    file.name: file.read_text(encoding="utf-8")
    for file in resources.files(_PACKAGE).iterdir()
    if file.name.endswith(".py")
}


class _GuardObstacle(NamedTuple):
    reason: str
    remedy: str


def decide_load_guard(
    context: EngineContext, args_by_name: Mapping[str, Any], options: TransferOptions, remarks: Remarks
) -> bool:
    """Returns whether an engine with the pool gets the load guard: only if its args ask for it and it can work.

    If the args are silent and the guard can work, a note recommends it. A wanted guard that cannot work adds a refusal,
    or only a note for a version that reports failed loads by itself. ``options`` are from ``with_safe_loads``.
    """
    wanted = args_by_name.get(GUARD_KEY)
    if wanted is False:
        return False
    obstacle = _find_code_obstacle(context) or _find_settings_obstacle(context, args_by_name, options)
    if wanted is None:
        if obstacle is None:
            remarks.note(
                "engine.load-guard-recommended",
                f"write args.{GUARD_KEY} = true to have failed loads computed again. The guard changes how the engine"
                f" loads and has not been tested on an NPU; args.{GUARD_KEY} = false ends this advice",
            )
        return False
    if wanted is not True:
        remarks.refuse("engine.bad-argument", f"args.{GUARD_KEY} is {wanted!r}", "write true or false")
        return False
    if obstacle is None:
        return True
    if reports_failed_loads(context):
        remarks.note(
            "engine.load-guard-left-out",
            f"the load guard is left out: it is for {KNOWN_RELEASES}, not for {context.version}",
        )
    else:  # without the guard, it would answer wrongly after a failed load
        remarks.refuse(
            "engine.load-guard",
            f"the load guard {obstacle.reason}",
            f"{obstacle.remedy}, or remove args.{GUARD_KEY}",
        )
    return False


def guarded_transfer(store: KvTransferConfig) -> KvTransferConfig:
    """Returns the pool connector's config with the guard's class and the options that the guard needs."""
    return store.model_copy(
        update={
            "kv_connector": _CONNECTOR,
            "kv_connector_module_path": f"{_PACKAGE}.connector",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": store.kv_connector_extra_config | {"load_async": True},
        }
    )


def guard_directory(context: EngineContext) -> str:
    """Returns the guard's PYTHONPATH entry, in the work directory.

    That directory belongs to the engine's user, and is mounted into its container.
    """
    return f"{context.work_dir}/{GUARD_KEY}"


def guard_files(context: EngineContext) -> tuple[FileSpec, ...]:
    """Returns a copy of the guard's sources, so that the engine needs no access to kvtierd's installation."""
    parent = f"{guard_directory(context)}/kvtierd_vllm"
    modules = [
        FileSpec(path=f"{parent}/load_guard/{name}", content=text) for name, text in sorted(_SOURCES.items())
    ]
    return (FileSpec(path=f"{parent}/__init__.py", content=""), *modules)


def _find_code_obstacle(context: EngineContext) -> _GuardObstacle | None:
    """Returns an obstacle unless the engine's files have the fingerprints that the guard was written for."""
    fingerprints = context.profile.fingerprints
    if not fingerprints:
        return _GuardObstacle(
            "needs to know the engine's code, and the engine could not be asked for it",
            "plan on a host that has the engine's interpreter or image",
        )
    unknown = unknown_files(fingerprints)
    if not unknown:
        return None
    others = f" and {len(unknown) - 1} more" if len(unknown) > 1 else ""
    return _GuardObstacle(
        f"does not know this engine's code ({unknown[0]}{others})", f"run the published {KNOWN_RELEASES}"
    )


def _find_settings_obstacle(
    context: EngineContext, args_by_name: Mapping[str, Any], options: TransferOptions
) -> _GuardObstacle | None:
    """Returns an obstacle if the guard does not cover the engine's model, role or options; else ``None``."""
    if is_hybrid(context, options):
        return _GuardObstacle(
            "does not cover models with hybrid attention",
            f"write args.{OPTIONS_KEY}.hybrid = false if all layers have full attention",
        )
    if context.role != "both":
        return _GuardObstacle("does not cover prefill and decode engines", "run vllm-ascend 0.23 or later")
    is_set = {
        f"args.{OPTIONS_KEY}.use_layerwise": options.use_layerwise,
        f"args.{OPTIONS_KEY}.load_async = false": options.load_async is False,
        f"args.{OPTIONS_KEY}.kv_connector": options.kv_connector,
        f"args.{OPTIONS_KEY}.kv_connector_module_path": options.kv_connector_module_path,
        f"args.{OPTIONS_KEY}.backend": getattr(options, "backend", "memcache") != "memcache",
        "args.kv-offloading-size": args_by_name.get("kv-offloading-size"),  # vLLM then replaces the connector
        "env.VLLM_USE_V2_MODEL_RUNNER": not has_v1_runner(context),
    }
    # Ray starts workers where the guard's files are not.
    for name in ("distributed-executor-backend", "data-parallel-backend"):
        is_set[f'args.{name} = "ray"'] = args_by_name.get(name) == "ray"
    if other_scheduler := find_other_scheduler(args_by_name, context.env):
        is_set[other_scheduler] = True
    uncovered = [setting for setting, value in is_set.items() if value]
    return _GuardObstacle(f"does not cover {', '.join(uncovered)}", "leave that out") if uncovered else None
