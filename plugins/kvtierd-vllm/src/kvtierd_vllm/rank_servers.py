"""Gives each data-parallel rank on a host an HTTP server of its own, so that a gateway can choose among them.

vLLM does that with one option, for a model with experts. The ranks' ports count up from the engine's, and a supervising
process ends all ranks when one ends.
"""

from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, Remarks
from kvtierd_vllm.arguments import canonical_name, read_count, with_canonical_names
from kvtierd_vllm.forms import parse_release
from kvtierd_vllm.hosts import (
    ADDRESS_OPTION,
    API_SERVERS_OPTION,
    DEFAULT_RPC_PORT,
    HYBRID_OPTION,
    LOCAL_SIZE_OPTION,
    MULTI_PORT_OPTION,
    RANK_OPTION,
    RPC_PORT_OPTION,
    SIZE_OPTION,
    START_RANK_OPTION,
    count_local_ranks,
    uses_ray,
)

SUPERVISOR_PORT_OPTION: Final = "data-parallel-supervisor-port"
VLLM_RPC_PORT: Final = 29550
_VLLM_SUPERVISOR_PORT: Final = 9256
_VLLM_HTTP_PORT: Final = 8000
_MAX_LOCAL_RANKS: Final = 256
_PREFILL_CONTEXT_OPTION: Final = "prefill-context-parallel-size"
_PORTS_WITH_PREFILL_CONTEXT_SINCE: Final = (0, 35)


def with_rank_servers(context: EngineContext, remarks: Remarks) -> EngineContext:
    """Returns the context with args that give each rank a port, if that is wanted and can be had.

    It is wanted if the operator has written vLLM's option or ``[gateway] route_to_ranks``. A note says why it is not had.
    """
    args_by_name = with_canonical_names(context.args)
    size, local = _count_ranks(args_by_name)
    is_written = MULTI_PORT_OPTION in args_by_name
    is_wanted = args_by_name.get(MULTI_PORT_OPTION, context.route_to_ranks) is True
    if not is_wanted or local < 2:
        return context
    if why := _why_not_in_this_version(context, args_by_name):
        _note_one_port(context, local, why, remarks)
        # With the hybrid mode, each host of the engine still has a server.
        instead = {HYBRID_OPTION: True} if is_written and size > local else {}
        return _with_args(context, instead, without={MULTI_PORT_OPTION, SUPERVISOR_PORT_OPTION})
    if is_written:
        return context
    if obstacle := _find_obstacle(context, args_by_name):
        _note_one_port(context, local, obstacle, remarks)
        return context
    offset = _port_offset(context.port)
    defaults = {LOCAL_SIZE_OPTION: local, SUPERVISOR_PORT_OPTION: _VLLM_SUPERVISOR_PORT + offset}
    if size == local:
        defaults[RPC_PORT_OPTION] = DEFAULT_RPC_PORT + offset
    added = {name: value for name, value in defaults.items() if name not in args_by_name}
    return _with_args(context, {MULTI_PORT_OPTION: True, **added}, without={API_SERVERS_OPTION})


def _why_not_in_this_version(context: EngineContext, args_by_name: Mapping[str, Any]) -> str | None:
    """Returns why this version of the engine cannot give each rank a port, or ``None``."""
    if context.profile.has(MULTI_PORT_OPTION) is False:
        return "this version has no port for each rank"
    release = parse_release(context.version)
    splits_prefill = (
        read_count(context.file_args | dict(args_by_name), _PREFILL_CONTEXT_OPTION, Remarks()) > 1
    )
    if splits_prefill and release is not None and release < _PORTS_WITH_PREFILL_CONTEXT_SINCE:
        return f"before 0.35, a rank with its own port gets too few devices for {_PREFILL_CONTEXT_OPTION}"
    return None


def _port_offset(http_port: int) -> int:
    """Returns by how much an engine's further ports are moved, since vLLM's defaults are the same for all of a host."""
    return (http_port - _VLLM_HTTP_PORT) % 10_000


