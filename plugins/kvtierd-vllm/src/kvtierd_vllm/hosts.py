"""Places an engine on its hosts, deriving only the options that the operator has not written.

An engine spans hosts by data parallelism, or with ``nnodes``. Its head has the API server and the others are headless,
unless a load balancer in front wants a server on each host. A node's place among the engine's nodes decides its rank.
"""

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, LogProbe, Readiness, Remarks, interface_env
from kvtierd_vllm.arguments import read_count

DEFAULT_RPC_PORT: Final = 13389  # of the practice guide
DEFAULT_MASTER_PORT: Final = 29501  # vLLM's
RPC_PORT_OPTION: Final = "data-parallel-rpc-port"
API_SERVERS_OPTION: Final = "api-server-count"
WORKER_OPTIONS: Final = ("tensor-parallel-size", "pipeline-parallel-size", "prefill-context-parallel-size")
SIZE_OPTION: Final = "data-parallel-size"
LOCAL_SIZE_OPTION: Final = "data-parallel-size-local"
HYBRID_OPTION: Final = "data-parallel-hybrid-lb"
MULTI_PORT_OPTION: Final = "data-parallel-multi-port-external-lb"
ADDRESS_OPTION: Final = "data-parallel-address"
RANK_OPTION: Final = "data-parallel-rank"
START_RANK_OPTION: Final = "data-parallel-start-rank"
# A follower's first line of output once it has done its part of the start.
_CORE_READY: Final = "init engine (profile, create kv cache, warmup model) took"  # vLLM 0.11 and later
_WORKERS_LAUNCHED: Final = "headless multiproc executor"


@dataclasses.dataclass(frozen=True, slots=True)
class PartPlacement:
    """This node's part of an engine: its workers, and the options, variables and ports that place it.

    Attributes:
        workers: The worker processes on it; ``None`` if Ray or a file of options decides that.
        ready_line: What a headless part logs when it is ready.
        handled: Options of the operator that ``argv`` has dealt with.
    """

    workers: int | None = 1
    spans_hosts: bool = False
    headless: bool = False
    ready_line: str = _CORE_READY
    argv: tuple[str, ...] = ()
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)
    ports: Mapping[str, int] = dataclasses.field(default_factory=dict)
    handled: frozenset[str] = frozenset()


