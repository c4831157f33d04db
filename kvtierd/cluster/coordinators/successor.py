"""Checks that a voter can take over the master's lease, before the lease is released."""

import asyncio

from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError

REACH_SECONDS = 2.0
MAX_ELECTABLE_WAIT_SECONDS = 10.0  # enough after a start with the default lease


async def check_successor(
    network: PeerNetwork, others: tuple[str, ...], to: str, promise_seconds: float
) -> None:
    """Raises unless ``to`` is another voter, no witness, reachable, and up for ``promise_seconds``.

    Call it before the lease is released. Sends a heartbeat if the voter's facts are not fresh.

    Args:
        network: This node's peer network.
        others: The other voters.
        to: The voter that is to become the master.
        promise_seconds: For so long a voter that has just started stays silent.

    Raises:
        ClusterError: ``cluster.no-such-node``, ``cluster.unreachable``.
    """
    witnesses = {peer.name for peer in network.settings.peers if peer.witness}
    candidates = [name for name in others if name not in witnesses]
    if to not in candidates:
        raise ClusterError(
            f"{to} cannot become the master",
            why="it is a witness, which only votes" if to in witnesses else "it is not another voter",
            hint=f"choose one of {', '.join(candidates)}",
            code="cluster.no-such-node",
        )
    if not network.has_fresh_facts(to):
        await _reach_successor(network, to)
    # The uptime comes from the last heartbeat, which the check above has shown to be fresh.
    up_seconds = network.uptime_seconds(to)
    if up_seconds < promise_seconds:
        raise ClusterError(
            f"{to} cannot become the master yet",
            why=f"it was started {up_seconds:.0f} s ago; a voter waits for {promise_seconds:.0f} s first",
            hint="try again in a moment; nothing was given up",
            code="cluster.unreachable",
        )


async def wait_for_minimum_uptime(network: PeerNetwork, to: str, promise_seconds: float) -> None:
    """Waits until a voter has run for as long as ``check_successor`` demands, if that is only seconds away.

    Raises:
        ClusterError: ``cluster.unreachable``.
    """
    await _reach_successor(network, to)  # its last heartbeat may name too short an uptime
    missing_seconds = promise_seconds - network.uptime_seconds(to)
    if 0 < missing_seconds <= MAX_ELECTABLE_WAIT_SECONDS:
        await asyncio.sleep(missing_seconds)
        await _reach_successor(network, to)


async def _reach_successor(network: PeerNetwork, to: str) -> None:
    """Exchanges a heartbeat with the successor, or raises ``cluster.unreachable``."""
    if not await network.reach(to, REACH_SECONDS):
        raise ClusterError(
            f"{to} cannot be reached, so it cannot become the master",
            why=network.contact(to).problem,
            hint="choose another node; nothing was given up",
            code="cluster.unreachable",
        )
