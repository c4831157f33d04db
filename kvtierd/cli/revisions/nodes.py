"""Calls the nodes of a cluster from the CA's directory, on a machine that need not be one of them."""

import contextlib
import statistics
from collections.abc import Collection
from pathlib import Path
from typing import Self

import grpc

from kvtierd.cli.common import settings_path
from kvtierd.cluster.certificates.authority import CA_CERTIFICATE, CertificateAuthority
from kvtierd.cluster.peers.link import append_piece, body_of, describe_failed_revision_call
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.cluster.v1 import peers_pb2_grpc
from kvtierd.endpoint.peers.names import certificate_names
from kvtierd.errors import ClusterError, UsageError
from kvtierd.revisions.model import (
    MAX_NUMBER,
    ClusterRevision,
    History,
    HistoryQuery,
    JsonMessage,
    Offer,
    Preview,
    Progress,
    SignedRevision,
)
from kvtierd.revisions.proposal import Head
from kvtierd.revisions.signature import sign_revision, verify_revision
from kvtierd.settings.cluster import ClusterSettings

CALL_SECONDS = 5.0
PREVIEW_SECONDS = 330.0  # a little more than a node gives its planner
CLUSTER_FILE = "kvtierd.toml"
ONLY_ASKS = Offer(number=MAX_NUMBER)  # no node has a newer revision to send


def find_cluster_file(settings: Path | None, ca: Path) -> Path:
    """Returns the file that an option names, else the copy in the CA's directory, else this host's own."""
    file, is_explicit = settings_path(settings)
    return (file if is_explicit or not (ca / CLUSTER_FILE).exists() else ca / CLUSTER_FILE).absolute()


