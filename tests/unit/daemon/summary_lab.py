"""The verbs of the cluster's status over a node without processes."""

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.component_table import ComponentTable
from kvtierd.daemon.difference_watch import DifferenceWatch
from kvtierd.daemon.report import NodeState
from kvtierd.daemon.status import StatusCollector
from kvtierd.daemon.verbs import cluster_status
from kvtierd.engines.identity import IdentityController
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.observe.observer import Observer
from kvtierd.observe.snapshot import Snapshot
from kvtierd.rollout.records import RolloutRecord
from kvtierd.traffic.monitor import TrafficMonitor
from tests.support.mocks import mock_of


def verbs_of(node, problems=(), engines=(), keys=(), history=None):
    tiers = [
        pb.Tier(name="L3", state="ready", query_tokens=8, hit_tokens=2, capacity_bytes=64, used_bytes=16)
    ]
    status = mock_of(
        StatusCollector,
        node=node,
        keys=mock_of(IdentityController, local_keys=keys),
        table=mock_of(ComponentTable, change_notes=list),
        traffic=mock_of(TrafficMonitor, gateway_figures=lambda: None, engine_figures=lambda: None),
        read=lambda: mock_of(
            NodeState, plan=node.plan, views=node.supervisor.views(), problems=problems, tiers=tiers
        ),
        observer=mock_of(Observer, build_snapshot=lambda: Snapshot(0.0, "a", engines=engines)),
    )
    differences = DifferenceWatch(node, mock_of(GatewayKeys), list)
    return cluster_status.ClusterStatusVerbs(
        status, lambda: pb.PeersReply(mode="standalone"), history or RolloutRecord(), differences
    )
