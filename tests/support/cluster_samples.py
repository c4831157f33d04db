"""A healthy cluster of three nodes as the product's own code prints it, for the manual and for tests. No daemon runs."""

import contextlib
import io
import os
from unittest import mock

from kvtierd import __version__
from kvtierd.cli import cluster, cluster_status
from kvtierd.cli.console import Console
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.verbs.cluster_status import cluster_message

GIB = 1024**3
NOW_UNIX_SECONDS = 1_796_000_000.0


def healthy_peers(count: int = 3) -> pb.PeersReply:
    """The cluster as its master n1 sees it. The first three nodes are the voters."""
    reply = pb.PeersReply(
        cluster="prod", mode="lease", role="master", epoch=1, master="n1", since=NOW_UNIX_SECONDS - 7620,
        why="a majority of the voters has granted the lease", view_age_seconds=0, lease_left_seconds=5.2,
    )  # fmt: skip
    for number in range(1, count + 1):
        peer = reply.peers.add(
            name=f"n{number}", address=f"10.0.0.{number}", voter=number <= 3, this_node=number == 1, epoch=1,
            role="master" if number == 1 else "follower", version=__version__, memcache_version="1.3.0",
            settings_digest="28217c88e226f85a",
        )  # fmt: skip
        if number > 1:
            peer.last_contact_seconds, peer.clock_offset_seconds = 0.8, 0.0
    return reply


def healthy_summaries(count: int = 3) -> dict[str, NodeSummary]:
    """What each node answers: two engines and 256 GiB of the pool."""
    tiers = [
        {"name": "L1", "query_tokens": 4_000_000, "hit_tokens": 1_248_000},
        {"name": "L3", "query_tokens": 2_752_000, "hit_tokens": 1_890_000},
    ]
    summaries = {
        f"n{number}": NodeSummary(
            engines_ready=2,
            engines_planned=2,
            pool_bytes=256 * GIB,
            planned_pool_bytes=256 * GIB,
            tiers=tiers,
        )
        for number in range(1, count + 1)
    }
    pool = summaries["n1"].tiers[1]
    pool.capacity_bytes, pool.used_bytes = count * 256 * GIB, count * 204 * GIB
    return dict(summaries)


def cluster_samples() -> dict[str, str]:
    """The text of ``kvtierctl peers`` and ``kvtierctl status --cluster`` on n1, by the words after ``kvtierctl``."""
    peers, status = io.StringIO(), io.StringIO()
    with (
        mock.patch.dict(os.environ, {"COLUMNS": "140"}, clear=True),
        mock.patch.object(cluster, "time", mock.Mock(time=lambda: NOW_UNIX_SECONDS)),
    ):
        with contextlib.redirect_stdout(peers):
            cluster._print_peers(healthy_peers(), as_json=False)
        with contextlib.redirect_stdout(status):
            Console().print(cluster_status.render(cluster_message(healthy_peers(), healthy_summaries())))
    return {"peers": peers.getvalue(), "status --cluster": status.getvalue()}
