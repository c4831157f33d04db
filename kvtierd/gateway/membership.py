"""Keeps this node's engines in the lists of all gateways, and takes one out and drains it before it stops."""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Container, Iterator, Mapping

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.foreign import describe_exception
from kvtierd.base.http import fetch_text
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.secrets.files import read_secret
from kvtierd.base.tasks import spawn, suppress_and_log, survive_errors, wait_for_event
from kvtierd.base.wording import join_names, unit_name
from kvtierd.cluster.peers.limits import MAX_ENGINES
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.drain import DrainExtension, DrainResult, drain
from kvtierd.engines.scraper import EngineScraper, ScrapeTarget
from kvtierd.errors import ClusterError
from kvtierd.gateway import direct_way
from kvtierd.gateway.local import LocalGateway, report_interval_seconds
from kvtierd.gateway.own_door import FindGuarded, find_none_guarded
from kvtierd.gateway.ranks import list_rank_urls
from kvtierd.gateway.wire import confirmation_from_wire, report_to_wire
from kvtierd.gateway.workers import (
    Caller,
    Confirmation,
    EngineCount,
    EngineEntry,
    WorkerReport,
    next_engine_entry,
    worker_state,
)
from kvtierd.node.restart_queue import DRAIN_SECONDS
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import sum_known
from kvtierd.plan.gateway import GatewayPlan, Worker
from kvtierd.plan.units import engine_id
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView, placeholder_spec

CONFIRM_SECONDS = 5.0  # the longest that a step waits for the gateways
CALL_SECONDS = 3.0
REFRESH_SECONDS = 1.0
POLL_SECONDS = 0.2
RETRY_SECONDS = 1.0
UNUSABLE_SECONDS = 30.0  # longer than a gateway takes to start, or to move to another node
PEER_SECONDS = 60.0  # how old a peer's list of engines may be

UNCONFIRMED = ProblemKind(
    "gateway.unconfirmed", "A gateway does not say which engines it routes to.", is_cluster_wide=True
)
NOT_RUNNING = ProblemKind(
    "gateway.not-running", "No gateway runs on the nodes that should have one.", is_cluster_wide=True
)
ENGINES_ON_LOOPBACK = ProblemKind(
    "filter.engines-on-loopback", "Without the packet filter, other hosts cannot reach an engine's own ports."
)
NO_ENGINES = ProblemKind("gateway.no-engines", "The engines are ready, but the gateway routes to none.")


@dataclasses.dataclass(slots=True)
class _Recipient:
    """A node that gets this node's reports, with its last answer and when that was asked for."""

    answer: Confirmation = dataclasses.field(default_factory=lambda: Confirmation(problem="no answer yet"))
    asked_seconds: float = float("-inf")
    answered_seconds: float = dataclasses.field(default_factory=monotonic_seconds)
    wake: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None