class ClusterNodes:
    """The peers of these settings. Use as a context manager.

    Attributes:
        silent: Why each node has not answered its last call.
    """

    def __init__(self, cluster: ClusterSettings, ca: Path, file: Path) -> None:
        if not cluster.peers or cluster.insecure:
            raise UsageError(
                f"{file} describes no cluster with TLS, and only its CA can sign a revision or call its nodes",
                hint="run it in the CA's directory; without a CA, use kvtierctl status and apply on each host",
            )
        self.silent: dict[str, ClusterError] = {}
        self.name = cluster.name
        self._spokesman: str | None = None  # the node that has last answered for the whole cluster
        self._ca_file = ca / CA_CERTIFICATE
        self._authority = CertificateAuthority.load(ca)
        own = self._authority.issue_to_operator(cluster.name)
        credentials = grpc.ssl_channel_credentials(
            self._ca_file.read_bytes(), own.key_pem, own.certificate_pem
        )
        self._channels = {}
        for peer in cluster.peers:
            host = f"[{peer.address}]" if ":" in peer.address else peer.address
            options = (
                ("grpc.enable_http_proxy", 0),
                ("grpc.max_reconnect_backoff_ms", 2000),
                ("grpc.ssl_target_name_override", certificate_names(peer.name, cluster.name)[1]),
            )
            self._channels[peer.name] = grpc.secure_channel(f"{host}:{cluster.port}", credentials, options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for channel in self._channels.values():
            channel.close()

    @property
    def answering(self) -> list[str]:
        return [name for name in self._channels if name not in self.silent]

    def find_head(self) -> Head:
        """Asks all nodes for their newest revision. Raises ``ClusterError`` if none answers."""
        answers = self.ask_progress(self._channels)
        for name, progress in sorted(answers.items(), key=lambda answer: -answer[1].number):
            if progress.number and (revision := self._fetch_from(name, progress.number)):
                holders = tuple(each for each in answers.values() if each.number == revision.number)
                return Head(revision.number, revision, holders)
        # Unproven numbers: by the median, no single node can use them all up.
        return Head(statistics.median_low(progress.number for progress in answers.values()))

    def ask_progress(self, names: Collection[str]) -> dict[str, Progress]:
        """Returns how far these nodes see the newest revision. Raises ``ClusterError`` if none answers."""
        return self._call(names, "ExchangeRevision", ONLY_ASKS, Progress)

    def preview(self, draft: ClusterRevision) -> dict[str, Preview]:
        """Returns what the draft would do on each node that answers. Raises ``ClusterError`` if none does."""
        signed = sign_revision(draft, self._authority.sign)
        return self._call(self.answering, "PreviewRevision", signed, Preview, PREVIEW_SECONDS)

    def sign(self, revision: ClusterRevision) -> SignedRevision:
        return sign_revision(revision, self._authority.sign)

    def hand_over(self, signed: SignedRevision) -> None:
        """Gives the revision to the nodes that answer, of which one is enough. Raises ``ClusterError`` if none takes it."""
        offer = Offer(number=MAX_NUMBER, signed=(signed,))
        answers = self._call(self.answering, "ExchangeRevision", offer, Progress)
        if not any(signed.id in progress.held for progress in answers.values()):
            raise ClusterError(
                "nothing was changed: somebody else has signed a revision meanwhile",
                hint="kvtierctl history --cluster shows it; take its changes into your copy, and apply again",
                code="revision.superseded",
            )

    def ask_histories(self) -> dict[str, History]:
        return self._call(self._channels, "RevisionHistory", HistoryQuery(), History)

    def ask_about_cluster(self, rpc: str, seconds: float) -> bytes:
        """Has the first node that can answer a control call without arguments, and returns the serialized reply.

        Raises ``ClusterError`` if none can.
        """
        if self._spokesman is not None:
            # So that a refresh does not wait for the silent nodes again. If this one has gone, another is found.
            with contextlib.suppress(ClusterError):
                return self._forward_to(self._spokesman, rpc, seconds)
        errors = []
        for name in self.ask_progress(self._channels):
            try:
                reply = self._forward_to(name, rpc, seconds)
            except ClusterError as error:
                errors.append(error)
            else:
                self._spokesman = name
                return reply
        raise errors[0]

    def _forward_to(self, name: str, rpc: str, seconds: float) -> bytes:
        """Returns the reply of a node that has admitted this machine before. Raises ``ClusterError``."""
        stub = peers_pb2_grpc.PeersStub(self._channels[name])  # type: ignore[no-untyped-call]
        reply = bytearray()
        try:
            for piece in stub.Forward(pb.PeerForwardRequest(cluster=self.name, rpc=rpc), timeout=seconds):
                if failure := append_piece(reply, piece):
                    raise failure
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.PERMISSION_DENIED:
                raise ClusterError(
                    f"{name} shows the cluster only to its own kvtierctl",
                    why="its kvtierd is older than 0.8.0",
                    hint="run the command on a node, or upgrade one",
                    code="control.unsupported",
                ) from None
            cause = describe_failed_revision_call(name, error, seconds)
            raise ClusterError(
                f"{name} has not answered", why=cause.message, hint="try again", code=cause.stable_code
            ) from None
        return bytes(reply)

    def fetch(self, number: int) -> ClusterRevision | None:
        """Returns the revision with this number from the first node that keeps it."""
        return next(filter(None, (self._fetch_from(name, number) for name in self.answering)), None)

    def _fetch_from(self, name: str, number: int) -> ClusterRevision | None:
        """Returns the node's revision with this number; ``None`` unless this CA has signed it as that."""
        with contextlib.suppress(ClusterError):
            signed = self._call([name], "RevisionHistory", HistoryQuery(number=number), History)[name].signed
            revision = verify_revision(signed, self._ca_file, self.name) if signed else None
            if revision is not None and revision.number == number:
                return revision
        return None

    def _call[M: JsonMessage](
        self,
        names: Collection[str],
        method: str,
        body: JsonMessage,
        reply: type[M],
        seconds: float = CALL_SECONDS,
    ) -> dict[str, M]:
        """Calls these nodes at once and returns their answers. Raises ``ClusterError`` if there is none."""
        request = pb.RevisionRequest(cluster=self.name, body=body.encode())
        stubs = {name: peers_pb2_grpc.PeersStub(self._channels[name]) for name in names}  # type: ignore[no-untyped-call]
        calls = {name: getattr(stub, method).future(request, timeout=seconds) for name, stub in stubs.items()}
        answers = {}
        for name, call in calls.items():
            try:
                answers[name] = reply.decode(body_of(call.result()))
                self.silent.pop(name, None)
            except grpc.RpcError as error:
                self.silent[name] = describe_failed_revision_call(name, error, seconds)
            except ClusterError as error:
                self.silent[name] = error
        if not answers:
            causes = [f"{name}: {self.silent[name].message_with_reason()}" for name in list(names)[:3]]
            raise ClusterError(
                f"no node of cluster {self.name} answers",
                why="; ".join(causes),
                hint="this machine needs the cluster's present CA, and must reach [cluster] port on a node",
                code="revision.no-node",
            )
        return answers
