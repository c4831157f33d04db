"""Finds who shows the whole cluster: this host's daemon, or from the CA's directory any node."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Protocol

import typer

from kvtierd.cli.common import connect, explicit_socket, load_selected_settings, socket_path, warn
from kvtierd.control.v1 import control_pb2 as pb

if TYPE_CHECKING:
    from kvtierd.cli.revisions.nodes import ClusterNodes


OptionalCaOption = Annotated[
    Path | None,
    typer.Option(
        "--ca",
        metavar="DIR",
        help="Ask any node, with the ca.pem and ca.key there; default: this directory, if no daemon runs here.",
    ),
]


class ClusterReporter(Protocol):
    """The control calls that answer for all nodes."""

    def cluster_status(self) -> pb.ClusterStatusReply: ...

    def cluster_engines(self) -> pb.ClusterEnginesReply: ...


class _RemoteReporter:
    """Asks a node what its own kvtierctl would."""

    def __init__(self, nodes: ClusterNodes) -> None:
        self._nodes = nodes

    def cluster_status(self) -> pb.ClusterStatusReply:
        return self._ask("ClusterStatus", pb.ClusterStatusReply)

    def cluster_engines(self) -> pb.ClusterEnginesReply:
        return self._ask("ClusterEngines", pb.ClusterEnginesReply)

    def _ask[Reply: (pb.ClusterStatusReply, pb.ClusterEnginesReply)](
        self, rpc: str, reply_type: type[Reply]
    ) -> Reply:
        from kvtierd.control.client import SLOW_CALL_SECONDS
        from kvtierd.control.wire import parse_message

        answer = self._nodes.ask_about_cluster(rpc, SLOW_CALL_SECONDS[rpc])
        reply: Reply = parse_message(reply_type.DESCRIPTOR, answer)
        return reply


@contextlib.contextmanager
def connect_to_cluster(
    settings: Path | None, socket: Path | None, ca: Path | None
) -> Iterator[ClusterReporter]:
    """Yields this host's daemon, unless ``ca`` is given or only the working directory's CA can reach a node."""
    if ca is None and not _is_only_ca_here(settings, socket):
        with connect(settings, socket) as client:
            yield client
        return
    from kvtierd.cli.revisions.nodes import ClusterNodes, find_cluster_file

    if socket is not None:
        warn("--socket has no effect with --ca")
    directory = ca or Path()
    file = find_cluster_file(settings, directory)
    with ClusterNodes(load_selected_settings(file).cluster, directory, file) as nodes:
        yield _RemoteReporter(nodes)


def _is_only_ca_here(settings: Path | None, socket: Path | None) -> bool:
    """Returns whether the working directory has a CA's key, and no daemon is named or within reach."""
    if explicit_socket(socket) is not None or os.access(socket_path(settings, socket), os.F_OK):
        return False
    from kvtierd.cluster.certificates.authority import CA_KEY

    return os.access(CA_KEY, os.F_OK)
