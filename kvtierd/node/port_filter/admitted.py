"""Keeps track of whom the packet filter admits: this host's accounts, those in the units' containers, and the peers."""

import asyncio
import contextlib
import dataclasses
import grp
import ipaddress
import os
import socket
from collections.abc import Iterable, Iterator

import psutil

from kvtierd.base.accounts import OPERATORS_GROUP, find_account
from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.errors import HostError
from kvtierd.host.containers import container_pid
from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.node.state import Node
from kvtierd.node.stores.closed_ports import ContainerAccounts, FilterStore
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import NodePlan
from kvtierd.plan.network.addresses import allowed_engine_hosts
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

LOOKUP_SECONDS = 3.0  # then the last answers serve, so that a directory that hangs delays no start for long
CALLER_SECONDS = 3600.0  # longer than a run of verify
ADDRESS_SECONDS = 10.0  # between two looks at this host's addresses, and two tries of a peer's name


class AdmittedParties:
    """Looks accounts and addresses up in the background, and holds the last answers.

    Attributes:
        accounts: This host's, without those that only containers have.
        own_addresses: For the peers.
    """

    def __init__(self, node: Node, store: FilterStore) -> None:
        self._node = node
        self._store = store
        self._lookup_job = Job("look up whom the packet filter admits")
        self._container_job = Job("look up the accounts in containers")
        self.accounts = HostAccounts()
        self.own_addresses: tuple[str, ...] = ()
        self._addresses_by_name: dict[str, tuple[str, ...]] = {}
        self._next_addresses_seconds = 0.0
        self._callers: dict[int, float] = {}  # until when, by uid

    @property
    def unit_uids(self) -> frozenset[int]:
        """kvtierd's accounts, with those in the containers and the recent callers."""
        containers = self._store.record.containers.values()
        callers = (uid for uid, until in self._callers.items() if monotonic_seconds() < until)
        return self.accounts.uids.union(callers, *(container.uids for container in containers))

    def add_caller(self, uid: int) -> None:
        """Admits an operator who has used the control socket: a directory may not list all members of a group."""
        self._callers[uid] = monotonic_seconds() + CALLER_SECONDS

    def peer_addresses(self) -> dict[str, set[str]]:
        """Returns each peer's IP addresses: those of the settings, and those that it has named itself."""
        reported = self._store.record.peers
        addresses = {}
        for peer, hosts in self._peer_hosts().items():
            addresses[peer] = set(reported[peer].addresses) if peer in reported else set()
            for host in hosts:
                addresses[peer].update(
                    [host] if is_ip_address(host) else self._addresses_by_name.get(host, ())
                )
        return addresses

    def is_incomplete(self, plan: NodePlan) -> bool:
        """Returns whether a unit's container may have an account that is not known yet."""
        return any(
            view.state is UnitState.STARTING
            or (view.pid is not None and not self._find_record(view).is_final)
            for view, _ in self._list_containers(plan)
        )

    async def refresh(self, plan: NodePlan) -> None:
        """Looks up the host's accounts and the peers, for ``LOOKUP_SECONDS`` at most. A slower lookup goes on.

        Also begins a look into the containers, for which no start needs to wait.
        """
        self._container_job.start(self._observe_containers, plan)
        self._lookup_job.start(self._look_up, plan)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_SECONDS):
                await self._lookup_job.wait()

    def cancel(self) -> None:
        self._lookup_job.cancel()
        self._container_job.cancel()

    async def _look_up(self, plan: NodePlan) -> None:
        node = self._node
        # A unit that runs with replaced settings has their user.
        specs = [*plan.units, *map(node.supervisor.running_spec, plan.units)]
        users = {spec.user for spec in specs if spec.user}
        self.accounts = await asyncio.to_thread(look_up_accounts, users, node.settings.meta.client_users)
        await self._look_up_addresses()

    def _list_containers(self, plan: NodePlan) -> Iterator[tuple[UnitView, tuple[str, str]]]:
        """Yields the view, and the container's name and client, of each unit in a container."""
        for spec in plan.units:
            container = container_of(self._node.supervisor.running_spec(spec).argv)
            if container is not None and (view := self._node.view(spec.id)) is not None:
                yield view, container

    def _find_record(self, view: UnitView) -> ContainerAccounts:
        """Returns what has been seen in the unit's present run."""
        stored = self._store.record.containers.get(view.id)
        if stored is not None and stored.instance == view.instance:
            return stored
        return ContainerAccounts(instance=view.instance or "")

    async def _observe_containers(self, plan: NodePlan) -> None:
        """Records the accounts in each container until its start is over, and forgets those of ended runs."""
        stored = self._store.record.containers
        views = self._node.supervisor.views()
        seen = {view.id: self._find_record(view) for view in views if view.pid and view.id in stored}
        for view, container in list(self._list_containers(plan)):
            before = self._find_record(view)
            if view.pid is None or before.is_final:
                continue
            uids = await asyncio.to_thread(find_container_uids, *container)
            seen[view.id] = ContainerAccounts(
                instance=before.instance,
                uids=tuple(sorted(uids.union(before.uids))),
                # By the view from before the look, since an entrypoint may change user until the unit is ready.
                is_final=bool(uids) and view.started,
            )
        self._store.update(containers=seen)

    def _peer_hosts(self) -> dict[str, frozenset[str]]:
        hosts_by_node = allowed_engine_hosts(self._node.settings)
        return {name: hosts for name, hosts in hosts_by_node.items() if name != self._node.name}

    async def _look_up_addresses(self) -> None:
        """Resolves each peer's name once, since a peer names its later addresses itself. Now and then lists ours."""
        hosts = {host for hosts in self._peer_hosts().values() for host in hosts}
        is_due = bool(hosts) and monotonic_seconds() >= self._next_addresses_seconds
        if is_due:
            self._next_addresses_seconds = monotonic_seconds() + ADDRESS_SECONDS
            self.own_addresses = await asyncio.to_thread(list_own_addresses)
        for name in sorted(host for host in hosts if not is_ip_address(host)):
            known = self._addresses_by_name.get(name)
            if known is None or (is_due and not known):
                self._addresses_by_name[name] = await asyncio.to_thread(resolve_addresses, name)


