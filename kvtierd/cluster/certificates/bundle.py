"""A node's bundle: one file with its settings, certificate and key, and the checks before it is installed."""

import concurrent.futures
import contextlib
import stat
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field

from kvtierd.base.accounts import find_operators_gid
from kvtierd.base.files import write_atomic
from kvtierd.base.state_file import StateFile, StateFormat
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.certificates.validation import (
    PEER_TIMEOUT_SECONDS,
    find_certificate_problems,
    probe_tls_trust,
    resolve_node_name,
)
from kvtierd.errors import ClusterError, StateError
from kvtierd.settings import Settings
from kvtierd.settings.cluster import ClusterSettings, PeerSettings, TlsSettings
from kvtierd.settings.sources import drop_ins

_MAKE_BUNDLE_HINT = "make one with kvtierctl certs bundle, where the CA is"
NODE_BUNDLE = StateFormat(
    "*.bundle", holds="a node's settings, certificate and key", when_lost=_MAKE_BUNDLE_HINT
)


class NodeBundle(BaseModel):
    """The files that one node needs to join a cluster.

    ``ca``, ``certificate`` and ``key`` are PEM; ``settings`` is ``None`` in a bundle without settings.

    ``private`` names the drop-ins that the group kvtierd could not read, and has "" for the settings file itself.
    """

    cluster: str
    node: str
    ca: str
    certificate: str
    key: str = Field(repr=False)
    settings: str | None = None
    drop_ins: dict[Annotated[str, Field(pattern=r"^[^./\x00][^/\x00]*\.toml$")], str] = {}
    private: tuple[str, ...] = ()

    @classmethod
    def read(cls, file: Path) -> NodeBundle:
        """Reads a bundle file. Raises ``ClusterError`` (``bundle.unreadable``), or ``StateError`` if access is denied."""
        if file.is_dir():
            hint = "name this node's file, NAME.bundle, which kvtierctl certs bundle has written"
            raise ClusterError(f"{file} is a directory", hint=hint, code="bundle.unreadable")
        try:
            bundle = StateFile(file, NODE_BUNDLE).read(cls.model_validate)
        except StateError as error:
            if error.stable_code != "state.damaged":
                raise
            raise ClusterError(
                f"{file} is not a node's bundle, or not all of one",
                hint=_MAKE_BUNDLE_HINT,
                code="bundle.unreadable",
            ) from None
        if bundle is None:
            raise ClusterError(f"there is no file {file}", hint=_MAKE_BUNDLE_HINT, code="bundle.unreadable")
        return bundle

    def write(self, file: Path) -> None:
        """Writes the bundle with mode 0600. Raises ``StateError``."""
        StateFile(file, NODE_BUNDLE).write(self.model_dump())

    def add_settings(self, file: Path, address: str, *, of_this_machine: bool) -> list[str]:
        """Stores the text of the settings file and its drop-ins in the bundle, without validating the settings.

        Stores nothing, and returns an empty list, if ``[node]`` has another name or another address than ``address``.
        Raises ``TOMLDecodeError`` for text that is not TOML.

        A drop-in with engines or ``[node]``, and without ``[cluster]``, is left out unless ``of_this_machine``.

        Returns:
            The drop-ins that were left out, because they are meant for this machine only.
        """
        # The name "" stands for the settings file. It comes first, so that the drop-ins override its ``[node]``.
        sources = {"": file} | {path.name: path for path in drop_ins(file)}
        texts = {name: path.read_text(encoding="utf-8-sig") for name, path in sources.items()}
        left_out = []
        node = dict[str, str]()
        for name, text in texts.items():
            tables = tomllib.loads(text)
            is_drop_in = name != ""
            host_specific = bool(tables.keys() & {"engine", "node"}) and "cluster" not in tables
            if is_drop_in and host_specific and not of_this_machine:
                left_out.append(name)
            else:
                node |= tables.get("node", {})
        if node.get("name", self.node) != self.node or node.get("address", address) != address:
            return []
        texts = {name: text for name, text in texts.items() if name not in left_out}
        self.private = tuple(name for name in texts if not can_operators_read(sources[name]))
        self.settings = texts.pop("")
        self.drop_ins = texts
        return left_out

    def check(self, settings: Settings, *, ask_peers: bool) -> list[str]:
        """Raises unless the bundle is valid for this node and, with ``ask_peers``, every peer that answers trusts it.

        Changes nothing.

        Returns:
            The peers that answered and trust it.

        Raises:
            ClusterError: ``bundle.other-cluster``, ``bundle.other-node``, ``bundle.invalid``, ``bundle.not-trusted``.
        """
        cluster = settings.cluster
        node = resolve_node_name(settings)
        self.check_cluster(settings)
        if node != self.node:
            raise ClusterError(
                f"this is the bundle of {self.node}, and this host is {node}; nothing was changed",
                why="a host is the peer whose address it has, unless [node] name says otherwise",
                hint="copy this host's own bundle here, or correct its address in [cluster] peers",
                code="bundle.other-node",
            )
        with self._stage_tls_files() as tls:
            staged = settings.model_copy(update={"cluster": cluster.model_copy(update={"tls": tls})})
            if wrong := [
                problem for problem in find_certificate_problems(staged, node=node) if problem.fatal
            ]:
                why = wrong[0].message.replace(tls.cert, "its certificate").replace(tls.ca, "its CA")
                raise ClusterError(
                    "the bundle cannot be used; nothing was changed",
                    why=why.replace(tls.key, "its key"),
                    hint=_MAKE_BUNDLE_HINT,
                    code="bundle.invalid",
                )
            peers = [peer for peer in cluster.peers if peer.name != node and ask_peers]
            with concurrent.futures.ThreadPoolExecutor(32) as threads:
                answers = list(threads.map(lambda peer: _probe_peer_trust(staged.cluster, peer), peers))
        # An answer is the reason for distrust, "" for trust, or ``None`` from a peer that was not reached.
        if refusals := [f"{peer.name}: {why}" for peer, why in zip(peers, answers, strict=True) if why]:
            raise ClusterError(
                "with this bundle the node would be cut off; nothing was changed",
                why="; ".join(refusals),
                hint="make it with the cluster's CA. To move to a new CA, all nodes first need a bundle made with"
                " --trust; if the old CA is lost or has expired, use kvtierctl certs install --force on every node",
                code="bundle.not-trusted",
            )
        return [peer.name for peer, why in zip(peers, answers, strict=True) if why is not None]

    def check_cluster(self, settings: Settings) -> None:
        """Raises ``ClusterError`` (``bundle.other-cluster``) if the settings are those of another cluster, or of none."""
        cluster = settings.cluster
        if cluster.mode == "standalone" or cluster.name != self.cluster:
            member = "no cluster" if cluster.mode == "standalone" else f"cluster {cluster.name}"
            raise ClusterError(
                f"the bundle is of cluster {self.cluster}, and this host is in {member}; nothing was changed",
                hint="kvtierctl join --force replaces this host's settings by the bundle's",
                code="bundle.other-cluster",
            )

    def install_certificates(self, tls: TlsSettings) -> None:
        """Replaces the CA, private key and certificate files, which keep their owners.

        A daemon that reads between the writes keeps its old certificate.

        Raises:
            StateError: they cannot be written.
        """
        for name, text, mode in (
            (tls.ca, self.ca, 0o644),
            (tls.key, self.key, 0o600),
            (tls.cert, self.certificate, 0o644),
        ):
            old = Path(name).stat() if Path(name).exists() else None
            write_atomic(name, text.encode(), mode=mode, owner=old and (old.st_uid, old.st_gid))

    @contextlib.contextmanager
    def _stage_tls_files(self) -> Iterator[TlsSettings]:
        """Writes the three PEM files to a private temporary directory and yields their paths.

        OpenSSL reads only files.
        """
        with tempfile.TemporaryDirectory(prefix="kvtierd-bundle-") as directory:
            tls = TlsSettings(
                ca=f"{directory}/ca.pem", cert=f"{directory}/node.pem", key=f"{directory}/node.key"
            )
            self.install_certificates(tls)
            yield tls


def can_operators_read(file: Path) -> bool:
    """Returns whether the file's mode lets the group kvtierd read it, as its group or as other users."""
    status = file.stat()
    permission = stat.S_IRGRP if status.st_gid == find_operators_gid() else stat.S_IROTH
    return bool(status.st_mode & permission)


def _probe_peer_trust(cluster: ClusterSettings, peer: PeerSettings) -> str | None:
    """Connects to the peer and returns "" for mutual trust, the reason for distrust, or ``None`` for no answer.

    A health check comes first; the bare handshake of ``probe_tls_trust`` is needed only to explain a failure.
    """
    if not cluster.insecure and PeerTls(cluster).probe_health(peer.name, PEER_TIMEOUT_SECONDS):
        return ""
    return probe_tls_trust(cluster, peer)
