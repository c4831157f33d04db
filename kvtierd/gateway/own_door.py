"""The daemon's side of this host's door: its identity, the gateways that may call, and its roster."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from pathlib import Path

from kvtierd.base.accounts import file_owner
from kvtierd.base.files import is_file_up_to_date, write_even_if_full
from kvtierd.errors import KvtierError
from kvtierd.gateway.door.roster import ROSTER_FILE, DoorRoster
from kvtierd.gateway.identity import find_certificate, load_or_make_identity
from kvtierd.gateway.ranks import split_by_port
from kvtierd.gateway.relay.doors import IDENTITY_FILE, Identity
from kvtierd.gateway.workers import Caller, DoorReport, WorkerReport, local_url
from kvtierd.node.state import Node
from kvtierd.plan.gateways.launch import gateway_directory
from kvtierd.plan.network.addresses import is_loopback, node_address
from kvtierd.plan.network.closed_ports import admits_other_hosts, list_http_ports
from kvtierd.plan.units import DOOR_ID, engine_id

FindGuarded = Callable[[Collection[int]], Awaitable[Collection[int]]]
"""Returns those of the ports that the packet filter guards."""


async def find_none_guarded(_: Collection[int]) -> Collection[int]:
    return ()


class OwnDoor:
    """Writes the files that the door follows. A gateway without a door gets the identity too.

    Attributes:
        identity: Its certificate is "" on a host that needs none.
        write_problem: Why the door's files are not up to date.
        unguarded_units: The engines that lack a forward for want of the packet filter.
    """

    def __init__(self, node: Node, find_guarded: FindGuarded) -> None:
        self._node = node
        self._find_guarded = find_guarded
        self._directory = Path(gateway_directory(node.settings))
        self._identity_content = b""
        self._loading = asyncio.Lock()
        self.identity = Identity(str(self._directory / IDENTITY_FILE), "")
        self.write_problem = "its roster has not been written yet"
        self.unguarded_units: set[str] = set()

    async def load_identity(self) -> None:
        """Call it before a report or an answer, or the peers would take this host for one without a door."""
        node = self._node
        is_among_hosts = not is_loopback(node_address(node.settings.cluster, node.name))
        if self._identity_content or not is_among_hosts or node.witness:
            return
        async with self._loading:  # or two callers could each make one
            if not self._identity_content:
                self._identity_content = await asyncio.to_thread(
                    load_or_make_identity, Path(self.identity.file)
                )
                self.identity = Identity(self.identity.file, find_certificate(self._identity_content))

    def describe(self) -> DoorReport | None:
        node = self._node
        planned = node.plan.unit(DOOR_ID) if node.plan is not None else None
        if planned is None:
            return None
        view = node.view(DOOR_ID)
        is_running = view is not None and view.pid is not None
        port, *_ = (node.supervisor.running_spec(planned) if is_running else planned).ports or planned.ports
        return DoorReport(port, self.identity.certificate, is_running)

    async def write_files(self, report: WorkerReport, callers: Mapping[str, Caller]) -> None:
        """Takes this node's report. A failure becomes ``write_problem``."""
        plan = self._node.plan
        units = {unit.kind: unit for unit in plan.units} if plan is not None else {}
        reader = units.get("gateway") or units.get("door")
        if reader is None or not self._identity_content:
            return
        files = {Path(self.identity.file): self._identity_content}
        if "door" in units:
            files[self._directory / ROSTER_FILE] = (await self._make_roster(report, callers)).encode()
        try:
            for path, content in files.items():
                await asyncio.to_thread(update_file, path, content, 0o600, reader.user)
            self.write_problem = ""
        except KvtierError as error:
            self.write_problem = error.message_with_reason()

    async def _make_roster(self, report: WorkerReport, callers: Mapping[str, Caller]) -> DoorRoster:
        roster = DoorRoster(self.identity.certificate)
        roster.callers.extend(sorted({caller.certificate for caller in callers.values()} - {""}))
        for entry in report.engines:
            if entry.worker is None or entry.worker.local_only:
                continue
            # Also one that is out, since a gateway may not have heard of that yet.
            for worker in split_by_port([entry.worker]):
                roster.engines[worker.id] = local_url(worker)
                if entry.api_key:
                    roster.engine_keys[worker.id] = entry.api_key
        is_direct = any(caller.is_direct for caller in callers.values())
        wanted = list(self._list_forwards(report, is_direct=is_direct))
        guarded = await self._find_guarded([port for _, _, port in wanted])
        roster.forwards.extend((port, instance) for _, instance, port in wanted if port in guarded)
        self.unguarded_units = {unit for unit, _, port in wanted if port not in guarded}
        return roster

    def _list_forwards(self, report: WorkerReport, *, is_direct: bool) -> Iterator[tuple[str, str, int]]:
        """Yields the unit, its run and the port."""
        node = self._node
        planned = node.plan.gateway.workers if node.plan is not None and node.plan.gateway is not None else {}
        for_networks = {engine_id(each.name) for each in node.settings.engine if admits_other_hosts(each)}
        for entry in report.engines:
            # Before it is listed too: the parts of a prefill engine meet at its bootstrap port.
            worker = entry.worker or planned.get(entry.unit)
            if worker is None or not worker.on_loopback or not entry.instance:
                continue
            ports = {worker.bootstrap_port}
            if is_direct or entry.unit in for_networks:
                ports |= list_http_ports(worker)
            yield from ((entry.unit, entry.instance, port) for port in sorted(filter(None, ports)))


def update_file(path: Path, data: bytes, mode: int, user: str | None = None) -> None:
    """Raises ``KvtierError``."""
    account = file_owner(user)
    owner = account.owner if account else None
    if not is_file_up_to_date(path, data, mode=mode, owner=owner):
        write_even_if_full(path, data, mode=mode, owner=owner)
