"""Looks after ranks that are still joining the pool.

On hardware a rank allocates its memory for a minute or more. Meanwhile it has a connection to the config store, but
no role and no link to the MetaService. If that connection breaks, MemCache 1.3.0 rejects the rank's join when the memory
is there. The join ends when the other ranks have mapped that memory; until then their copies fail. So planned actions
wait for joining ranks.

If one is cut off while it allocates, the endpoint does not let it reconnect, and a pool holder is restarted at once.
One that does reconnect erases the role of rank 0; one cut mends that once it has left (see ``state_machine``).
"""

import asyncio
from collections.abc import Mapping

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import wait_until
from kvtierd.base.wording import join_names
from kvtierd.cluster.leadership import PoolRank
from kvtierd.memcache.health import MAX_JOIN_SECONDS, joining_ranks, ranks_with_unknown_role
from kvtierd.memcache.rest_replies import UNKNOWN_ROLE
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.pool.drain import find_unit_clients
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.link import PoolLink
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

POLL_SECONDS = 0.1
CUT_OFF_REASON = "its connection broke while it joined the pool, so MemCache would reject it"


class JoinWait:
    """Defers the planned actions that would cut off a joining rank, each for ``MAX_JOIN_SECONDS`` at most."""

    def __init__(self, node: Node, pool: PoolLink) -> None:
        self._node = node
        self._pool = pool
        self._deferred_since_seconds: dict[Restart, float] = {}

    def defer_restart_if_joining(self, restart: Restart) -> str | None:
        """Returns why a restart of the MetaService or the endpoint must wait for joining ranks, or ``None``.

        The first deferral starts the restart's time limit and adds an event. An automatic restart never waits, since it
        mends a unit that has stopped working.
        """
        if restart.is_automatic or restart.unit not in {META_ID, ENDPOINT_ID}:
            return None
        why = self._why_wait(is_endpoint=restart.unit == ENDPOINT_ID)
        if why is None:
            return None
        now = monotonic_seconds()
        if restart not in self._deferred_since_seconds:
            self._deferred_since_seconds = {
                r: at for r, at in self._deferred_since_seconds.items() if r.is_pending
            }
            self._deferred_since_seconds[restart] = now
            self._add_wait_event("its restart", why, MAX_JOIN_SECONDS, unit=restart.unit)
        return why if now < self._deferred_since_seconds[restart] + MAX_JOIN_SECONDS else None

    async def wait_before_switchover(self, limit_seconds: float) -> bool:
        """Waits until no rank is joining, or the time is over. Returns whether any rank was joining at first.

        A wait adds an event, and lasts ``MAX_JOIN_SECONDS`` at most.
        """
        if self._pool.controller is not None:
            await self._pool.controller.fetch_pool()  # a rank may have come since the last sample
        why = self._why_wait()
        if why is None:
            return False
        seconds = min(limit_seconds, MAX_JOIN_SECONDS)
        self._add_wait_event("the switchover", why, seconds)
        await wait_until(lambda: self._why_wait() is None, seconds, POLL_SECONDS)
        return True

    def _add_wait_event(self, action: str, why: str, seconds: float, unit: str = "") -> None:
        message = f"{action} waits for up to {seconds:g} s: {why}"
        self._node.events.add("info", "tier.waits-for-join", message, unit=unit)

    def _why_wait(self, *, is_endpoint: bool = False) -> str | None:
        """Returns a reason that names the joining ranks or processes, or ``None`` if there are none.

        ``is_endpoint``: the endpoint is to stop, not the MetaService. On a follower, only that breaks off a join.
        """
        joiners = self._joiner_names(is_endpoint=is_endpoint)
        return f"it would break off the join of {join_names(joiners)} to the pool" if joiners else None

    def _joiner_names(self, *, is_endpoint: bool) -> list[str]:
        """Returns the ranks or processes whose join a stop of the local MetaService or endpoint would break off.

        The list is empty for a follower's MetaService, and on the master while a rank's role is unknown.
        """
        membership = self._node.membership
        if membership.is_clustered and not membership.is_master:
            # A follower's endpoint carries only this node's clients, and its MetaService none.
            status = self._pool.status
            clients = status.clients if status is not None and is_endpoint else ()
            return [f"process {c.pid or c.name}" for c in clients if c.is_joining and not c.waiting]
        meta = self._node.view(META_ID)
        controller = self._pool.controller
        pool = controller.pool if controller is not None and meta is not None and meta.started else None
        # No join ends while a role is unknown, and a restart of the MetaService is the remedy for that.
        if pool is None or ranks_with_unknown_role(pool.cluster):
            return []
        return [f"rank {number}" for number in joining_ranks(pool.cluster)]


def has_unknown_role(ranks: Mapping[int, PoolRank] | None) -> bool:
    """Returns whether the role of any rank is unknown. No join succeeds meanwhile."""
    return any(rank.role == UNKNOWN_ROLE for rank in (ranks or {}).values())


async def find_cut_off_holders(node: Node, plan: NodePlan, status: EndpointStatus | None) -> list[UnitView]:
    """Returns the starting pool holders that lost their connection while they joined."""
    joiners = [client for client in status.clients if client.broken_join] if status is not None else []
    if not joiners:
        return []
    holders = []
    for view in node.supervisor.views():
        spec = plan.unit(view.id)
        is_starting_holder = view.kind == "pool" and view.state is UnitState.STARTING
        if spec is None or not is_starting_holder:
            continue
        if await asyncio.to_thread(find_unit_clients, spec, view.pid, joiners):
            holders.append(view)
    return holders
