"""The [cluster] section: mode, peers, certificates and etcd."""

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from kvtierd.base.frozen import computed_once
from kvtierd.settings.section import AbsolutePath, Duration, Port, Section, UnitName


class PeerSettings(Section):
    """[[cluster.peers]]: one node of the cluster."""

    name: UnitName = Field(description="node name", examples=["host-a"])
    address: str = Field(description="address of the node", examples=["10.0.0.1"])
    voter: bool = Field(True, description="takes part in elections (mode lease)")
    witness: bool = Field(False, description="only votes: a machine without NPUs and MemCache")

    @model_validator(mode="after")
    def _check_address_and_witness(self) -> Self:
        """Raises ``ValueError`` for an address that is empty or has blanks, and for a witness that is no voter."""
        if not self.address or any(c.isspace() for c in self.address):
            raise ValueError(f"{self.address!r} is not an address")
        if self.witness and not self.voter:
            raise ValueError("a witness that is no voter does nothing; leave it out")
        return self


class TlsSettings(Section):
    """[cluster] tls: this node's certificate; kvtierctl certs makes them."""

    ca: AbsolutePath = Field(
        "/etc/kvtierd/tls/ca.pem", description="CA certificate that signs the certificates of all nodes"
    )
    cert: AbsolutePath = Field("/etc/kvtierd/tls/node.pem", description="this node's certificate")
    key: AbsolutePath = Field(
        "/etc/kvtierd/tls/node.key", description="private key of the certificate, readable by root only"
    )


class EtcdTlsSettings(Section):
    """[cluster.etcd] tls: certificates for etcd. Without this table TLS is off, which is meant for loopback.

    With authentication enabled, etcd uses the certificate's common name as the user name.
    """

    ca: AbsolutePath = Field(
        "/etc/kvtierd/tls/etcd-ca.pem",
        description="CA certificate that signs the certificates of the etcd members",
    )
    cert: AbsolutePath = Field("/etc/kvtierd/tls/etcd.pem", description="this node's certificate as a client")
    key: AbsolutePath = Field(
        "/etc/kvtierd/tls/etcd.key",
        description="private key of the client certificate, readable by root only",
    )


class EtcdSettings(Section):
    """[cluster] etcd: an etcd that you run, for mode etcd."""

    endpoints: tuple[str, ...] = Field(
        (), description="host:port of each etcd member", examples=[["10.0.0.1:2379", "10.0.0.2:2379"]]
    )
    prefix: str = Field("/kvtierd", description="key prefix; kvtierd writes under PREFIX/CLUSTER_NAME/")
    tls: EtcdTlsSettings | None = Field(None, description="certificates for etcd; default: no TLS")

    @model_validator(mode="after")
    def _check_endpoints_and_prefix(self) -> Self:
        """Raises ``ValueError`` unless the endpoints are distinct HOST:PORT pairs and the prefix begins with /."""
        for endpoint in self.endpoints:
            host, _, port = endpoint.rpartition(":")
            if not host or "/" in host or not port.isdecimal() or not 0 < int(port) < 65536:
                raise ValueError(
                    f"{endpoint!r} is not HOST:PORT (without http://; the table tls enables TLS)"
                )
        if len(set(self.endpoints)) != len(self.endpoints):
            raise ValueError("an endpoint is given twice")
        if not self.prefix.startswith("/"):
            raise ValueError(f"prefix {self.prefix!r} does not begin with /")
        return self


class ClusterSettings(Section):
    """[cluster]: several hosts that share one pool."""

    mode: Literal["standalone", "static", "lease", "etcd"] = Field(
        "standalone",
        description="how the master is chosen; standalone: a single host; static: named by master; lease: elected by"
        " 3 or 5 voters; etcd: elected through your etcd",
        examples=["standalone", "static", "lease", "etcd"],
    )
    name: UnitName = Field("kvtier", description="name of the cluster", examples=["prod-1"])
    master: UnitName | None = Field(
        None, description="name of the master node (mode static)", examples=["host-a"]
    )
    peers: tuple[PeerSettings, ...] = Field(
        (),
        description="all nodes of the cluster, this one included",
        examples=[[{"name": "host-a", "address": "10.0.0.1"}]],
    )
    lease: Duration = Field(
        6.0,
        ge=1.0,
        le=60.0,
        description="how long the master's lease lasts without renewal (modes lease and etcd)",
        examples=["6s"],
    )
    port: Port = Field(5500, description="port for traffic between the daemons", examples=[5500])
    endpoint_port: Port = Field(
        5501,
        description="port on which the master's endpoint accepts the endpoints of other nodes",
        examples=[5501],
    )
    relay_processes: Annotated[int, Field(ge=1, le=64)] | None = Field(
        None,
        description="processes that carry other nodes' calls on the master, 1 being the endpoint itself; default: one"
        " for every 8 other nodes, up to 16 and to half of the cores",
        examples=[4],
    )
    tls: TlsSettings = Field(TlsSettings(), description="certificates for mutual TLS between nodes")
    insecure: bool = Field(
        False,
        description="disable TLS between nodes: anybody on the network can read and write the KV cache",
    )
    etcd: EtcdSettings = Field(EtcdSettings(), description="connection to etcd (mode etcd)")

    @property
    @computed_once
    def nodes(self) -> tuple[PeerSettings, ...]:
        """The peers that are no witnesses, and so may run engines and provide a part of the pool."""
        return tuple(p for p in self.peers if not p.witness)

    @property
    def voters(self) -> tuple[str, ...]:
        """The peers that elect, by name, in the order of the settings."""
        return tuple(p.name for p in self.peers if p.voter)

    @model_validator(mode="after")
    def _check_mode_and_peers(self) -> Self:
        """Raises ``ValueError`` if two peers have one name, or if peers, master, voters or etcd do not fit the mode."""
        names = [p.name for p in self.peers]
        if len(set(names)) != len(names):
            raise ValueError("two peers have the same name")
        if self.mode == "standalone" and self.peers:
            raise ValueError(
                f'peers are given but mode is "standalone"; write mode = "static" and master = "{self.master or names[0]}"'
            )
        if self.mode != "standalone" and not self.peers:
            raise ValueError(f"mode {self.mode} needs peers")
        if self.mode == "static" and (self.master is None or self.master not in names):
            raise ValueError(f"mode static needs master = one of the peers ({', '.join(names)})")
        if self.mode == "static" and any(p.witness and p.name == self.master for p in self.peers):
            raise ValueError("a witness cannot be the master")
        if self.mode in {"lease", "etcd"} and self.master is not None:
            raise ValueError(f"mode {self.mode} elects its master; leave master out")
        if self.mode == "lease" and len(self.voters) not in {3, 5}:
            raise ValueError(_invalid_voters_message(self.voters))
        if self.mode == "etcd" and not self.etcd.endpoints:
            raise ValueError('mode etcd needs etcd = { endpoints = ["10.0.0.9:2379"] }, with your addresses')
        if self.mode != "lease" and any(p.witness for p in self.peers):
            raise ValueError("a witness only votes, which is for mode lease")
        return self


def _invalid_voters_message(voters: tuple[str, ...]) -> str:
    listed = ", ".join(voters) or "none"
    if len(voters) < 3:
        return (
            f"mode lease needs 3 or 5 voters ({listed}): two that lose sight of each other cannot know which of them"
            ' still serves; for two hosts write mode = "static" and name a master,'
            " or add a third machine with witness = true"
        )
    return (
        f"mode lease needs 3 or 5 voters, not {len(voters)} ({listed}): write voter = false for the others;"
        " they follow the master all the same"
    )
