"""Chooses the first port of the direct transfer between prefill and decode. An engine's ranks count up from it.

Mooncake's transport on Ascend takes ports at random among 1,000 for each die of the host, from 20000 on (vllm-ascend's
guide to disaggregation over several nodes). A rank whose port it has taken fails after the model has loaded.
"""

import itertools
import math
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, Remarks
from kvtierd_vllm.arguments import read_count, with_canonical_names
from kvtierd_vllm.hosts import RANK_OPTION, SIZE_OPTION, WORKER_OPTIONS

KV_PORT_PURPOSE: Final = (
    "KV transfer between prefill and decode"  # stored plans have the port under these words
)
_FIRST_RANDOM_PORT: Final = 20000
_RANDOM_PORTS_PER_DIE: Final = 1000
_LAST_PORT: Final = 65535
_PORTS_PER_ENGINE: Final = 100
_FIRST_MULTI_HOST_PORT: Final = 20001


def default_kv_port(context: EngineContext) -> int:
    """Returns the engine's earlier port, which a firewall may name, or else a free one above the random ports.

    An engine with ``nnodes`` above 1 gets a fixed port by its index.
    """
    if read_count(with_canonical_names(context.args), "nnodes", Remarks()) > 1:
        # Its parts need the same port, and this node does not know the others' earlier plans.
        return _FIRST_MULTI_HOST_PORT + _PORTS_PER_ENGINE * context.index
    earlier = {
        name: ports[KV_PORT_PURPOSE]
        for name, ports in context.earlier_ports.items()
        if KV_PORT_PURPOSE in ports
    }
    if context.name in earlier:
        return earlier[context.name]
    free_ports = (
        port
        for port in itertools.count(_mooncake_port_range(context).stop, _PORTS_PER_ENGINE)
        if all(abs(port - taken) >= _PORTS_PER_ENGINE for taken in earlier.values())
    )
    return next(itertools.islice(free_ports, context.index, None))


def count_ports_of_lower_ranks(args_by_name: Mapping[str, Any]) -> int:
    """Returns how far above ``kv_port`` an engine that is one data-parallel rank begins. Each worker takes a port."""
    rank = read_count(args_by_name, "data-parallel-rank", Remarks(), default=0, minimum=0)
    return rank * math.prod(read_count(args_by_name, name, Remarks()) for name in WORKER_OPTIONS)


def list_handover_ports(
    context: EngineContext, args_by_name: Mapping[str, Any], first: int
) -> tuple[int, ...]:
    """Returns the ports of all its workers, on whichever host those run."""
    names = WORKER_OPTIONS if RANK_OPTION in args_by_name else (*WORKER_OPTIONS, SIZE_OPTION)
    workers = math.prod(read_count(args_by_name, name, Remarks()) for name in names)
    return tuple(range(first, min(first + max(workers, len(context.devices)), _LAST_PORT + 1)))


def note_random_port(context: EngineContext, port: int, remarks: Remarks) -> None:
    """Adds a note if the port is among those that Mooncake's transport takes at random."""
    random_ports = _mooncake_port_range(context)
    if port in random_ports:
        remarks.note(
            "engine.kv-port",
            f"its kv_port {port} is among the ports {random_ports.start} to {random_ports[-1]} that Mooncake takes at"
            f" random, so a start can fail with 'Address already in use'. Write kv_port = {random_ports.stop} or more"
            f" under [engine.args.kv-transfer], {_PORTS_PER_ENGINE} apart for the engines of a host",
        )


def _mooncake_port_range(context: EngineContext) -> range:
    # A host with fewer dies than usual may still have the highest numbers.
    usual_dies = 16 if context.series == "A3" else 8
    dies = max(usual_dies, len(context.inventory.npus))
    return range(_FIRST_RANDOM_PORT, _FIRST_RANDOM_PORT + _RANDOM_PORTS_PER_DIE * dies)
