"""Keeps the node's nftables table, and the endpoint's list of accounts, as the plan and the running units need them."""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Iterator

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.files import is_file_up_to_date, write_atomic
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job, run_shielded, suppress_and_log, write_in_thread
from kvtierd.endpoint.connect.accounts import ACCOUNTS_FILE_NAME, PoolAccounts
from kvtierd.errors import KvtierError
from kvtierd.host.packet_filter import is_in_force, run_nft
from kvtierd.node.port_filter.admitted import AdmittedParties
from kvtierd.node.state import Node
from kvtierd.node.stores.closed_ports import FilterStore
from kvtierd.plan.model import NodePlan
from kvtierd.plan.network.addresses import WILDCARDS, is_loopback
from kvtierd.plan.network.closed_ports import (
    ALL_ADDRESSES,
    ClosedPort,
    PortFacts,
    list_closed_ports,
)
from kvtierd.plan.network.filter_table import (
    FilterRules,
    FilterTable,
    removal_commands,
    render_table,
    table_name,
)
from kvtierd.plan.units import ENDPOINT_ID
from kvtierd.units.unit_state import UnitState

CHECK_SECONDS = 0.4  # less than a round, so that each round checks once
RETRY_SECONDS = 10.0
QUICK_TRIES = 3  # a round apart, so that one slow answer of nft leaves no port open for long
_AT_REST = frozenset({UnitState.STOPPED, UnitState.FAILED})

FILTER_FAILED = ProblemKind(
    "filter.failed", "The packet filter cannot be installed, so the closed ports are open."
)