# -- Looks up the accounts and addresses that the packet filter admits. Blocking: directories and docker may hang.


@dataclasses.dataclass(frozen=True, slots=True)
class HostAccounts:
    """The accounts of this host that may connect to a closed port.

    Attributes:
        uids: Of root, the daemon, the units' users and the operators.
        client_uids: Of ``[meta] client_users``.
        gid: Of the operators' group, which does not list those whose primary group it is.
    """

    uids: frozenset[int] = frozenset({0, os.geteuid()})
    client_uids: frozenset[int] = frozenset()
    gid: int | None = None


def look_up_accounts(unit_users: Iterable[str], client_users: Iterable[str]) -> HostAccounts:
    """Returns the accounts with these names or numbers, and the operators'. Unknown names are left out."""
    gid = None
    operators: list[str] = []
    with contextlib.suppress(KeyError):
        group = grp.getgrnam(OPERATORS_GROUP)
        gid = group.gr_gid
        operators = group.gr_mem
    uids = HostAccounts().uids | _find_uids([*unit_users, *operators])
    return HostAccounts(uids, _find_uids(client_users), gid)


def _find_uids(users: Iterable[str]) -> frozenset[int]:
    uids = set()
    for user in users:
        with contextlib.suppress(HostError):
            uids.add(int(user) if user.isdecimal() else find_account(user).owner[0])
    return frozenset(uids)


def find_container_uids(name: str, docker: str) -> set[int]:
    """Returns the uids that a container's processes have on the host; none if it does not run.

    An image's ``USER``, an entrypoint that changes user, and a user namespace all show here.
    """
    pid = container_pid(name, docker)
    if not pid:
        return set()
    try:
        first = psutil.Process(pid)
        processes = [first, *first.children(recursive=True)]
    except psutil.Error:
        return set()
    uids = set()
    for process in processes:
        with contextlib.suppress(psutil.Error):  # it has ended meanwhile
            uids.add(process.uids().effective)
    return uids


def resolve_addresses(host: str) -> tuple[str, ...]:
    """Returns the IP addresses of a host's name or address; none if it cannot be resolved now."""
    try:
        answers = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return ()
    return tuple(sorted({str(answer[4][0]) for answer in answers}))


def list_own_addresses() -> tuple[str, ...]:
    """Returns the addresses from which this host may connect to a peer."""
    addresses = (
        ipaddress.ip_address(entry.address)
        for entries in psutil.net_if_addrs().values()
        for entry in entries
        if entry.family in {socket.AF_INET, socket.AF_INET6}
    )
    return tuple(sorted({str(a) for a in addresses if not a.is_loopback and not a.is_link_local}))
