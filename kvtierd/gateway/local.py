"""The gateway's side on this node: saves the nodes' reports, writes the worker file and asks what the gateway routes to."""

import asyncio
import collections
import dataclasses
import functools
import itertools
import math
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.foreign import DeadlineCalls, describe_exception
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.sanitize import sanitize
from kvtierd.base.secrets.old_key_lines import find_old_lines
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import GATEWAY_WORKERS
from kvtierd.base.tasks import Job
from kvtierd.cluster.peers.facts import ShutdownNotice
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.errors import KvtierError, StateError
from kvtierd.gateway import direct_way
from kvtierd.gateway.client import GatewayError, list_workers, remove_worker
from kvtierd.gateway.driver import RelayDriver
from kvtierd.gateway.own_door import FindGuarded, OwnDoor, find_none_guarded, update_file
from kvtierd.gateway.peer_doors import PeerDoors
from kvtierd.gateway.placeholders import Placeholders
from kvtierd.gateway.ranks import count_in_flight_by_engine, split_by_port
from kvtierd.gateway.relay.config import RelayFacts, facts_path
from kvtierd.gateway.relay.doors import DoorAddress
from kvtierd.gateway.wire import confirmation_to_wire, report_from_wire
from kvtierd.gateway.workers import (
    Caller,
    Confirmation,
    DoorReport,
    WorkerReport,
    choose_workers,
    count_engines,
    local_url,
)
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import ModelWorkers
from kvtierd.plan.gateway import GatewayDriver, GatewayPlan, Worker, WorkerState
from kvtierd.plan.network.addresses import allowed_engine_hosts, node_address
from kvtierd.plan.network.closed_ports import gateway_nodes
from kvtierd.settings import GatewaySettings

# Below ``membership.CALL_SECONDS``: a peer's call waits while the gateway is asked.
ASK_SECONDS = 1.5
UNLISTED_SECONDS = 15.0  # by then a gateway has dropped a worker that has left its list
REPORT_SECONDS = 5.0  # between a node's reports at rest; longer with more than ten gateways
MAX_REMOVALS = 8  # for each look at the gateway

WORKERS_NOT_SAVED = ProblemKind(
    "gateway.workers-not-saved", "The reports of the gateway's engines cannot be saved."
)


@dataclasses.dataclass(frozen=True, slots=True)
class _Stored:
    """By node, the last reports, and the gateways that call this node's engines."""

    nodes: dict[str, WorkerReport] = dataclasses.field(default_factory=dict)
    callers: dict[str, Caller] = dataclasses.field(default_factory=dict)


@functools.cache
def _stored_adapter() -> TypeAdapter[_Stored]:
    return TypeAdapter(_Stored)


def report_interval_seconds(recipients: int) -> float:
    """Returns the pause at rest between the reports of a node that sends them to this many nodes."""
    return REPORT_SECONDS * max(1.0, recipients / 10)


