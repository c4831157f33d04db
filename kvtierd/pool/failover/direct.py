"""Points this node's direct clients (those without an endpoint) at the master.

``plan.network.direct`` decides how each client follows the master and ``reconcile`` when. This module rewrites
the configuration files and the master's alias in the hosts file.
"""

import asyncio
from pathlib import Path

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import DIRECT_CLIENTS_MASTER
from kvtierd.base.tasks import write_in_thread
from kvtierd.cluster.leadership import PoolRank
from kvtierd.errors import HostError
from kvtierd.host.containers import container_hosts_file
from kvtierd.host.hosts_file import HOSTS_FILE, point_alias
from kvtierd.memcache.health import PoolState
from kvtierd.node.host_setup import save_plan, sync_files
from kvtierd.node.state import Node
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import DirectPlan
from kvtierd.pool.client_recovery import ClientRecovery
from kvtierd.pool.failover.reconcile import ClientsTarget


class DirectClients:
    """This node's direct clients. Does nothing while the plan has an endpoint.

    Args:
        node: The running node.
        recovery: Which of its clients are connected.
        hosts_file: The file that holds the master's alias.
    """

    def __init__(self, node: Node, recovery: ClientRecovery, *, hosts_file: Path = HOSTS_FILE) -> None:
        self._node = node
        self._recovery = recovery
        self._hosts_file = hosts_file
        self._file = StateFile(
            node.state_dir / DIRECT_CLIENTS_MASTER.name,
            DIRECT_CLIENTS_MASTER,
            node.events.report_damaged_file,
        )
        self._epoch, self._master = self._file.load(
            lambda saved: (int(saved["epoch"]), str(saved["master"])), (0, "")
        )

    @property
    def plan(self) -> DirectPlan | None:
        """How this node's clients follow the master; ``None`` if they use an endpoint or there is no cluster."""
        return self._node.plan.direct if self._node.plan is not None else None

    @property
    def target(self) -> ClientsTarget | None:
        """The epoch and master that direct clients point at; ``None`` without direct clients.

        The master's name is empty if a reload wrote files that point elsewhere.
        """
        if self.plan is None:
            return None
        return ClientsTarget(self._epoch, self._master if self.plan.master == self._master else "")

    @property
    def instance_id(self) -> str:
        """Identifies the MetaService that clients point at: by the epoch, since no endpoint reports an id."""
        return f"epoch {self._epoch}"

    @property
    def awaited_count(self) -> int:
        """How many direct clients are expected to reconnect by themselves and have not done so yet."""
        return len(self._recovery.awaited) if self.plan is not None else 0

    def why_not_start(self, epoch: int, *, up: bool, is_open: bool) -> str | None:
        """Returns why no direct client may start now, or ``None``.

        Direct clients must point at the master of ``epoch``, whose MetaService must be up and open.

        A client that starts too early would connect to the wrong MetaService, or take a survivor's rank.
        """
        target = self.target
        if target is None:
            return None
        if not target.master or target.epoch != epoch:
            return "waits until clients are pointed at a master"
        if not up:
            return f"waits for the MetaService of {target.master}"
        return None if is_open else "waits until the existing clients of the MetaService are back"

    async def point_at_master(self, epoch: int, master: str) -> None:
        """Points this node's clients at a master: rewrites their files, then the alias, and saves the new plan.

        Adds an event. Does nothing without direct clients, and saves nothing if a reload replaces the plan meanwhile.

        Raises:
            KvtierError: ``master`` has no address in the plan, or a step failed. Retry; completed steps are not undone.
        """
        node = self._node
        plan = self._node.plan
        if plan is None or plan.direct is None:
            return
        if master not in plan.direct.addresses:
            raise HostError(f"{master} is not among the nodes that can be the master", code="direct.stranger")
        pointed = plan.for_master(master)
        written = await asyncio.to_thread(sync_files, pointed.files)
        await self._point_alias(plan.direct, plan.direct.addresses[master])
        if node.plan is not plan:
            return  # a reload replaced the plan: the next round retries
        node.set_plan(pointed)
        await write_in_thread(save_plan, node.settings, pointed)
        self._file.write({"epoch": epoch, "master": master})
        # Set only after all writes: ``reconcile`` repeats this call for as long as ``target`` shows the old values.
        self._epoch = epoch
        self._master = master
        by_name = f", {plan.direct.alias} resolves to it" if plan.direct.alias else ""
        node.events.add(
            "info",
            "cluster.clients-led",
            f"local clients now point at {master}, epoch {epoch}: {len(written)} files rewritten{by_name}",
        )

    async def _point_alias(self, direct: DirectPlan, address: str) -> None:
        """Maps the master's alias, if any, to ``address`` in the hosts files of the host and the clients' containers."""
        if not direct.alias:
            return
        await asyncio.to_thread(point_alias, direct.alias, address, path=self._hosts_file)
        for client in direct.clients:
            if client.means == "alias" and (container := self._running_container(client.unit)) is not None:
                file = await asyncio.to_thread(container_hosts_file, *container)
                if file is None:
                    continue  # it does not run: docker copies the host's file when it starts
                await asyncio.to_thread(point_alias, direct.alias, address, path=file, in_place=True)

    def _running_container(self, unit_id: str) -> tuple[str, str] | None:
        """Returns the container's name and docker program, or ``None`` unless the unit is running in a container."""
        plan = self._node.plan
        view = self._node.view(unit_id)
        unit = plan.unit(unit_id) if plan is not None else None
        return container_of(unit.argv) if unit is not None and view is not None and view.pid else None


def pool_ranks(pool: PoolState | None) -> tuple[PoolRank, ...]:
    """Returns the pool's members as published to other nodes; empty if the MetaService does not list them all."""
    if pool is None or pool.cluster.providers_only:
        return ()
    memory_bytes: dict[int, int] = {}
    for segment in pool.segments:
        if segment.rank is not None:
            memory_bytes[segment.rank] = memory_bytes.get(segment.rank, 0) + segment.total_bytes
    return tuple(
        PoolRank(
            r.rank,
            r.role,
            r.state == "RANK_ACTIVE" and r.rank in pool.cluster.alive,
            memory_bytes.get(r.rank, 0),
        )
        for r in pool.cluster.ranks
    )
