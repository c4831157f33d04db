"""Waits until the demo node's status shows what the engine has just done. The daemon reads its figures at intervals."""

from __future__ import annotations

import time

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.workload.demo import DemoNode


def wait_persisted(node: DemoNode) -> None:
    """Waits until the pool has blocks and has stopped growing, because blocks are stored asynchronously."""

    def has_pool_blocks(reply: pb.StatusReply) -> bool:
        return any(tier.name == "L3" and tier.used_bytes for tier in reply.tiers)

    node.wait_for("the blocks to reach the pool", has_pool_blocks)
    wait_for_settled_status(node)


def wait_for_settled_status(node: DemoNode) -> pb.StatusReply:
    """Returns the first status whose tier figures were read after this call and equal the previous reading."""
    figures: list[tuple[int, int, int]] = []
    changed_at = 0.0

    def track_settling(reply: pb.StatusReply) -> bool:
        """Records the reply's tier figures, and returns whether every tier was read again since the last change."""
        nonlocal figures, changed_at
        newest = [(tier.used_bytes, tier.query_tokens, tier.hit_tokens) for tier in reply.tiers]
        if newest != figures:
            figures = newest
            changed_at = time.monotonic()
        unchanged_seconds = time.monotonic() - changed_at
        # The same figures from the same reading prove nothing.
        read_again = [t.HasField("age_seconds") and t.age_seconds < unchanged_seconds for t in reply.tiers]
        return bool(read_again) and all(read_again)

    return node.wait_for("the figures of the engine and the pool", track_settling)
