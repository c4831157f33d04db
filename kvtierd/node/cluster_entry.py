"""Decides under which name, and with which ``[cluster]``, this node may enter its cluster.

The name comes from the settings or the host. A node joins only with values that have passed ``cluster.preflight``, and
keeps them until its daemon ends. Until it has joined, it casts no vote, calls no peer and starts no MetaService.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvtierd.cluster.certificates.identity import own_name
from kvtierd.cluster.preflight import check_certificates, check_place
from kvtierd.errors import ClusterError, KvtierError, PlanError
from kvtierd.node.carry_out import last_plan
from kvtierd.node.foreign_state import set_aside_history, set_aside_votes, state_owner
from kvtierd.node.state import Node
from kvtierd.plan.cluster_binding import rebound_units, under_name
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import ENDPOINT_ID
from kvtierd.settings import Settings

CHECK_SECONDS = 10.0


class ClusterEntry:
    """Checks a node before it joins, and a change of ``[cluster]`` before it is accepted.

    Args:
        forget_history: Drops from memory what was read from the files that have just been set aside.
    """

    def __init__(self, node: Node, forget_history: Callable[[], None] = lambda: None) -> None:
        self._node = node
        self._forget_history = forget_history
        self._refusal: KvtierError | None = None
        self._claimed_name = ""

    def problems(self) -> list[str]:
        """Says why the node has not joined, unless its plan was refused for the same reason."""
        node = self._node
        if self._refusal is None or not self.is_outside or self._refusal.message in node.plan_problem:
            return []
        return [self._refusal.one_line()]

    @property
    def is_outside(self) -> bool:
        """Whether the settings name a cluster that the node has not joined."""
        return self._node.settings.cluster.mode != "standalone" and not self._node.membership.clustered

    def restore_plan(self) -> None:
        """Puts the stored plan in force, under this node's own name. Call ``admit`` before any unit may start."""
        node = self._node
        plan = last_plan(node.settings, node.events.damaged)
        name = own_name(node.settings)
        node.put_plan(plan if plan is None or plan.node == name else under_name(plan, name))

    async def admit(self) -> str | None:
        """Returns the name under which the node may join now, with its present settings; else ``None``."""
        settings = self._node.settings
        if not self.is_outside:
            return None
        try:
            name = await self.claim_state(settings)
            await _within_deadline(lambda: check_certificates(settings, name, is_change=False))
        except KvtierError as error:
            self._refusal = error
            return None
        self._refusal = None
        # During the checks, a reload may have brought other settings, or joined.
        is_overtaken = self._node.membership.clustered or self._node.settings is not settings
        return None if is_overtaken else name

    async def claim_state(self, settings: Settings) -> str:
        """Makes the state directory that of the node which these settings name, and returns the name.

        Raises:
            KvtierError: this host cannot be that node, and nothing was set aside; or a file cannot be moved.
        """
        name = own_name(settings)
        await _within_deadline(lambda: check_place(settings, name))
        # Another task may have joined during the check, and the votes are then in use.
        if name != self._claimed_name and not self._node.membership.clustered:
            self._set_aside_foreign_state(settings, name)
            self._claimed_name = name
        return name

    def _set_aside_foreign_state(self, settings: Settings, name: str) -> None:
        """Does not await, so that no round saves the other node's history again in between."""
        node = self._node
        running = node.supervisor.running_digests().keys()
        owner = state_owner(settings)
        is_foreign = owner not in {"", name}
        if is_foreign:
            set_aside_history(settings, owner, endpoint_runs=ENDPOINT_ID in running)
            self._forget_history()
        # Last, because the votes name the owner if there is no plan.
        voter = set_aside_votes(settings, name)
        if node.plan is not None and is_foreign:
            # What runs stays supervised, but nothing starts with the other node's addresses.
            node.put_plan(under_name(node.plan, name, running) if running else None)
        elif node.plan is not None and node.plan.node != name:
            node.put_plan(under_name(node.plan, name))  # its address has come up since the start
        if is_foreign or voter:
            other = owner if is_foreign else voter
            what = "votes and history of changes" if is_foreign else "votes"
            node.events.add(
                "warning",
                "state.foreign",
                f"this node is {name}, but {node.state} was {other}'s, so {other}'s {what} are set aside",
            )

    # -- a change of the settings

    def is_change(self, settings: Settings) -> bool:
        """Whether the settings have another ``[cluster]`` or ``[node] name`` than those last accepted."""
        before = self._node.settings
        return (settings.cluster, settings.node.name) != (before.cluster, before.node.name)

    def settings_to_plan(self, settings: Settings) -> Settings:
        """Returns the settings with the ``[cluster]`` that the daemon runs with. Raises ``PlanError``."""
        cluster = self._node.membership.cluster_with(settings)
        if cluster is settings.cluster:
            return settings
        named = {name for engine in settings.engine for name in engine.nodes}
        if settings.gateway is not None:
            named |= {*settings.gateway.nodes, *settings.gateway.engine_addresses}
        if unknown := sorted(named - {peer.name for peer in cluster.peers}):
            raise PlanError(
                f"these settings place an engine or the gateway on {unknown[0]}, which is no peer until kvtierd restarts",
                hint="apply the change of [cluster] alone first, and follow its note; nothing has been changed",
                code="plan.needs-restart",
            )
        return settings.model_copy(update={"cluster": cluster})

    async def check_change(self, settings: Settings, plan: NodePlan | None) -> None:
        """Refuses a change of ``[cluster]`` or of the name with which the node could not join. Changes nothing.

        What is no change is never refused, so that engines start after a boot without the cluster's network.

        Raises:
            ClusterError: as ``cluster.preflight`` does.
        """
        node = self._node
        membership = node.membership
        if settings.cluster.mode == "standalone":
            return
        name = own_name(settings)
        if membership.clustered:
            is_change = self.is_change(settings) and membership.cluster_with(settings) is not settings.cluster
        else:
            is_rebound = plan is not None and bool(rebound_units(node.plan, plan))
            is_change = self.is_change(settings) or is_rebound
        # A new plan would replace the only record of whose the unclaimed state is.
        is_unclaimed = not membership.clustered and state_owner(settings) not in {"", name}
        if is_change or is_unclaimed:
            await _within_deadline(lambda: check_place(settings, name, listens_at=membership.listens_at))
        if is_change:
            await _within_deadline(lambda: check_certificates(settings, name, is_change=True))


async def _within_deadline(check: Callable[[], None]) -> None:
    try:
        async with asyncio.timeout(CHECK_SECONDS):
            await asyncio.to_thread(check)
    except TimeoutError:
        raise ClusterError(
            f"[cluster] could not be checked within {CHECK_SECONDS:g} s",
            hint="see that this node's address resolves, and that the file system of its certificates answers",
            code="cluster.check-timeout",
        ) from None
