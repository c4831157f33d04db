"""Decides whether an engine gets the pool guard (``kvtierd_vllm.pool_guard``), and brings the guard to the engine.

vLLM finds the guard through an entry point on PYTHONPATH, and the command line does not name it. So an engine whose copy
is missing or damaged starts all the same, without the pool.
"""

from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, EnginePatch, FileSpec, Remarks
from kvtierd_vllm.general_plugins import GeneralPlugin
from kvtierd_vllm.pool_guard.report import REPORT_NAME
from kvtierd_vllm.transfer import TransferOptions

PLUGIN_NAME: Final = "kvtierd_pool_guard"
LOAD_GUARD_KEY: Final = "load-guard"  # of ``args``; it has no effect
_HARM: Final = "a failed load or a slow save can give wrong answers or hang the engine"
_REVISION: Final = 1  # the first with pool_guard/recurrent_states.py
_HARM_TO_STATES: Final = "hits from L1 and from the pool can have a wrong state of its recurrent layers"
_PLUGIN: Final = GeneralPlugin(PLUGIN_NAME, "kvtierd_vllm.pool_guard")


def plan_guard(context: EngineContext, options: TransferOptions, remarks: Remarks) -> EnginePatch | None:
    """Returns the guard for an engine with the pool; ``None``, with a note, if the settings keep it out."""
    backend = options.store_options().get("backend", "memcache")
    if not context.allows_patches:
        cause = "[node] patch_engines is off"
    elif backend != "memcache":
        cause = f"its backend is {backend}"
    else:
        return EnginePatch(
            name="pool guard",
            marker_name=REPORT_NAME,
            harm=_HARM,
            revision=_REVISION,
            harm_of_earlier=_HARM_TO_STATES if context.model_cache.kind == "recurrent" else "",
            guards_pool=True,
        )
    remarks.note("engine.unpatched", f"it has no pool guard, since {cause}: {_HARM}")
    return None


def guard_files(context: EngineContext) -> tuple[FileSpec, ...]:
    """Returns a copy of the guard with the metadata of an installed package, for an engine that cannot see kvtierd."""
    return _PLUGIN.list_files(context.patch_directory)


def with_guard_env(context: EngineContext, env: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment with which vLLM finds the guard and may load it."""
    return _PLUGIN.add_to_env(env, context.patch_directory)


def note_load_guard_option(args_by_name: Mapping[str, Any], remarks: Remarks) -> None:
    """Adds a note if the settings have ``load-guard``."""
    if LOAD_GUARD_KEY in args_by_name:
        remarks.note(
            "engine.option-dropped",
            f"args.{LOAD_GUARD_KEY} has no effect, since the pool guard does its work; remove it",
        )