def count_workers(args_by_name: Mapping[str, Any], remarks: Remarks) -> int | None:
    """Returns the number of workers on each host, which need a device each.

    Returns ``None`` with Ray, or with a ``config`` file and no parallel size. An invalid size adds a refusal.
    """
    per_rank = math.prod(read_count(args_by_name, name, remarks) for name in WORKER_OPTIONS)
    size = read_count(args_by_name, SIZE_OPTION, remarks)
    hosts = read_count(args_by_name, "nnodes", remarks)
    in_file = "config" in args_by_name and args_by_name.keys().isdisjoint({*WORKER_OPTIONS, SIZE_OPTION})
    if in_file or uses_ray(args_by_name):
        return None
    if hosts > 1:
        return max(1, per_rank * size // hosts)
    return per_rank * count_local_ranks(args_by_name, size, remarks)


def ray_spans_hosts(context: EngineContext, args_by_name: Mapping[str, Any]) -> bool:
    """Returns whether Ray starts workers on other hosts, for lack of devices here or for remote ranks."""
    if not uses_ray(args_by_name):
        return False
    per_rank = math.prod(read_count(args_by_name, name, Remarks()) for name in WORKER_OPTIONS)
    size = read_count(args_by_name, SIZE_OPTION, Remarks())
    local = count_local_ranks(args_by_name, size, Remarks())
    starts_remote_ranks = args_by_name.get("data-parallel-backend") == "ray" and local < size
    return starts_remote_ranks or per_rank * local > len(context.devices)


def uses_ray(args_by_name: Mapping[str, Any]) -> bool:
    return "ray" in (
        args_by_name.get("distributed-executor-backend"),
        args_by_name.get("data-parallel-backend"),
    )


def place_part(context: EngineContext, args_by_name: Mapping[str, Any], remarks: Remarks) -> PartPlacement:
    """Returns the placement of this node's part of the engine, and refuses inconsistent options.

    An engine spans its nodes with ``nnodes``, or when ``data-parallel-size`` is more than the ranks of one node;
    otherwise each node runs one of its own.
    """
    workers = count_workers(args_by_name, remarks)
    # A fresh Remarks() discards refusals, so that what count_workers has refused is not reported twice.
    size = read_count(args_by_name, SIZE_OPTION, Remarks())
    local = count_local_ranks(args_by_name, size, Remarks())
    if read_count(args_by_name, "nnodes", Remarks()) > 1:
        placement = _place_by_nnodes(context, args_by_name, size, remarks)
    elif size > local and args_by_name.get("data-parallel-backend") != "ray":
        placement = _place_by_data_parallelism(context, args_by_name, size, local, remarks)
    else:
        # Prefill and decode send KV to each other, over the nodes' links where they are on several.
        links = (
            _network_env(context, remarks) if context.role != "both" and len(context.addresses) > 1 else {}
        )
        # As words of their own, these two options would tell kvtierd that the engine spans hosts.
        joined = {
            name: f"--{name}={args_by_name[name]}"
            for name in (ADDRESS_OPTION, "node-rank")
            if name in args_by_name
        }
        return PartPlacement(workers, env=links, argv=tuple(joined.values()), handled=frozenset(joined))
    # A headless node has no API servers to count: vLLM refuses the option there.
    handled = placement.handled | ({API_SERVERS_OPTION} if placement.headless else set())
    env = _network_env(context, remarks) | {"OMP_PROC_BIND": "false", "OMP_NUM_THREADS": "10"}
    return dataclasses.replace(placement, workers=workers, spans_hosts=True, env=env, handled=handled)


def follower_readiness(placement: PartPlacement, deadline_seconds: float) -> Readiness:
    """Returns a readiness check that waits for the part's log line, since a headless part serves no HTTP."""
    return Readiness(probes=(LogProbe(contains=placement.ready_line),), deadline_seconds=deadline_seconds)


def has_one_server_per_rank(args_by_name: Mapping[str, Any]) -> bool:
    """Returns whether each data-parallel rank is a process with its own API server."""
    return RANK_OPTION in args_by_name or args_by_name.get("data-parallel-external-lb") is True


def _has_server_on_each_host(args_by_name: Mapping[str, Any]) -> bool:
    """Returns whether a load balancer in front of the engine wants an API server on each host."""
    switches = (HYBRID_OPTION, MULTI_PORT_OPTION)
    # vLLM takes a start rank without --headless for the hybrid mode.
    return (
        has_one_server_per_rank(args_by_name)
        or START_RANK_OPTION in args_by_name
        or any(args_by_name.get(s) is True for s in switches)
    )


def count_local_ranks(args_by_name: Mapping[str, Any], size: int, remarks: Remarks) -> int:
    """Returns the number of data-parallel ranks on each host, out of ``size`` in all."""
    default = 1 if has_one_server_per_rank(args_by_name) else size
    return read_count(args_by_name, LOCAL_SIZE_OPTION, remarks, default=default, minimum=0)


def _place_by_data_parallelism(
    context: EngineContext, args_by_name: Mapping[str, Any], size: int, local: int, remarks: Remarks
) -> PartPlacement:
    """Returns the placement of a part with ``local`` of ``size`` ranks. Refuses sizes that do not fit the nodes."""
    nodes = len(context.nodes) or 1
    per_rank = has_one_server_per_rank(args_by_name)
    rank_option = RANK_OPTION if per_rank else START_RANK_OPTION
    # With a rank or the head's address written, the other parts may be in other settings.
    if local * nodes != size and rank_option not in args_by_name and ADDRESS_OPTION not in args_by_name:
        remarks.refuse(
            "engine.data-parallel",
            f"data-parallel-size is {size}, but {nodes} node(s) with data-parallel-size-local {local} are {local * nodes}",
            f"make data-parallel-size the sum over the engine's nodes, or write {ADDRESS_OPTION} and {rank_option}",
        )
    rank = read_count(args_by_name, rank_option, remarks, default=context.node_index * local, minimum=0)
    derived = _headless_argv(args_by_name, is_follower=context.node_index > 0)
    if rank_option not in args_by_name and (rank or _has_server_on_each_host(args_by_name)):
        derived += [f"--{rank_option}", str(rank)]
    if ADDRESS_OPTION not in args_by_name:
        derived += [f"--{ADDRESS_OPTION}", _head_address(context, ADDRESS_OPTION, remarks)]
    port = _read_port(args_by_name, RPC_PORT_OPTION, DEFAULT_RPC_PORT, remarks)
    headless = "--headless" in derived
    return PartPlacement(
        headless=headless,
        argv=(*derived, f"--{RPC_PORT_OPTION}", str(port)),
        ports={} if headless or rank else {"data-parallel RPC": port},
        handled=frozenset({RPC_PORT_OPTION, "headless"}),
    )


def _place_by_nnodes(
    context: EngineContext, args_by_name: Mapping[str, Any], data_parallel_size: int, remarks: Remarks
) -> PartPlacement:
    """Returns the placement of a part under ``nnodes``. Refuses a number that does not fit the engine's nodes."""
    hosts = read_count(args_by_name, "nnodes", Remarks())
    rank = read_count(args_by_name, "node-rank", remarks, default=context.node_index, minimum=0)
    if (
        hosts != max(1, len(context.nodes))
        and "node-rank" not in args_by_name
        and "master-addr" not in args_by_name
    ):
        remarks.refuse(
            "engine.nodes",
            f"nnodes is {hosts}, but the engine runs on {max(1, len(context.nodes))} node(s)",
            "name its nodes in [[engine]] nodes, or write master-addr and node-rank",
        )
    # The host may have only workers of a data-parallel rank that begins on another host.
    only_workers = rank % max(1, hosts // data_parallel_size) > 0
    derived = _headless_argv(args_by_name, is_follower=rank > 0, only_workers=only_workers)
    if "node-rank" not in args_by_name:
        derived += ["--node-rank", str(rank)]
    if "master-addr" not in args_by_name:
        derived += ["--master-addr", _head_address(context, "master-addr", remarks)]
    port = _read_port(args_by_name, "master-port", DEFAULT_MASTER_PORT, remarks)
    return PartPlacement(
        headless="--headless" in derived,
        ready_line=_WORKERS_LAUNCHED if only_workers else _CORE_READY,
        argv=tuple(derived),
        ports={} if rank else {"rendezvous of its hosts": port},
        handled=frozenset({"headless"}),
    )


def _headless_argv(
    args_by_name: Mapping[str, Any], *, is_follower: bool, only_workers: bool = False
) -> list[str]:
    """Returns ``["--headless"]`` if this part runs no API server, else ``[]``.

    The operator's ``headless`` decides. Without it, a part with only workers is headless, and so is a follower unless a
    load balancer wants a server on each host.
    """
    derived = only_workers or (is_follower and not _has_server_on_each_host(args_by_name))
    # The operator's own headless, true or false, wins over the derived value.
    return ["--headless"] if args_by_name.get("headless", derived) is True else []


def _head_address(context: EngineContext, option: str, remarks: Remarks) -> str:
    """Returns the address of the engine's first node. An unknown address adds a refusal and gives ""."""
    head = context.nodes[0] if context.nodes else context.node
    if head not in context.addresses:
        remarks.refuse(
            "engine.head-address",
            f"the address of the engine's first node {head!r} is not known",
            f"name it among [cluster] peers, or write {option}",
        )
    return context.addresses.get(head, "")


def _network_env(context: EngineContext, remarks: Remarks) -> dict[str, str]:
    """Returns the variables that name the interface and address for traffic between the nodes."""
    env = interface_env(context, remarks)
    if context.node in context.addresses:
        env["HCCL_IF_IP"] = context.addresses[context.node]
    return env


def _read_port(args_by_name: Mapping[str, Any], option: str, default: int, remarks: Remarks) -> int:
    """Returns the option as a port. An invalid value adds a refusal and gives the default."""
    port = read_count(args_by_name, option, remarks, default=default)
    if port > 65535:
        remarks.refuse("engine.bad-argument", f"args.{option} is {port}, not a port")
        return default
    return port