class PortFilter:
    """Installs, restores and removes the table.

    Args:
        revision_ports: Returns the filtered ports of the revisions that the units may start with.
        direct_peers: Returns the nodes whose gateways cannot use the door.

    Attributes:
        failure: Why the table could not be installed, or "".
    """

    def __init__(
        self,
        node: Node,
        revision_ports: Callable[[], Iterable[ClosedPort]],
        direct_peers: Callable[[], Collection[str]],
    ) -> None:
        self._revision_ports = revision_ports
        self._node = node
        self._direct_peers = direct_peers
        self._is_on = node.access.filters_ports
        self._name = table_name(node.settings.paths.runtime)
        self._store = FilterStore(node.state_dir, node.events.report_damaged_file)
        self._admitted = AdmittedParties(node, self._store)
        self._lock = asyncio.Lock()
        self._update_job = Job("update the packet filter")
        self._next_check_seconds = 0.0
        self._next_install_seconds = 0.0
        self._table: FilterTable | None = None  # the last that was given to nft
        self._rules: FilterRules | None = None  # those of that table
        self._updated_plan: NodePlan | None = None
        self._may_have_table = True  # that of an earlier daemon
        self._failed_tries = 0
        self.failure = ""

    # -- the daemon's calls

    def run_round(self, plan: NodePlan) -> None:
        is_due = plan is not self._updated_plan or monotonic_seconds() >= self._next_check_seconds
        if self._is_on and is_due:
            self._update_job.start(self.update)

    async def update(self) -> None:
        """Brings the table and the endpoint's list up to date. What nft has against it becomes ``failure``."""
        async with self._lock:
            plan = self._node.plan
            if not self._is_on or plan is None:
                return
            self._next_check_seconds = monotonic_seconds() + CHECK_SECONDS
            await self._admitted.refresh(plan)
            is_incomplete = self._admitted.is_incomplete(plan)
            self._update_record(plan)
            # The list first: a connection that the new table lets through must find its account there.
            await self._write_accounts(plan, is_incomplete=is_incomplete)
            await self._update_table(plan, drops=is_incomplete)
            self._updated_plan = plan
            if not self._store.is_saved:
                # A full disk has its own problem.
                with suppress_and_log("save the closed ports", KvtierError):
                    await write_in_thread(self._store.save)

    async def admit_operator(self, uid: int) -> None:
        """Lets a caller of the control socket reach the closed ports, as verify and doctor do next."""
        is_new = uid not in self._admitted.unit_uids
        self._admitted.add_caller(uid)
        if is_new:
            await run_shielded("admit an operator to the closed ports", self.update())

    def why_not_start(self, filtered_ports: Iterable[ClosedPort]) -> str | None:
        """Returns why a revision of 0.7.0 that would leave loopback with these ports must wait, or ``None``."""
        plan = self._node.plan
        # An operator may since have chosen that address with ``host``.
        chosen = {(use.address, use.port) for use in plan.ports} if plan is not None else set()
        needed = [port.port for port in filtered_ports if (port.address, port.port) not in chosen]
        return None if all(map(self._is_closed, needed)) else "waits for the packet filter"

    async def find_guarded(self, ports: Collection[int]) -> list[int]:
        """Returns those that the table keeps from other hosts."""
        if not all(map(self._is_closed, ports)):
            # Or the door would close its ports at each start of the daemon and each new table.
            await self.update()
        return list(filter(self._is_closed, ports))

    def _is_closed(self, number: int) -> bool:
        """Returns whether the table is in force, and keeps other hosts from that port. True where no filter is wanted."""
        if not self._is_on:
            return True
        if self._table is None or self._rules is None or self.failure or is_in_force(self._table) is False:
            return False
        return any(number in port.numbers and port.address in WILDCARDS for port in self._rules.ports)

    def facts(self) -> PortFacts | None:
        if self._updated_plan is None:
            return None  # the peers keep what the last daemon has said
        ports = (port for port in self._store.record.ports if port.to_accounts and port.to_hosts)
        reachable = tuple(port for port in ports if not is_loopback(port.address))
        return PortFacts(
            addresses=self._admitted.own_addresses, ports=reachable, is_idle=not self._has_units()
        )

    def problems(self) -> Iterator[Problem]:
        plan = self._node.plan
        if plan is not None and self.failure and not plan.emulated:
            yield self._describe_failure()

    def notes(self) -> Iterator[str]:
        if self.failure and self._node.plan is not None and self._node.plan.emulated:
            yield self._describe_failure().text

    def cancel(self) -> None:
        self._admitted.cancel()

    async def close(self) -> None:
        """Ends the updates, and removes the table if no unit is left. Otherwise the table outlives the daemon."""
        await self._update_job.close()
        # Without a plan the units may not have been listed yet.
        is_empty = self._node.plan is not None and not any(
            view.pid or view.state is UnitState.STARTING for view in self._node.supervisor.views()
        )
        if self._is_on and is_empty:
            await self._remove_table()

    def _describe_failure(self) -> Problem:
        return FILTER_FAILED(
            "every account of this host can reach the pool and the engines, since the packet filter cannot be installed",
            cause=self.failure,
            hint="it needs root and the package nftables, and kvtierd keeps trying",
        )

    # -- what to close

    def _update_record(self, plan: NodePlan) -> None:
        planned = list_closed_ports(self._node.settings, plan)
        ports = (*planned, *self._find_ports_of_old_settings(plan, planned))
        names = {peer.name for peer in self._node.settings.cluster.nodes}
        # Of any age: a peer's engines go on while its daemon is away.
        heard = self._node.membership.peer_facts(math.inf) if self._node.membership.is_clustered else {}
        peers = self._store.record.peers | {name: facts.ports for name, facts in heard.items() if facts.ports}
        peers = {name: facts for name, facts in peers.items() if name in names}
        self._store.update(ports=ports, peers=peers)

    def _find_ports_of_old_settings(self, plan: NodePlan, planned: list[ClosedPort]) -> list[ClosedPort]:
        """Returns the closed ports that the plan has no more, of the units that may still listen on them."""
        in_plan = {(use.address, use.port) for use in plan.ports} | {(p.address, p.port) for p in planned}
        closed_everywhere = {number for p in planned if p.address == ALL_ADDRESSES for number in p.numbers}

        def may_run_old_settings(unit: str) -> bool:
            view = self._node.view(unit)
            if view is None or view.state is UnitState.STOPPED:
                return False
            # One that is down may start with its last good settings.
            return not view.started or plan.unit(unit) is None or self._node.supervisor.runs_other_spec(unit)

        # The record has lost the ports of a unit that was stopped. Where it has one, it also has its exceptions.
        known = {(p.address, p.port): p for p in (*self._revision_ports(), *self._store.record.ports)}
        unplanned = [
            port for key, port in known.items() if key not in in_plan and port.port not in closed_everywhere
        ]
        return [port for port in unplanned if may_run_old_settings(port.unit)]

    # -- putting it in force

    async def _write_accounts(self, plan: NodePlan, *, is_incomplete: bool) -> None:
        if plan.unit(ENDPOINT_ID) is None:
            return
        content = PoolAccounts(
            uids=tuple(sorted(self._admitted.unit_uids)),
            client_uids=tuple(sorted(self._admitted.accounts.client_uids)),
            conf_directory=str(self._node.state_dir / "conf"),
            is_incomplete=is_incomplete,
        ).encode()
        path = self._node.runtime_dir / ACCOUNTS_FILE_NAME
        if not is_file_up_to_date(path, content, mode=0o600):
            with suppress_and_log("write the pool's accounts", KvtierError):
                await write_in_thread(write_atomic, path, content, mode=0o600)

    async def _update_table(self, plan: NodePlan, *, drops: bool) -> None:
        record = self._store.record
        peer_ports = {name: facts.ports for name, facts in record.peers.items() if facts.ports}
        has_work = bool(record.ports or peer_ports)
        if not has_work or not self._has_units():
            await self._remove_table()
            return
        accounts = self._admitted.accounts
        rules = FilterRules(
            ports=record.ports,
            uids=self._admitted.unit_uids | accounts.client_uids,
            gid=accounts.gid,
            peer_addresses=self._admitted.peer_addresses(),
            peer_ports=peer_ports,
            idle_peers={name for name, facts in record.peers.items() if facts.is_idle},
            direct_peers=set(self._direct_peers()),
            drops=drops,
        )
        table = self._table if self._table and rules == self._rules else render_table(self._name, rules)
        self._rules = rules
        self._may_have_table = True
        if is_in_force(table):
            self._table = table
            self._set_failure("")
            return
        is_retry = table == self._table and plan is self._updated_plan
        if not is_retry or monotonic_seconds() >= self._next_install_seconds:
            await self._install(table)

    def _has_units(self) -> bool:
        """Returns whether a unit runs, or is to start."""
        return any(view.pid or view.state not in _AT_REST for view in self._node.supervisor.views())

    async def _install(self, table: FilterTable) -> None:
        was_removed = table == self._table and not self.failure and is_in_force(table) is False
        self._table = table
        self._set_failure(await run_nft(self._node.access.view, table.commands))
        # A table that can be seen is restored at once, however often it is removed.
        tries_again_soon = is_in_force(table) or 0 < self._failed_tries < QUICK_TRIES
        self._next_install_seconds = 0.0 if tries_again_soon else monotonic_seconds() + RETRY_SECONDS
        if was_removed and not self.failure:
            text = f"the table inet {self._name} had been removed, as by nft flush ruleset, and is back"
            self._node.events.add("warning", "filter.restored", text)
        self._node.supervisor.wake()

    async def _remove_table(self) -> None:
        if self._may_have_table:
            await run_nft(self._node.access.view, removal_commands(self._name))
        self._may_have_table = False
        self._table = None
        self._set_failure("")

    def _set_failure(self, failure: str) -> None:
        is_emulated = self._node.plan is not None and self._node.plan.emulated
        is_new = bool(failure) and not self.failure
        self.failure = failure
        self._failed_tries = self._failed_tries + 1 if failure else 0
        if is_new and not is_emulated:
            self._node.events.add("error", FILTER_FAILED.code, self._describe_failure().text)
