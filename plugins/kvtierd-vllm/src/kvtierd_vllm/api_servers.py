"""How many API servers a vLLM runs. ``vllm serve`` can run several; the API server's own module always runs one."""

from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import Remarks
from kvtierd_vllm.arguments import read_count
from kvtierd_vllm.hosts import API_SERVERS_OPTION, MULTI_PORT_OPTION, has_one_server_per_rank

_LORA_UPDATES: Final = "VLLM_ALLOW_RUNTIME_LORA_UPDATING"  # vllm serve refuses it with several servers


def default_api_servers(args_by_name: Mapping[str, Any], env: Mapping[str, str]) -> int:
    """Returns how many API servers ``vllm serve`` runs by default on one host: usually one per data-parallel rank.

    The result ignores ``api-server-count`` and the version, although vLLM 0.13 always runs one.
    """
    has_only_one = (
        has_one_server_per_rank(args_by_name)
        or args_by_name.get(MULTI_PORT_OPTION)
        or args_by_name.get("enable-elastic-ep")
        or has_rust_frontend(env)
        or _loads_adapters_at_run_time(env)
    )
    if has_only_one:
        return 1
    is_hybrid = args_by_name.get("data-parallel-hybrid-lb") or "data-parallel-start-rank" in args_by_name
    return read_count(
        args_by_name, "data-parallel-size-local" if is_hybrid else "data-parallel-size", Remarks()
    )


def decide_vllm_serve(args_by_name: Mapping[str, Any], env: Mapping[str, str], remarks: Remarks) -> bool:
    """Returns whether the engine must start as ``vllm serve``, because its options ask for several API servers.

    The multi-port load balancer asks for several too. A count above one gives False if adapters may be loaded at run
    time. Adds a note if the engine gets fewer servers than one might expect.
    """
    wants_several = read_count(args_by_name, API_SERVERS_OPTION, Remarks()) > 1
    if wants_several and _loads_adapters_at_run_time(env):
        remarks.note("engine.api-servers", f"it runs one API server, since {_LORA_UPDATES} allows no more")
        return False
    default = default_api_servers(args_by_name, env)
    if default > 1 and API_SERVERS_OPTION not in args_by_name:
        remarks.note(
            "engine.api-servers",
            f"it runs one API server; for one per data-parallel rank, write {API_SERVERS_OPTION} = {default} in args",
        )
    return wants_several or args_by_name.get(MULTI_PORT_OPTION) is True


def has_rust_frontend(env: Mapping[str, str]) -> bool:
    return _is_variable_true(env, "VLLM_USE_RUST_FRONTEND")


def _loads_adapters_at_run_time(env: Mapping[str, str]) -> bool:
    return _is_variable_true(env, _LORA_UPDATES)


def _is_variable_true(env: Mapping[str, str], variable: str) -> bool:
    return env.get(variable, "").strip().lower() in {"1", "true"}
