"""Validates the cluster settings for this node."""

from kvtierd.mmc_conf.urls import MmcUrl
from kvtierd.plan.remarks import Remarks
from kvtierd.settings import Settings


def check_cluster(settings: Settings, node: str, remarks: Remarks) -> None:
    """Adds refusals for cluster settings that cannot work on this node, or are insecure.

    These are: this node is a witness, a remote etcd has no TLS (unless ``insecure``), an elected MetaService runs in a
    container, or two nodes with endpoints have the same address.
    """
    cluster = settings.cluster
    meta = settings.meta
    if any(p.witness and p.name == node for p in cluster.peers):
        remarks.refuse(
            "cluster.witness",
            f"this node ({node}) is a witness: it only votes and runs nothing",
            "restart kvtierd there, which then only votes, or take witness = true out",
        )
    remote = [e for e in cluster.etcd.endpoints if not _is_on_loopback(e)]
    if cluster.mode == "etcd" and cluster.etcd.tls is None and remote and not cluster.insecure:
        remarks.refuse(
            "cluster.etcd-plain",
            f"etcd at {remote[0]} would be talked to without TLS: anybody in the network could name the master",
            "write [cluster.etcd] tls = { ca, cert, key }, or [cluster] insecure = true",
        )
    if cluster.mode in {"lease", "etcd"} and meta.runner == "docker":
        remarks.refuse(
            "cluster.guard-container",
            f"in mode {cluster.mode} the MetaService cannot run in a container: the guard that ends it together with its"
            " lease kills a process, and the container would go on",
            'write [meta] runner = "host", or mode = "static"',
        )
    if cluster.mode != "standalone" and meta.endpoint == "relay":
        addresses = [p.address for p in cluster.nodes]
        if len(set(addresses)) != len(addresses):
            remarks.refuse(
                "cluster.same-address", "two nodes have the same address", "correct [cluster] peers"
            )


def _is_on_loopback(endpoint: str) -> bool:
    host, _, port = endpoint.rpartition(":")
    return MmcUrl("", host.strip("[]"), int(port)).reach == "loopback"