class LocalGateway:
    """Holds the last report of every node, however old; on a node without a gateway, only its own.

    Attributes:
        door: This node's.
        save_problem: Why the reports could not be saved for the next daemon.
        placeholders: They stand in for models without an engine at a plugin's gateway.
        traffic: The gateway's clients, for the answers to the nodes. The traffic monitor sets it.
        routed: The ids of the workers that the gateway has last named; ``None`` until it has answered.
        once_routed: Those that it has named since they came into its list.
        further_ranks: How many of the gateway's own workers were then the second or a later rank of an engine.
    """

    def __init__(self, node: Node, find_guarded: FindGuarded = find_none_guarded) -> None:
        self._node = node
        self.door = OwnDoor(node, find_guarded)
        self._peer_doors = PeerDoors()
        self._doors_in_use: Collection[str] = ()  # by node, as last written for the gateway
        self._new_gateway_pid: int | None = None  # a launcher that has been seen without a server of 0.7.0
        self._file = StateFile(
            node.state_dir / GATEWAY_WORKERS.name, GATEWAY_WORKERS, node.events.report_damaged_file
        )
        self._saved: _Stored | None = None
        self.save_problem: Problem | None = None
        self._started_seconds = monotonic_seconds()
        self._excluded: dict[str, str] = {}
        # When each id and each address left the list; infinite while it is in.
        self._left_seconds: dict[str, float] = {}
        self._unlisted: set[str] = set()  # reported already, and still there
        self._write_problem = "its list of workers has not been written yet"
        self._writing = asyncio.Lock()
        self._calls = DeadlineCalls()
        self._asking = Job("gateway workers")
        self._last_answer = Confirmation(running=False)
        self._counted_silent: set[str] = set()  # the nodes whose engines the last answer's counts leave out
        self.placeholders = Placeholders()
        self.traffic: pb.Traffic | None = None
        self.routed: Collection[str] | None = None
        self.once_routed: set[str] = set()
        self.further_ranks = 0
        self._old_key_lines = find_old_lines(node.state_dir)

    @property
    def name(self) -> str:
        """This node's name."""
        return self._node.name

    @property
    def _plan(self) -> GatewayPlan | None:
        """The plan of the gateway, if this node has one."""
        plan = self._node.plan.gateway if self._node.plan is not None else None
        return plan if plan is not None and plan.unit is not None else None

    @functools.cached_property
    def _stored(self) -> _Stored:
        """What was saved is restored on first use."""

        def parse(content: dict[str, Any]) -> _Stored:
            upgraded = direct_way.callers_after_upgrade(gateway_nodes(self._node.settings, self.name))
            return _stored_adapter().validate_python(
                {"nodes": content["nodes"], "callers": content.get("callers", upgraded)}
            )

        return self._file.load(parse, _Stored())

    @property
    def reports(self) -> dict[str, WorkerReport]:
        """The live mapping of each node's latest report of its engines."""
        return self._stored.nodes

    @property
    def callers(self) -> dict[str, Caller]:
        """The live mapping of what each gateway's node has said of itself."""
        return self._stored.callers

    def list_direct_callers(self) -> list[str]:
        return [name for name, caller in self._list_present_callers().items() if caller.is_direct]

    def _list_present_callers(self) -> dict[str, Caller]:
        """Leaves out the nodes that have left the cluster, or have no gateway any more."""
        settings = self._node.settings
        names = set(gateway_nodes(settings, self.name)) & {peer.name for peer in settings.cluster.nodes}
        return {name: caller for name, caller in self.callers.items() if name in names}

    def door_problems(self) -> Iterator[Problem]:
        if self._plan is not None:
            yield from self._peer_doors.problems(self.reports.keys() - self.silent_nodes())

    def close(self) -> None:
        self.placeholders.close()
        self._peer_doors.close()

    def counted_reports(self) -> dict[str, WorkerReport]:
        """Returns the reports, in which a host that is out for maintenance has only the engines that get requests."""
        reports = dict(self.reports)
        routed = self.routed or ()
        for name in self._node.membership.hosts_out.keys() & reports.keys():
            engines = [e for e in reports[name].engines if e.worker is not None and e.worker.id in routed]
            reports[name] = dataclasses.replace(reports[name], engines=tuple(engines))
        return reports

    def count_routed_by_model(self) -> tuple[ModelWorkers, ...]:
        """Returns how many engines of each model and role the gateway routes to; empty while that is not known."""
        plan = self._plan
        if plan is None or not self._last_answer.running or self._last_answer.problem:
            return ()
        routed: collections.Counter[tuple[str, str]] = collections.Counter()
        for entry in (entry for report in self.reports.values() for entry in report.engines):
            worker = entry.worker
            if worker is not None and worker.id in self._last_answer.routed:
                routed[_served_name(worker, plan), worker.role] += 1
        roles = ("prefill", "decode") if plan.disaggregated else ("both",)
        expected = {(name, role) for name in self._known_served_names(plan) for role in roles}
        return tuple(ModelWorkers(*key, routed[key]) for key in sorted(expected | routed.keys()))

    def silent_nodes(self) -> set[str]:
        """Returns the peers that have missed two reports, unless their daemon has said that its units run on."""
        plan = self._plan
        if plan is None:
            return set()
        network = self._node.membership.network
        limit_seconds = 2 * report_interval_seconds(len(plan.nodes) + 1)
        silent = set()
        for name in self.reports.keys() & network.links.keys():
            facts = network.links[name].facts
            units_run_on = facts is not None and facts.farewell == ShutdownNotice.DAEMON
            quiet_seconds = network.contact(name).last_contact_seconds
            if quiet_seconds is None:
                quiet_seconds = monotonic_seconds() - self._started_seconds
            if quiet_seconds > limit_seconds and not units_run_on:
                silent.add(name)
        return silent

    def _known_served_names(self, plan: GatewayPlan) -> set[str]:
        """Returns the served names of the reported engines whose role fits the gateway, running or not."""
        entries = (entry for report in self.reports.values() for entry in report.engines)
        return {e.served_name for e in entries if e.served_name and (e.role != "both") == plan.disaggregated}

    @property
    def pid(self) -> int | None:
        """The gateway's main process, if one runs on this node."""
        view = self._node.view(self._plan.unit or "") if self._plan else None
        return view.pid if view else None

    def why_not_start(self) -> str | None:
        """Returns a reason while the list of workers is unwritten; else ``None``."""
        return self._write_problem or None

    async def accept_from_peer(self, sender: str, request: pb.ReportWorkersRequest) -> pb.ReportWorkersReply:
        """Runs ``accept_report`` for a peer's gRPC call. Raises ``ClusterError`` if the report is malformed."""
        return confirmation_to_wire(await self.accept_report(sender, report_from_wire(request)))

    async def accept_report(self, sender: str, report: WorkerReport) -> Confirmation:
        """Stores a node's report, rewrites the worker file, and returns which of its workers the gateway routes to.

        Also removes workers that kvtierd did not list. A peer's unchanged, confirmed report gets the last answer. A node
        without a gateway stores only its own report, and answers "not running".
        """
        await self.door.load_identity()
        answer = await self._take_report(sender, report)
        plan = self._plan
        if plan is None:
            return answer
        self._watch_door(plan, sender, report)
        way = self._find_way(plan, sender)
        return dataclasses.replace(answer, certificate=self.door.identity.certificate, way=way)

    def _watch_door(self, plan: GatewayPlan, sender: str, report: WorkerReport) -> None:
        if report.door is None or sender == self.name or plan.driver != RelayDriver.name:
            return
        if report.door.is_running or any(entry.listing != "out" for entry in report.engines):
            self._peer_doors.try_soon(sender, self._locate_door(sender, report.door), self.door.identity)
        else:
            self._peer_doors.forget_failure(sender)

    def _should_use_door(self, name: str, report: WorkerReport) -> bool:
        """A peer that can still be reached directly is reached that way until its door has answered once."""
        return report.is_door_only or name == self.name or self._peer_doors.was_open(name)

    def _locate_door(self, node: str, door: DoorReport) -> DoorAddress:
        return DoorAddress(node_address(self._node.settings.cluster, node), door.port, door.certificate)

    def _find_way(self, plan: GatewayPlan, sender: str) -> str:
        """Returns how the gateway reaches the sender's engines."""
        if not self.door.identity.certificate:
            return "undecided"
        if plan.driver != RelayDriver.name:
            return "direct"
        if (pid := self.pid) is not None and pid != self._new_gateway_pid:
            if direct_way.runs_old_gateway(pid):
                return "direct"
            self._new_gateway_pid = pid
        return "door" if sender == self.name or sender in self._doors_in_use else "undecided"

    async def _take_report(self, sender: str, report: WorkerReport) -> Confirmation:
        plan = self._plan
        if plan is None and sender != self.name:
            return Confirmation(running=False)
        if any(peer.witness and peer.name == sender for peer in self._node.settings.cluster.peers):
            report = WorkerReport()  # it has no engine to list
        self.reports[sender] = report
        peers = {peer.name for peer in self._node.settings.cluster.peers} if plan is not None else set()
        for gone in self.reports.keys() - peers - {self.name, sender}:
            del self.reports[gone]
        if sender != self.name and self._is_confirmed(sender, report):
            # This node's own reports keep the answer recent, so the cost at rest is linear in the nodes.
            return self.confirmation_for(report)
        # A cancelled write could overtake the next one.
        await asyncio.shield(self._write_workers_and_reports())
        if plan is None:
            return Confirmation(running=False)
        self._asking.start(self._refresh_routed_workers, plan)  # reports that arrive together share one call
        await self._asking.wait()
        return self.confirmation_for(report)

    def _is_confirmed(self, sender: str, report: WorkerReport) -> bool:
        """Returns whether this report has been written already, and the gateway routes accordingly."""
        # A write in progress may hold another report of this sender, and ``_saved`` does not show that yet.
        if self._writing.locked() or self._saved is None or self._saved.nodes.get(sender) != report:
            return False
        if self._counted_silent != self.silent_nodes():
            return False
        answer = self.confirmation_for(report)
        return answer.running and all(map(answer.confirms, report.engines))

    def confirmation_for(self, report: WorkerReport) -> Confirmation:
        """Returns the gateway's last answer, narrowed to the workers in a report."""
        ids = [entry.worker.id for entry in report.engines if entry.worker is not None]
        return dataclasses.replace(
            self._last_answer,
            routed={i: self._last_answer.routed[i] for i in ids if i in self._last_answer.routed},
            excluded={i: self._excluded[i] for i in ids if i in self._excluded},
            problem=self._write_problem or self._last_answer.problem,
            traffic=self.traffic,
        )

    async def _write_workers_and_reports(self) -> None:
        """Writes the gateway's worker file and saves any changed reports. A failure is stored as a problem."""
        async with self._writing:
            # Copied under the lock, so that the last write has the newest reports. ``accept_report`` changes them during the
            # waits.
            stored = _Stored(dict(self.reports), self._list_present_callers())
            # First, so that the gateway finds its identity, and the door knows each engine that is listed.
            await self.door.write_files(stored.nodes.get(self.name, WorkerReport()), stored.callers)
            if (plan := self._plan) is not None:
                await self._write_workers(plan, stored.nodes)
            if stored != self._saved:
                try:
                    await asyncio.to_thread(
                        self._file.write, _stored_adapter().dump_python(stored, mode="json")
                    )
                    self._saved = stored
                    self.save_problem = None
                except StateError as error:
                    self.save_problem = WORKERS_NOT_SAVED(
                        "a restarted kvtierd will not know the gateway's workers",
                        cause=error.message_with_reason(),
                        hint=error.hint or f"check the space and the mode of {self._node.state_dir}",
                        subject=str(self._file.path),
                    )

    async def _write_workers(self, plan: GatewayPlan, reports: dict[str, WorkerReport]) -> None:
        """Writes the gateway's list of workers and placeholders, or stores in ``_write_problem`` why that failed.

        This also repairs a file that somebody else has changed or removed.
        """
        settings = self._node.settings.gateway or GatewaySettings()
        choose = functools.partial(
            choose_workers,
            reports,
            self.name,
            plan.model,
            allowed_engine_hosts(self._node.settings),
            models=plan.models if settings.model is None else None,
            mixed_weights=settings.mixed_weights,
        )
        workers, self._excluded = choose(disaggregated=plan.disaggregated)
        view = self._node.view(plan.unit or "")
        if not workers and view is not None and view.stale:
            # The roles may have changed, and nothing was restarted yet.
            (workers, self._excluded) = choose(disaggregated=not plan.disaggregated)
        has_relay = plan.driver == RelayDriver.name
        without_relay = set() if has_relay else self._known_served_names(plan)
        placeholders = await self.placeholders.update_listed(
            workers, without_relay, disaggregated=plan.disaggregated
        )
        workers = [*split_by_port(workers), *placeholders]
        # Before the file is written, or ``_remove_unlisted`` could take a new worker for a foreign one.
        self._record_listed(name for worker in workers for name in (worker.id, worker.url))
        try:
            data = await self._calls.ask(
                "render_workers()",
                lambda: self._require_driver(plan).render_workers(workers).encode(),
                seconds=ASK_SECONDS,
            )
            if has_relay:  # first, so that no engine is listed without its key
                await self._write_relay_facts(plan, reports, workers)
            await asyncio.to_thread(update_file, Path(plan.workers_file), data, 0o644)
            self._write_problem = ""
        except KvtierError as error:
            self._write_problem = error.message_with_reason()
        except Exception as error:  # noqa: BLE001 - the driver is plugin code
            self._write_problem = f"its driver cannot write the list of workers: {describe_exception(error)}"

    async def _write_relay_facts(
        self, plan: GatewayPlan, reports: dict[str, WorkerReport], workers: list[Worker]
    ) -> None:
        """Raises ``KvtierError`` if the file cannot be written for the gateway's user."""
        entries_by_id = {
            rank.id: entry
            for report in reports.values()
            for entry in report.engines
            if entry.worker is not None
            for rank in split_by_port([entry.worker])
        }
        entries = {worker.url: entries_by_id[worker.id] for worker in workers}
        doors = {
            name: self._locate_door(name, report.door)
            for name, report in reports.items()
            if report.door is not None and self._should_use_door(name, report)
        }
        other_doors = doors.keys() - {self.name}
        # A worker's id begins with its node's name.
        nodes = {worker.url: worker.id.partition("/")[0] for worker in workers}
        behind_doors = {url: node for url, node in nodes.items() if node in other_doors}
        local_urls = {worker.url: local_url(worker) for worker in workers if worker.on_loopback}
        facts = RelayFacts(
            models=sorted(self._known_served_names(plan)),
            engine_keys={url: entry.api_key for url, entry in entries.items() if entry.api_key is not None},
            old_lines=self._old_key_lines,
            served_names={url: entry.served_name for url, entry in entries.items() if entry.served_name},
            without_pool=[url for url, entry in entries.items() if entry.lacks_pool],
            certificate=self.door.identity.certificate,
            doors=doors,
            choosers=sorted(doors.keys() & plan.nodes) if len(plan.nodes) > 1 else [],
            behind_doors=behind_doors,
            local_urls=local_urls,
            direct_urls=sorted(nodes.keys() - behind_doors.keys() - local_urls.keys()),
            on_trial=[url for url, entry in entries.items() if entry.is_on_trial],
            max_running_requests={each.url: each.max_running_requests for each in workers},
            reporting_cached_tokens=[each.url for each in workers if each.reports_cached_tokens],
        )
        spec = self._node.plan.unit(plan.unit or "") if self._node.plan is not None else None
        user = spec.user if spec is not None else None
        await asyncio.to_thread(update_file, facts_path(plan.workers_file), facts.encode(), 0o600, user)
        self._doors_in_use = other_doors

    def _record_listed(self, names: Iterable[str]) -> None:
        """Records the ids and addresses in the list, and remembers those that have left it for ``UNLISTED_SECONDS``."""
        now = monotonic_seconds()
        # ``min`` turns "still in" (infinite) into "left now"; the next line undoes that for those that remain.
        left = {name: min(at, now) for name, at in self._left_seconds.items() if now - at < UNLISTED_SECONDS}
        self._left_seconds = left | dict.fromkeys(names, math.inf)

    def _require_driver(self, plan: GatewayPlan) -> GatewayDriver:
        """Returns the plan's gateway driver. Raises ``GatewayError`` if no plugin has the driver."""
        if (driver := self._node.plugins.gateways.get(plan.driver)) is None:
            raise GatewayError(f"no plugin has the driver {plan.driver!r}", code="gateway.plugin-missing")
        return driver

    async def _refresh_routed_workers(self, plan: GatewayPlan) -> None:
        """Asks the gateway which workers it routes to, and stores the answer or the error.

        It then rewrites the list if the placeholders are out of date, and removes workers that kvtierd did not list.
        """
        if self.pid is None:
            self.once_routed = set()
            self._last_answer = Confirmation(running=False)
            return
        try:
            states = await list_workers(plan, self._require_driver(plan), timeout_seconds=ASK_SECONDS)
            routable = count_in_flight_by_engine(states)
            in_flight = {name: routable[name] for name in self.placeholders.record_routable(set(routable))}
            self.further_ranks = sum(state.routable for state in states.values()) - len(routable)
            self.routed = in_flight.keys()
            still_listed = {name for name in self.once_routed if self._left_seconds.get(name) == math.inf}
            self.once_routed = still_listed | in_flight.keys()
            self._counted_silent = self.silent_nodes()
            # A worker's id begins with its node's name.
            serving = {name for name in in_flight if name.partition("/")[0] not in self._counted_silent}
            self._last_answer = Confirmation(
                in_flight, counts=count_engines(self.counted_reports().values(), serving)
            )
        except KvtierError as error:
            self._last_answer = Confirmation(problem=error.message_with_reason())
        else:
            if self.placeholders.is_list_outdated:
                await self._write_workers_and_reports()
            await self._remove_unlisted(plan, states)

    async def _remove_unlisted(self, plan: GatewayPlan, states: dict[str, WorkerState]) -> None:
        """Removes up to ``MAX_REMOVALS`` workers that kvtierd did not list, and adds one error event for each.

        Does nothing while the list cannot be written, or within ``UNLISTED_SECONDS`` of the daemon's start.

        Whoever has the admin key can add one, and a plugin's gateway would send it prompts.
        """
        if self._write_problem or monotonic_seconds() - self._started_seconds < UNLISTED_SECONDS:
            return  # the gateway may still have an earlier list
        # By address where the driver gives one, since whoever adds a worker can choose its id.
        by_name = {state.url or name: state for name, state in states.items()}
        unlisted = {name: state for name, state in by_name.items() if name not in self._left_seconds}
        for name, state in itertools.islice(unlisted.items(), MAX_REMOVALS):
            outcome = "its driver cannot remove it"
            if state.removal is not None:
                try:
                    await remove_worker(plan, state.removal, timeout_seconds=ASK_SECONDS)
                    outcome = "it is removed"
                except KvtierError as error:
                    outcome = f"it cannot be removed: {error.message}"
            if name not in self._unlisted:
                message = (
                    f"the gateway has a worker that kvtierd did not list, {sanitize(name[:200])}; {outcome}. It may"
                    ' have received prompts and the clients\' key: see docs/security.md, "The gateway"'
                )
                self._node.events.add("error", "gateway.unlisted-worker", message, unit=plan.unit or "")
        self._unlisted = set(unlisted)


def _served_name(worker: Worker, plan: GatewayPlan) -> str:
    """Returns the name that the worker reports, else its model's name in the settings, else the model itself."""
    if worker.served_name:
        return worker.served_name
    for name, model in plan.models.items():
        if model == worker.model:
            return name
    return worker.model
