"""What a daemon is given to reach its host, its peers and its operator."""

import dataclasses
import random
from collections.abc import Callable, Mapping
from pathlib import Path

import grpc

from kvtierd.cluster.certificates.tls import GrpcApi
from kvtierd.control.handlers import Handler
from kvtierd.control.server import AdmitOperator, ControlServer
from kvtierd.host.view import HostView
from kvtierd.plugins import PluginSet, load_plugins


@dataclasses.dataclass(frozen=True, slots=True)
class HostAccess:
    """The daemon's replaceable means of reaching its host, peers and operator.

    The defaults are the real host. A simulation gives others, beside its backend, clock and ``system_calls``.

    Attributes:
        view: Reads the host's memory, cards and disks, and runs the purge.
        grpc_api: Makes the server and the channels of the peer network.
        control_server: Makes the server of the control socket.
        rng: Spreads the delays of restarts.
        checks_before_starts: Whether doctor's checks may block a start, or refuse a change.
        filters_ports: Whether the daemon keeps a table in the packet filter.
        owns_process: Whether the daemon is alone in its process, and so may tune the garbage collector.
    """

    view: HostView = dataclasses.field(default_factory=HostView)
    load_plugins: Callable[[], PluginSet] = load_plugins
    grpc_api: GrpcApi = grpc.aio
    control_server: Callable[[Mapping[str, Handler], Path, AdmitOperator], ControlServer] = ControlServer
    rng: random.Random = dataclasses.field(default_factory=random.Random)
    checks_before_starts: bool = True
    filters_ports: bool = True
    owns_process: bool = True