def _find_obstacle(context: EngineContext, args_by_name: Mapping[str, Any]) -> str:
    """Returns why kvtierd cannot turn the ranks' ports on by itself, and what to do; "" if it can."""
    size, local = _count_ranks(args_by_name)
    if not (context.model_cache.has_experts or args_by_name.get("enable-expert-parallel")):
        return (
            "vLLM has a port for each rank only for a model with experts, and its config.json shows none;"
            " run the ranks as engines of their own"
        )
    if uses_ray(args_by_name) or read_count(args_by_name, "nnodes", Remarks()) > 1 or size % local:
        return "vLLM has a port for each rank only without Ray and nnodes, and with equally many ranks on all hosts"
    placing_options = {ADDRESS_OPTION, START_RANK_OPTION, "headless"} if size > local else set()
    if args_by_name.get(HYBRID_OPTION) or placing_options & args_by_name.keys():
        # The other parts may be in other settings, and all must have the same mode.
        return (
            f"its args place its parts; write {MULTI_PORT_OPTION} = true in those of each part,"
            f" and remove headless, {HYBRID_OPTION} and {API_SERVERS_OPTION}"
        )
    return ""


def _note_one_port(context: EngineContext, local: int, why: str, remarks: Remarks) -> None:
    remarks.note(
        "engine.one-port",
        f"its {local} ranks share port {context.port}, so no gateway can choose among them: {why}",
    )


def _with_args(context: EngineContext, added: Mapping[str, Any], *, without: set[str]) -> EngineContext:
    kept = {key: value for key, value in context.args.items() if canonical_name(key) not in without}
    return context.model_copy(update={"args": {**kept, **added}})


def _count_ranks(args_by_name: Mapping[str, Any]) -> tuple[int, int]:
    """Returns the number of data-parallel ranks in all, and on this host."""
    size = read_count(args_by_name, SIZE_OPTION, Remarks())
    return size, count_local_ranks(args_by_name, size, Remarks())


def list_rank_ports(context: EngineContext) -> dict[int, int]:
    """Returns the HTTP port of each rank on this host; empty unless each has its own."""
    args_by_name = with_canonical_names(context.args)
    if args_by_name.get(MULTI_PORT_OPTION) is not True:
        return {}
    size, local = _count_ranks(args_by_name)
    derived_rank = context.node_index * local if size > local else 0
    first_rank = read_count(args_by_name, START_RANK_OPTION, Remarks(), default=derived_rank, minimum=0)
    return {first_rank + number: context.port + number for number in range(min(local, _MAX_LOCAL_RANKS))}


def list_supervisor_ports(context: EngineContext) -> dict[str, int]:
    """Returns the further ports that a server for each rank brings, by purpose. The purposes name the options."""
    if not list_rank_ports(context):
        return {}
    args_by_name = with_canonical_names(context.args)
    size, local = _count_ranks(args_by_name)
    defaults = {SUPERVISOR_PORT_OPTION: _VLLM_SUPERVISOR_PORT}
    if size == local:  # else it is among the ports of the part's placement
        defaults[RPC_PORT_OPTION] = VLLM_RPC_PORT
    return {name: read_count(args_by_name, name, Remarks(), default=port) for name, port in defaults.items()}


def identify_whole_engine(args_by_name: Mapping[str, Any]) -> str:
    """Returns where the ranks of an engine meet, if the args start a single one of them; else ""."""
    if RANK_OPTION not in args_by_name:
        return ""
    return " ".join(
        str(args_by_name.get(name, "")) for name in (ADDRESS_OPTION, RPC_PORT_OPTION, SIZE_OPTION)
    )


def join_ranks(args: dict[str, Any], local: int, http_port: object) -> None:
    """Changes the args of one rank into those of an engine with that rank and the following, ``local`` in all."""
    size = read_count(args, SIZE_OPTION, Remarks())
    first_rank = args.pop(RANK_OPTION)
    args.pop("data-parallel-external-lb", None)
    args[LOCAL_SIZE_OPTION] = local
    if size > local:
        args[START_RANK_OPTION] = first_rank
    if size % local:  # vLLM has a port for each rank only with equally many ranks on all hosts
        args[HYBRID_OPTION] = True
        return
    args[MULTI_PORT_OPTION] = True
    if isinstance(http_port, int) and (offset := _port_offset(http_port)):
        args[SUPERVISOR_PORT_OPTION] = _VLLM_SUPERVISOR_PORT + offset
