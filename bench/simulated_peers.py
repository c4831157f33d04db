"""The further nodes of a large cluster, all in one process: ``python -m bench.simulated_peers CA_DIRECTORY NAME...``.

Each has a real peer server, certificate, heartbeat and view stream, but no daemon: it answers what the master has
answered. A line on stdin makes them ask the master anew, and a line on stdout says that they have.
"""

import asyncio
import logging
import sys
from pathlib import Path

import structlog

from kvtierd import __version__
from kvtierd.cli.revisions.nodes import CLUSTER_FILE, ClusterNodes
from kvtierd.cluster.certificates.authority import CA_CERTIFICATE
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.leadership import LeadershipState, NodeRole
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.forwarding import ForwardedCall
from kvtierd.cluster.peers.heartbeat import HeartbeatSender
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.cluster.peers.server import RevisionHandlers, RpcHandlers
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.revisions.model import History, Offer, Progress, SignedRevision
from kvtierd.revisions.signature import verify_revision
from kvtierd.settings.cluster import ClusterSettings
from tests.support.nodes import from_toml

ASK_SECONDS = 60.0


class MasterMirror:
    """The master's last answers, which all simulated peers give as their own."""

    def __init__(self, cluster: ClusterSettings, ca: Path) -> None:
        self._cluster = cluster
        self._ca = ca
        self._facts = NodeFacts("", __version__)
        self._summary = NodeSummary()
        self._engines = b""
        self._preview: bytes | None = None
        self.handlers = RpcHandlers(
            summary=lambda: self._summary,
            forward=self._answer_forwarded,
            revisions=RevisionHandlers(self._answer_offer, self._answer_draft, self._answer_history),
        )

    def facts(self) -> NodeFacts:
        return self._facts

    async def refresh(self, network: PeerNetwork) -> None:
        master = self._cluster.master
        link = network.link(master)
        async with asyncio.timeout(ASK_SECONDS):
            while master not in (summaries := await network.heartbeat.ask_summaries(ASK_SECONDS)):
                await asyncio.sleep(1)  # a busy machine misses a heartbeat's deadline
        self._summary = summaries[master]
        assert link.facts is not None
        self._facts = link.facts
        engines = await link.forward(ForwardedCall("Engines", b""), ASK_SECONDS, waits=False)
        assert isinstance(engines, bytes), engines
        self._engines = engines

    async def _answer_forwarded(self, _sender: str, call: ForwardedCall) -> bytes:
        assert call.rpc == "Engines", call.rpc
        return self._engines

    async def _answer_offer(self, peer: str | None, data: bytes) -> bytes:
        """Tells a node that this peer is exactly as far, and kvtierctl that it has no revision."""
        if peer is None:
            return Progress().encode()
        return Offer.decode(data).model_copy(update={"signed": ()}).encode()

    async def _answer_draft(self, data: bytes) -> bytes:
        """Returns the master's preview of the first draft. The call blocks, so that only one peer makes it."""
        if self._preview is None:
            cluster = self._cluster
            draft = verify_revision(SignedRevision.decode(data), self._ca / CA_CERTIFICATE, cluster.name)
            only_master = [peer for peer in cluster.peers if peer.name == cluster.master]
            with ClusterNodes(cluster.model_copy(update={"peers": only_master}), self._ca, Path()) as nodes:
                self._preview = nodes.preview(draft)[cluster.master].encode()
        return self._preview

    async def _answer_history(self, _data: bytes) -> bytes:
        return History().encode()


def read_cluster(ca: Path, node: str) -> ClusterSettings:
    tls = {"ca": str(ca / CA_CERTIFICATE), "cert": str(ca / f"{node}.pem"), "key": str(ca / f"{node}.key")}
    return ClusterSettings.model_validate(
        from_toml((ca / CLUSTER_FILE).read_text())["cluster"] | {"tls": tls}
    )


async def serve(ca: Path, names: list[str]) -> None:
    mirror = MasterMirror(read_cluster(ca, names[0]), ca)
    async with asyncio.TaskGroup() as tasks:
        for name in names:
            cluster = read_cluster(ca, name)
            network = PeerNetwork(
                cluster, name, PeerTls(cluster), facts=mirror.facts, handlers=mirror.handlers
            )
            network.leadership = LeadershipState(NodeRole.FOLLOWER, 1, cluster.master)
            network.set_master_hint(cluster.master)
            # Heartbeats among themselves would fill this process with handshakes.
            to_master = {cluster.master: network.link(cluster.master)}
            network.heartbeat = HeartbeatSender(cluster.name, to_master, network.leader_cache, network.facts)
            tasks.create_task(network.run())
        while await asyncio.to_thread(sys.stdin.readline):
            await mirror.refresh(network)
            print("refreshed", flush=True)
        sys.exit()


if __name__ == "__main__":
    structlog.configure(
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
    )
    asyncio.run(serve(Path(sys.argv[1]), sys.argv[2:]))