class GatewayMembership:
    """Reports this node's engines to all gateways, and drains an engine before it stops. Idle without ``[gateway]``.

    Args:
        unfit: Returns why a running engine cannot serve, else "".
        suspect: Returns why it may be hung, else "".
        old_worker: Returns its entry if it was started with older settings than the plan's.
        awaits_proof: Returns whether its first clients should wait a moment for the proof of its hits.
        missing: Returns the engines that peers expect here in vain. They are reported, so that gateways count them.
        is_on_trial: Returns whether it runs a change that waits for a verdict.

    Attributes:
        local: The gateway's side on this node.
        retired_names: The served names that an operator has given up on this node. The reports carry them.
    """

    def __init__(
        self,
        node: Node,
        unfit: Callable[[str], str],
        suspect: Callable[[str], str] = lambda _: "",
        old_worker: Callable[[str], Worker | None] = lambda _: None,
        awaits_proof: Callable[[str], bool] = lambda _: False,
        missing: Callable[[], tuple[EngineEntry, ...]] = tuple,
        find_guarded: FindGuarded = find_none_guarded,
        is_on_trial: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._is_on_trial = is_on_trial
        self._missing = missing
        self._awaits_proof = awaits_proof
        self._held_back: set[str] = set()  # the units that were left out for that in the last round
        self._old_worker = old_worker
        self._node = node
        self.local = LocalGateway(node, find_guarded)
        self._unfit = unfit
        self._suspect = suspect
        self._entries: dict[str, EngineEntry] = {}
        self._changed_seconds: dict[str, float] = {}  # by unit: when it last went in or out
        self.retired_names: tuple[str, ...] = ()
        # ``run_round`` adds each recipient with its task, and only that task removes it.
        self._recipients: dict[str, _Recipient] = {}
        self._withdrawn: list[tuple[str, str]] = []  # instances, once for each step that withdraws them
        self._drained: set[tuple[str, str]] = set()  # those of ``_withdrawn`` whose drain has ended
        self._drain_tasks: dict[tuple[str, str], asyncio.Task[None]] = {}  # by instance
        self._servers: object = None  # this node's gateway and door in the last round
        self._started_seconds = monotonic_seconds()
        self._closed = False
        self._unusable: Problem | None = None  # why no gateway can serve a client
        self._usable_seconds = monotonic_seconds()

    @property
    def _plan(self) -> GatewayPlan | None:
        return self._node.plan.gateway if self._node.plan is not None else None

    # -- reporting

    def run_round(self) -> None:
        """Rebuilds this node's report of its engines, and starts a reporting task for each new recipient.

        A change is sent at once, in the background.
        """
        plan = self._plan
        now = monotonic_seconds()
        if self._closed or (plan is None and not self._recipients):
            return
        self._unusable = self._find_unusable(plan) if plan is not None else None
        if self._unusable is None:
            self._usable_seconds = now
        before = self._entries
        self._held_back = set()
        self._entries = self._next_entries(plan) if plan is not None else {}
        for unit, entry in self._entries.items():
            old = before.get(unit)
            if old is None or (old.worker, old.listing) != (entry.worker, entry.listing):
                self._changed_seconds[unit] = now
        running = {entry.run_id for entry in self._entries.values() if entry.worker is not None}
        # A finished drain is kept while its instance runs: it tells ``drain_before_stop`` that the stop may go ahead.
        self._drain_tasks = {
            i: task for i, task in self._drain_tasks.items() if i in running or not task.done()
        }
        for name in self._recipient_names() - self._recipients.keys():
            recipient = self._recipients[name] = _Recipient()
            recipient.task = spawn(f"keep {name} informed of engines", self._keep_reporting(name))
        # A gateway that has started or ended changes every answer, and a door every report.
        earlier_servers = self._servers
        self._servers = (self.local.pid, self.local.door.describe())
        if before != self._entries or earlier_servers != self._servers:
            for recipient in self._recipients.values():
                recipient.wake.set()

    def _recipient_names(self) -> set[str]:
        """Returns the gateways' nodes and this node, which saves the report for the next daemon."""
        return {*self._plan.nodes, self.local.name} if self._plan is not None else set()

    def _next_entries(self, plan: GatewayPlan) -> dict[str, EngineEntry]:
        """Returns each local engine's entry for the next report, by unit."""
        # A new daemon starts from the report that the last one saved, so that adopted engines stay listed.
        before = self._entries or {
            e.unit: e for e in self.local.reports.get(self.local.name, WorkerReport()).engines
        }
        views = [view for view in self._node.supervisor.views() if view.kind == "engine"]
        # A run that was listed has clients, so its proof will not flush it. It may be its model's only engine.
        listed_runs = {entry.run_id for entry in before.values() if entry.worker is not None}
        unlisted = [view.id for view in views if (view.id, view.instance) not in listed_runs]
        self._held_back = set(filter(self._awaits_proof, unlisted))
        entries = {
            view.id: next_engine_entry(
                view,
                self._planned_worker(plan, view),
                before.get(view.id),
                daemon_uptime_seconds=monotonic_seconds() - self._started_seconds,
                draining=(view.id, view.instance) in self._withdrawn,
                unfit="its hits are being proved" if view.id in self._held_back else self._unfit(view.id),
                suspect=self._suspect(view.id),
                is_headless=self._is_headless(view.id),
            )
            for view in views
        }
        return {unit: self._add_api_key(self._add_hints(entry)) for unit, entry in entries.items()}

    def _add_hints(self, entry: EngineEntry) -> EngineEntry:
        """Adds what the gateways' choice depends on."""
        node = self._node
        planned = node.plan.unit(entry.unit) if node.plan else None
        lacks_pool = planned is not None and not node.supervisor.running_spec(planned).uses_pool
        return dataclasses.replace(entry, lacks_pool=lacks_pool, is_on_trial=self._is_on_trial(entry.unit))

    def _add_api_key(self, entry: EngineEntry) -> EngineEntry:
        """Reads a listed engine's key once for each instance, since the file may already hold that of the next."""
        if entry.worker is None or entry.api_key is not None:
            return entry
        files = (e.api_key_file for e in self._node.settings.engine if engine_id(e.name) == entry.unit)
        key_file = next(files, None)
        try:
            return dataclasses.replace(entry, api_key=read_secret(key_file) if key_file else "")
        except OSError, ValueError:  # the engine's own probe reports it
            return entry

    def _reported_entries(self) -> tuple[EngineEntry, ...]:
        """Returns the entries of this node's engines, and of those that it lacks."""
        missing = [entry for entry in self._missing() if entry.unit not in self._entries]
        return (*self._entries.values(), *missing[: max(0, MAX_ENGINES - len(self._entries))])

    def _is_headless(self, unit: str) -> bool:
        spec = self._node.plan.unit(unit) if self._node.plan else None
        return spec is not None and spec.talk is not None and not spec.talk.base_url

    def _planned_worker(self, plan: GatewayPlan, view: UnitView) -> Worker | str:
        """Returns the worker that the engine's current instance would be listed as, or why it cannot be listed."""
        node = self._node
        old_worker = self._old_worker(view.id)
        template = old_worker or plan.workers.get(view.id)
        spec = node.plan.unit(view.id) if node.plan else None
        if template is None or spec is None:
            return plan.excluded.get(view.id, "it is not in the settings")
        if old_worker is None and node.supervisor.running_spec(spec).ports != spec.ports:
            return "it runs at the address of older settings; kvtierctl apply restarts it"
        return template.model_copy(update={"id": f"{template.id}/{view.instance}"})

    async def _keep_reporting(self, name: str) -> None:
        """Sends reports to a node, on each change and periodically, and stores its answers.

        Once the node is no recipient any more, it gets an empty report and is forgotten.
        """
        recipient = self._recipients[name]
        while name in self._recipient_names():
            await self.local.door.load_identity()
            # Both before the report is built: a change during the call must cause another report, and the
            # answer to this one must not count as confirming it.
            recipient.wake.clear()
            asked_seconds = monotonic_seconds()
            answer = await self._send_report(name, self._make_report())
            self._record_caller(name, answer)
            if answer.routed.keys() != recipient.answer.routed.keys():
                self._node.supervisor.wake()
            recipient.answer = answer
            recipient.asked_seconds = asked_seconds
            if not answer.problem:
                recipient.answered_seconds = monotonic_seconds()
            await wait_for_event(recipient.wake, self._seconds_to_next_report(answer))
        await self._send_report(name, WorkerReport())  # nobody would keep its list up to date
        del self._recipients[name]

    def _make_report(self) -> WorkerReport:
        return WorkerReport(self._reported_entries(), self.retired_names, self.local.door.describe())

    def _record_caller(self, name: str, answer: Confirmation) -> None:
        """A change goes at once to the door, by this node's own report, and to that node."""
        before = self.local.callers.get(name, Caller())
        caller = self.local.callers[name] = direct_way.next_caller(before, answer)
        if caller != before:
            for each in {name, self.local.name} & self._recipients.keys():
                self._recipients[each].wake.set()

    def _seconds_to_next_report(self, answer: Confirmation) -> float:
        """Returns the pause, which is shorter during an unconfirmed change or a problem."""
        unconfirmed = [unit for unit, entry in self._entries.items() if not answer.confirms(entry)]
        if any(map(self._has_changed_recently, unconfirmed)):
            return POLL_SECONDS
        if unconfirmed or answer.problem:
            return RETRY_SECONDS
        return report_interval_seconds(len(self._recipients))

    async def _send_report(self, name: str, report: WorkerReport) -> Confirmation:
        """Sends a report to a node and returns the answer. Any failure becomes the answer's ``problem``.

        It never raises, so that the reports go on.
        """
        with survive_errors(f"report engines to {name}"):
            try:
                answer = await self._deliver_report(name, report)
            except Exception as error:
                answer = Confirmation(problem=describe_exception(error))
                raise  # to be logged and counted
        # ``survive_errors`` swallows the error that is raised again above, so this is reached after a failure too.
        return answer

    async def _deliver_report(self, name: str, report: WorkerReport) -> Confirmation:
        """Passes a report to the local gateway or a peer, and returns the answer.

        A ``ClusterError`` becomes its ``problem``.
        """
        try:
            if name == self.local.name:
                return await self.local.accept_report(name, report)
            if (link := self._node.membership.network.links.get(name)) is None:
                return Confirmation(
                    problem="it is no peer of this kvtierd; restart kvtierd after changing [cluster]"
                )
            report = direct_way.report_for(report, self.local.callers.get(name, Caller()))
            return await link.report_workers(report_to_wire(report), confirmation_from_wire, CALL_SECONDS)
        except ClusterError as error:
            return Confirmation(problem=error.why or error.message)

    async def close(self) -> None:
        """Cancels the drains and the reporting tasks, closes the placeholders, and sends a last report.

        That report lists engines again that were being drained, since their drain ends with this daemon.
        """
        self._withdrawn = []
        self.local.close()
        self.run_round()
        # Only after that round, which builds the last report and does nothing once this is set.
        self._closed = True
        tasks = [
            *self._drain_tasks.values(),
            *(r.task for r in self._recipients.values() if r.task is not None),
        ]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.local.door.load_identity()
        report = self._make_report()
        with suppress_and_log("send the last report to the gateways", TimeoutError):
            async with asyncio.timeout(RETRY_SECONDS):
                await asyncio.gather(*(self._send_report(name, report) for name in self._recipients))

    # -- confirmations

    def _gateway_recipients(self) -> dict[str, _Recipient]:
        """Returns the recipients that have a gateway by the plan, by node name in sorted order."""
        names = sorted(self._plan.nodes) if self._plan is not None else ()
        return {name: self._recipients[name] for name in names if name in self._recipients}

    def _needed_gateways(self) -> dict[str, _Recipient]:
        """Returns the gateways without the silent ones that are out for maintenance; all, if none would be left."""
        gateways = self._gateway_recipients()
        hosts_out = self._node.membership.hosts_out
        needed = {
            name: each for name, each in gateways.items() if not (each.answer.problem and name in hosts_out)
        }
        return needed or gateways

    def _has_changed_recently(self, unit: str) -> bool:
        """Returns whether the engine's worker or listing has changed within ``CONFIRM_SECONDS``."""
        # ``run_round`` records a time for every unit in ``_entries``, and callers pass no other.
        return monotonic_seconds() - self._changed_seconds[unit] < CONFIRM_SECONDS

    def _nodes_yet_to_confirm(self, unit: str) -> list[str]:
        """Returns the gateways' nodes that have not confirmed the engine's last change."""
        entry = self._entries.get(unit)
        return [
            name
            for name, gateway in self._gateway_recipients().items()
            if entry is not None
            and (gateway.asked_seconds < self._changed_seconds[unit] or not gateway.answer.confirms(entry))
        ]

    # -- for the decision on restarts

    def is_worker(self, unit: str) -> bool:
        """Returns whether the plan puts this unit behind the gateway."""
        return self._plan is not None and unit in self._plan.workers

    def have_same_model_and_role(self, unit: str, other: str) -> bool:
        """Returns whether two local engines have the same served name and role. An unknown unit has "" for both."""
        first, second = (self._entries.get(name, EngineEntry(name)) for name in (unit, other))
        return (first.served_name, first.role) == (second.served_name, second.role)

    def is_listed(self, unit: str) -> bool:
        """Returns whether the engine is offered to the gateways, even as a fallback, or is only temporarily withdrawn."""
        entry = self._entries.get(unit)
        # A withdrawn engine is out of the lists, but counts as listed until the step that withdrew it has ended.
        return entry is not None and (entry.listing != "out" or entry.run_id in self._withdrawn)

    def is_joining(self, unit: str) -> bool:
        """Returns whether the engine is about to be listed, or was within ``CONFIRM_SECONDS`` and is not confirmed yet."""
        entry = self._entries.get(unit)
        # Without the first, a rolling restart would stop the next engine while this one is still left out.
        return unit in self._held_back or bool(
            entry
            and entry.listing == "in"
            and self._has_changed_recently(unit)
            and self._nodes_yet_to_confirm(unit)
        )

    def has_stand_in(self, unit: str) -> bool | None:
        """Returns whether each gateway routes to an engine, on any node, with a withdrawn one's served name and role.

        Returns ``None`` if no gateway has answered since the engine was withdrawn, or none answers now.
        """
        entry = self._entries.get(unit)
        gateways = self._gateway_recipients().values()
        if entry is None or not gateways:
            return False
        # An earlier answer still counts the engine itself.
        fresh = [
            gateway.answer for gateway in gateways if gateway.asked_seconds >= self._changed_seconds[unit]
        ]
        answers = [answer for answer in fresh if not answer.problem]
        if not answers:
            return None
        running = [answer for answer in answers if answer.running]
        if not running:
            return False if len(answers) == len(gateways) else None
        return all(answer.routes_to(entry.served_name, entry.role) for answer in running)

    # -- orderly stops

    @contextlib.contextmanager
    def withdraw_temporarily(self, unit: str) -> Iterator[None]:
        """Keeps the engine's current instance out of the gateways' lists during the ``with`` block.

        The instance is listed again if it still serves afterwards.
        """
        if not self.is_listed(unit):
            yield
            return
        key = self._entries[unit].run_id
        # ``close`` replaces the list, so the key is removed from the one to which it was added.
        withdrawn = self._withdrawn
        withdrawn.append(key)
        try:
            self.run_round()
            yield
        finally:
            withdrawn.remove(key)
            self._drained.intersection_update(withdrawn)
            self._node.supervisor.wake()

    async def drain(
        self, unit: str, deadline_seconds: float, extension: DrainExtension | None = None
    ) -> DrainResult:
        """Waits until the gateways have dropped an unlisted engine, then until its requests have finished.

        ``deadline_seconds`` and ``extension`` limit only the second wait. A gateway that does not confirm within
        ``CONFIRM_SECONDS`` causes a warning event.
        """
        node = self._node
        entry = self._entries.get(unit)
        # ``entry`` stays that of the instance to drain, even if ``run_round`` replaces it during the waits below.
        while (missing := self._nodes_yet_to_confirm(unit)) and self._has_changed_recently(unit):  # noqa: ASYNC110 - also a deadline
            await asyncio.sleep(POLL_SECONDS / 4)
        if missing:
            node.events.add(
                "warning",
                UNCONFIRMED.code,
                f"the gateway on {', '.join(missing)} has not confirmed within {CONFIRM_SECONDS:g} s that this engine"
                " is out; it is drained all the same",
                unit=unit,
            )
        # Not the engine monitor's scraper, which follows only the ready engines of the plan.
        scraper = EngineScraper(fetch_text)
        spec = node.supervisor.running_spec(placeholder_spec(unit))
        if spec.metrics_url and (driver := node.plugins.drivers.get(spec.plugin or "")):
            await scraper.scrape({unit: ScrapeTarget(unit, spec.metrics_urls, driver)})

        def has_instance_ended() -> bool:
            view = node.view(unit)
            return view is None or entry is None or view.pid is None or view.instance != entry.instance

        outcome = await drain(
            lambda: scraper.observe_now(unit),
            deadline_seconds=deadline_seconds,
            clock=monotonic_seconds,
            ended=has_instance_ended,
            extension=extension,
        )
        # This spares the stop that follows a second drain. An engine that is not withdrawn may get requests again.
        if entry is not None and entry.run_id in self._withdrawn:
            self._drained.add(entry.run_id)
        return outcome

    def drain_before_stop(self, unit: str) -> str | None:
        """Starts draining a listed engine, and returns why its stop must wait; ``None`` once it may stop.

        This is the supervisor's precondition for stopping an engine, also one that was removed from the plan.
        """
        if not self._recipients:
            self.run_round()  # the daemon's first pass may already stop an adopted engine
        entry = self._entries.get(unit)
        if entry is None or entry.run_id in self._drained:
            return None
        if entry.run_id not in self._drain_tasks and self.is_listed(unit):
            self._drain_tasks[entry.run_id] = spawn(f"drain {unit}", self._drain_and_report(unit))
        task = self._drain_tasks.get(entry.run_id)
        return None if task is None or task.done() else "it is being drained"

    async def _drain_and_report(self, unit: str) -> None:
        """Drains the engine, adds an event with the result, and wakes the supervisor for the stop."""
        outcome = await self.drain(unit, DRAIN_SECONDS)
        self._node.events.add(
            "info" if outcome.is_complete else "warning", "engine.drained", outcome.describe(), unit=unit
        )
        self._node.supervisor.wake()

    # -- for operators

    def traffic(self) -> dict[str, Traffic]:
        """Returns, by node, what the running gateways have last said of their clients."""
        answers = {name: gateway.answer.traffic for name, gateway in self._gateway_recipients().items()}
        answers[self.local.name] = self.local.traffic
        return {name: traffic for name, traffic in answers.items() if traffic is not None}

    def status(self) -> pb.Gateway | None:
        """Returns this node's engines as all gateways see them, and other nodes' engines as the local gateway does.

        Returns ``None`` if no gateway is planned.
        """
        plan = self._plan
        local = self.local
        if plan is None:
            return None
        answers = {name: gateway.answer for name, gateway in self._needed_gateways().items()}
        counts: tuple[EngineCount, ...] = ()
        # Without a gateway here, the other nodes' engines are known only by number.
        if local.name not in answers:
            counts = next((answer.counts for answer in answers.values() if answer.counts), ())
        workers = [worker_message(local.name, entry, answers) for entry in self._reported_entries()]
        silent = local.silent_nodes()
        for name, report in sorted(local.counted_reports().items()):
            if name != local.name:
                answers = {local.name: local.confirmation_for(report)}
                workers += [
                    worker_message(name, entry, answers, local.once_routed, is_silent=name in silent)
                    for entry in report.engines
                ]
        settings = self._node.settings.gateway
        return pb.Gateway(
            name=settings.name if settings else "",
            url=plan.url,
            nodes=plan.nodes,
            workers=workers,
            counts=[count._asdict() for count in counts],
        )

    async def refresh(self) -> None:
        """Reports to all gateways now, and waits up to ``REFRESH_SECONDS`` for their answers.

        At rest, the stored answers are seconds old.
        """
        began_seconds = monotonic_seconds()
        gateways = self._gateway_recipients().values()
        for gateway in gateways:
            gateway.wake.set()
        while monotonic_seconds() - began_seconds < REFRESH_SECONDS:
            if all(gateway.asked_seconds >= began_seconds for gateway in gateways):
                return
            await asyncio.sleep(POLL_SECONDS / 4)

    def all_workers(self) -> list[pb.GatewayWorker]:
        """Returns the engines of all nodes as the gateways see them. Of some, only model, role and state may be known."""
        status = self.status() or pb.Gateway()
        workers = list(status.workers)
        for count in status.counts:
            # The counts include the engines that are known by name. A negative difference adds nothing.
            named = [w for w in status.workers if (w.model, w.role) == (count.model, count.role)]
            in_count = count.routed - sum(worker.state == "in" for worker in named)
            for number in range(count.engines - len(named)):
                state = "in" if number < in_count else "out"
                workers.append(pb.GatewayWorker(model=count.model, role=count.role, state=state))
        return workers

    def explain_listing(self, unit: str) -> list[pb.GatewayWorker]:
        """Returns a local engine's state at the gateways, with its reason, for ``kvtierctl why``.

        For the gateway's unit or "", returns all engines whose state is not "in".
        """
        status = self.status()
        if status is None or self._plan is None:
            return []
        if unit in {"", self._plan.unit}:
            return [worker for worker in status.workers if worker.state != "in"]
        return [worker for worker in status.workers if (worker.node, worker.unit) == (self.local.name, unit)]

    def notes(self) -> list[str]:
        return [*self._note_stopped_gateway(), *self._note_direct_way()]

    def _note_direct_way(self) -> list[str]:
        names = sorted(set(self.local.list_direct_callers()) - {self.local.name})
        if not names or self.local.door.describe() is None:
            return []
        return [
            (
                f"the gateway on {join_names(names)} does not come through the door, so prompts and engines' keys cross the"
                " network in plain; after an upgrade, kvtierctl restart gateway there ends that"
            )
        ]

    def _note_stopped_gateway(self) -> list[str]:
        """Returns a note if an operator has stopped this node's gateway, and no other runs."""
        plan = self._plan
        own_gateway = self._node.view(plan.unit or "") if plan is not None else None
        if plan is None or own_gateway is None or own_gateway.state is not UnitState.STOPPED:
            return []
        if self._node.is_stopped or any(r.answer.running for r in self._gateway_recipients().values()):
            return []
        nodes = join_names(sorted(plan.nodes))
        return [f"the gateway on {nodes} is stopped, so no client is served; kvtierctl start gateway"]

    def problems(self) -> Iterator[Problem]:
        """Yields the gateways that have long failed to confirm or to serve, and a failure to save the reports."""
        now = monotonic_seconds()
        for name, gateway in self._needed_gateways().items():
            if gateway.answer.problem and now - gateway.answered_seconds > 3 * CONFIRM_SECONDS:
                yield UNCONFIRMED(
                    f"the gateway on {name} does not confirm its workers",
                    cause=gateway.answer.problem,
                    hint=f"run kvtierctl status and kvtierctl logs gateway on {name}",
                    subject=name,
                )
        if self._unusable is not None and now - self._usable_seconds >= UNUSABLE_SECONDS:
            yield self._unusable
        yield from self.local.door_problems()
        if names := sorted(map(unit_name, self.local.door.unguarded_units)):
            yield ENGINES_ON_LOOPBACK(
                f"without the packet filter, the door opens no plain port of {join_names(names)}",
                cause="handovers of SGLang, allow_from and gateways of 0.7.0 or of plugins need those",
                hint="the filter needs root and the package nftables",
            )
        if self.local.save_problem is not None:
            yield self.local.save_problem

    def _find_unusable(self, plan: GatewayPlan) -> Problem | None:
        """Returns why no gateway can serve a client, unless a start, a stop or a unit's own problem explains it."""
        node = self._node
        answers = [gateway.answer for gateway in self._needed_gateways().values()]
        if not answers or any(answer.problem for answer in answers) or node.is_stopped:
            return None
        is_running = any(answer.running for answer in answers)
        own_gateway = node.view(plan.unit or "")
        if own_gateway is None and not is_running:
            return NOT_RUNNING(
                f"no gateway runs on {join_names(sorted(plan.nodes))}, so no client is served",
                hint="kvtierctl rollback on the node whose [gateway] nodes has changed,"
                " or else kvtierctl start gateway there",
            )
        is_ready = is_running and own_gateway is not None and own_gateway.state is UnitState.READY
        if not is_ready or self.local.routed or not self._are_engines_settled():
            return None
        return NO_ENGINES(
            f"the gateway on {self.local.name} routes to no engine",
            hint="kvtierctl why gateway says what is missing",
            unit=plan.unit or "",
        )

    def _are_engines_settled(self) -> bool:
        """Returns whether all local engines are ready and all engines of peers serve."""
        node = self._node
        views = [view for view in node.supervisor.views() if view.kind == "engine"]
        replicas = [r for facts in node.membership.peer_facts(PEER_SECONDS).values() for r in facts.replicas]
        is_loading_elsewhere = not all(replica.serving for replica in replicas)
        return not is_loading_elsewhere and all(view.ready for view in views)


def worker_message(
    node: str,
    entry: EngineEntry,
    answers: Mapping[str, Confirmation],
    once_routed: Container[str] = (),
    *,
    is_silent: bool = False,
) -> pb.GatewayWorker:
    """Describes one engine as the gateways see it. ``answers`` holds the gateways' confirmations by node."""
    state, reason = worker_state(entry, answers, node if is_silent else "", once_routed)
    message = pb.GatewayWorker(
        node=node, unit=entry.unit, state=state, reason=reason, model=entry.served_name, role=entry.role
    )
    message.headless = entry.is_headless
    if (worker := entry.worker) is not None:
        requests = sum_known(answer.routed.get(worker.id) for answer in answers.values())
        message.MergeFrom(pb.GatewayWorker(url=worker.url, role=worker.role, requests=requests))
        message.handover = worker.handover
        message.rank_urls.extend(list_rank_urls(worker))
    return message
