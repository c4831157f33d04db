"""The verbs of the cluster's status over a node without processes."""

from types import SimpleNamespace

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.verbs import cluster_status
from kvtierd.observe.snapshot import Snapshot
from kvtierd.rollout.history import ChangeHistory


def verbs_of(node, problems=(), engines=(), keys=(), history=None):
    tiers = [
        pb.Tier(name="L3", state="ready", query_tokens=8, hit_tokens=2, capacity_bytes=64, used_bytes=16)
    ]
    status = SimpleNamespace(
        node=node,
        keys=SimpleNamespace(own=keys),
        change_notes=list,
        traffic=SimpleNamespace(gateway_figures=lambda: None, engine_figures=lambda: None),
        read=lambda: SimpleNamespace(
            plan=node.plan, views=node.supervisor.views(), problems=problems, tiers=tiers
        ),
        observer=SimpleNamespace(current=lambda: Snapshot(0.0, "a", engines=engines)),
    )
    return cluster_status.ClusterStatusVerbs(
        status, lambda: pb.PeersReply(mode="standalone"), history or ChangeHistory()
    )
