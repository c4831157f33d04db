"""Builds vLLM's own part of an engine's environment. CANN's variables come from kvtierd."""

from collections.abc import Mapping
from typing import Final

from kvtierd.plugin_api import (
    ENGINE_BASE_ENV,
    SEARCH_PATHS,
    EngineContext,
    Remarks,
    check_hash_seed,
    merge_env,
)
from kvtierd_vllm.arguments import options_in_effect

DEFAULT_HASH_SEED: Final = "0"
_INTERCONNECT_ENV: Final = {
    "ASCEND_LOCAL_COMM_RES": '{"version":"1.3"}',
    "ASCEND_GLOBAL_RESOURCE_CONFIG": '{"comm_resource_config.protocol_desc":["uboe:device"]}',
}
_MANAGED_VARIABLES: Final[Mapping[str, str]] = {
    "MMC_LOCAL_CONFIG_PATH": "kvtierd writes that file; further keys of it go to [meta] local_conf",
    "ASCEND_RT_VISIBLE_DEVICES": "write devices = [...] in [[engine]]",
    "ASCEND_VISIBLE_DEVICES": "write devices = [...] in [[engine]]",
}


def complete_env(context: EngineContext, *layers: Mapping[str, str]) -> dict[str, str]:
    """Returns the engine's environment, merged from kvtierd's base, the layers and the operator's variables.

    Later layers come first in search paths, and the operator's other variables override all.

    The operator's own search paths come last: they must not hide MemCache's libraries. The interpreter's programs come
    first: vLLM starts some of them by name.
    """
    paths = {name: value for name, value in context.env.items() if name in SEARCH_PATHS}
    others = {name: value for name, value in context.env.items() if name not in SEARCH_PATHS}
    programs = {"PATH": context.python.rpartition("/")[0]}
    return merge_env(ENGINE_BASE_ENV, paths, *layers, programs, others)


def allocator_env(context: EngineContext) -> dict[str, str]:
    """Returns the variable that turns on expandable segments; nothing in sleep mode.

    The allocator of sleep mode stops the engine when it finds them.
    """
    if options_in_effect(context).get("enable-sleep-mode") is True:
        return {}
    return {"PYTORCH_NPU_ALLOC_CONF": "expandable_segments:True"}


def interconnect_env(context: EngineContext) -> dict[str, str]:
    """Returns the interconnect variables for Ascend 950; nothing on other chips or if the operator sets any."""
    if context.series != "A5" or _INTERCONNECT_ENV.keys() & context.env.keys():
        return {}
    uboe = context.pool.protocol == "device_uboe"
    return {
        name: value for name, value in _INTERCONNECT_ENV.items() if uboe or name == "ASCEND_LOCAL_COMM_RES"
    }


def check_env(context: EngineContext, remarks: Remarks) -> None:
    """Adds a refusal if the operator sets a variable that kvtierd sets from the settings, and checks the hash seed."""
    for name, hint in _MANAGED_VARIABLES.items():
        if name in context.env:
            remarks.refuse("engine.owned-environment", f"kvtierd sets {name} itself", hint)
    check_hash_seed(context.env.get("PYTHONHASHSEED", DEFAULT_HASH_SEED), remarks)
