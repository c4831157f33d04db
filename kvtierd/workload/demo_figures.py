"""Waits until the demo node's status shows what the engine has just done. The daemon reads its figures at intervals."""

from __future__ import annotations

import time

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.workload.demo import DemoNode


def wait_persisted(node: DemoNode) -> None:
    """Blocks are stored asynchronously: waits until the pool holds some and has stopped growing."""

    def holds_blocks(reply: pb.StatusReply) -> bool:
        return any(tier.name == "L3" and tier.used_bytes for tier in reply.tiers)

    node.wait_for("the blocks to reach the pool", holds_blocks)
    settled_status(node)


def settled_status(node: DemoNode) -> pb.StatusReply:
    """A status whose figures were read after this call, and have not changed since the reading before."""
    figures: list[tuple[int, int, int]] = []
    changed_at = 0.0

    def has_settled(reply: pb.StatusReply) -> bool:
        nonlocal figures, changed_at
        newest = [(tier.used_bytes, tier.query_tokens, tier.hit_tokens) for tier in reply.tiers]
        if newest != figures:
            figures = newest
            changed_at = time.monotonic()
        unchanged_seconds = time.monotonic() - changed_at
        # The same figures from the same reading prove nothing.
        read_again = [t.HasField("age_seconds") and t.age_seconds < unchanged_seconds for t in reply.tiers]
        return bool(read_again) and all(read_again)

    return node.wait_for("the figures of the engine and the pool", has_settled)
