"""Keeps this node's engines in the lists of all gateways, and takes one out and drains it before it stops."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.foreign import describe_exception
from kvtierd.base.http import fetch_text
from kvtierd.base.tasks import spawn, suppressed, surviving
from kvtierd.base.wording import listed
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.drain import DRAIN_SECONDS, Drained, drain
from kvtierd.engines.scraper import EngineScraper, ScrapeTarget
from kvtierd.errors import ClusterError
from kvtierd.gateway.local import LocalGateway
from kvtierd.gateway.wire import confirmation_from_wire, report_to_wire
from kvtierd.gateway.workers import (
    Confirmation,
    EngineCount,
    EngineEntry,
    RestartClaim,
    WorkerReport,
    engine_entry,
    worker_state,
)
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import sum_known
from kvtierd.plan.gateway import GatewayPlan, Worker
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView, placeholder_spec

CONFIRM_SECONDS = 5.0  # the longest that a step waits for the gateways
CALL_SECONDS = 3.0
REFRESH_SECONDS = 1.0
POLL_SECONDS = 0.2
# Also the pause between reports while this node claims a turn, so it must stay well below ``local.CLAIM_SECONDS``.
RETRY_SECONDS = 1.0
REPORT_SECONDS = 5.0  # at rest; longer with more than ten gateways
UNUSABLE_SECONDS = 30.0  # longer than a gateway takes to start, or to move to another node
PEER_SECONDS = 60.0  # how old a peer's list of engines may be
_STATES_WITHOUT_PROBLEM = frozenset({UnitState.READY, UnitState.STOPPED})


@dataclasses.dataclass(slots=True)
class _Recipient:
    """A node that gets this node's reports, with its last answer and when that was asked for."""

    answer: Confirmation = dataclasses.field(default_factory=lambda: Confirmation(problem="no answer yet"))
    asked_seconds: float = float("-inf")
    answered_seconds: float = dataclasses.field(default_factory=monotonic_seconds)
    wake: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None


class GatewayMembership:
    """The engines' side of the gateways. Does nothing without ``[gateway]``.

    Args:
        unfit: Returns why a running engine cannot serve, else "".
        suspect: Returns why it may be hung, else "".
        old_worker: Returns its entry if it was started with older settings than the plan's.

    Attributes:
        local: The gateway's side on this node.
        claim: To the turn of nodes before 0.5.0; see ``rollout.earlier_releases``. ``round`` sends it.
        retired_names: The served names that an operator has given up on this node. The reports carry them.
    """

    def __init__(
        self,
        node: Node,
        unfit: Callable[[str], str],
        suspect: Callable[[str], str] = lambda _: "",
        old_worker: Callable[[str], Worker | None] = lambda _: None,
    ) -> None:
        self._old_worker = old_worker
        self._node = node
        self.local = LocalGateway(node)
        self._unfit = unfit
        self._suspect = suspect
        self._entries: dict[str, EngineEntry] = {}
        self._changed_seconds: dict[str, float] = {}  # by unit: when it last went in or out
        self.retired_names: tuple[str, ...] = ()
        self.claim: RestartClaim = ""
        self._claim: RestartClaim = ""  # as of the last round
        self._claimed_seconds = 0.0  # while there is a claim: the time of the round that made it
        # ``round`` adds each recipient with its task, and only that task removes it.
        self._recipients: dict[str, _Recipient] = {}
        self._withdrawn: list[tuple[str, str]] = []  # instances, once for each step that holds them out
        self._drained: set[tuple[str, str]] = set()  # those of ``_withdrawn`` whose drain has ended
        self._stops: dict[tuple[str, str], asyncio.Task[None]] = {}  # by instance
        self._gateway_pid: int | None = None  # on this node, in the last round
        self._closed = False
        self._unusable = ""  # why no gateway can serve a client
        self._usable_seconds = monotonic_seconds()

    @property
    def _plan(self) -> GatewayPlan | None:
        return self._node.plan.gateway if self._node.plan is not None else None

    # -- reporting

    def round(self) -> None:
        """Updates this node's report; a change is sent at once, in the background."""
        plan = self._plan
        now = monotonic_seconds()
        if self._closed or (plan is None and not self._recipients):
            return
        self._unusable = self._why_unusable(plan) if plan is not None else ""
        if not self._unusable:
            self._usable_seconds = now
        before = self._entries
        claim = self._claim
        self._entries = self._next_entries(plan) if plan is not None else {}
        self._claim = self.claim
        for unit, entry in self._entries.items():
            old = before.get(unit)
            if old is None or (old.worker, old.listing) != (entry.worker, entry.listing):
                self._changed_seconds[unit] = now
        if not claim:
            self._claimed_seconds = now
        running = {entry.key for entry in self._entries.values() if entry.worker is not None}
        # A finished drain is kept while its instance runs: it tells ``why_not_stop`` that the stop may go ahead.
        self._stops = {i: task for i, task in self._stops.items() if i in running or not task.done()}
        for name in self._recipient_names() - self._recipients.keys():
            recipient = self._recipients[name] = _Recipient()
            recipient.task = spawn(f"keep {name} informed of engines", self._keep_reporting(name))
        # The placeholders end with the gateway, and this node's report has the list written again.
        earlier_gateway_pid = self._gateway_pid
        self._gateway_pid = self.local.pid
        if (before, claim) != (self._entries, self._claim) or earlier_gateway_pid != self._gateway_pid:
            for recipient in self._recipients.values():
                recipient.wake.set()

    def _recipient_names(self) -> set[str]:
        """The gateways' nodes and this one, which saves the report for the next daemon."""
        return {*self._plan.nodes, self.local.name} if self._plan is not None else set()

    def _next_entries(self, plan: GatewayPlan) -> dict[str, EngineEntry]:
        # A new daemon starts from the report that the last one saved, so that adopted engines stay listed.
        before = self._entries or {
            e.unit: e for e in self.local.reports.get(self.local.name, WorkerReport()).engines
        }
        return {
            view.id: engine_entry(
                view,
                self._planned_worker(plan, view),
                before.get(view.id),
                now_unix_seconds=unix_seconds(),
                draining=(view.id, view.instance) in self._withdrawn,
                unfit=self._unfit(view.id),
                suspect=self._suspect(view.id),
            )
            for view in self._node.supervisor.views()
            if view.kind == "engine"
        }

    def _planned_worker(self, plan: GatewayPlan, view: UnitView) -> Worker | str:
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
        recipient = self._recipients[name]
        while name in self._recipient_names():
            # Both before the report is built: a change during the call must cause another report, and the
            # answer to this one must not count as confirming it.
            recipient.wake.clear()
            asked_seconds = monotonic_seconds()
            report = WorkerReport(tuple(self._entries.values()), self._claim, self.retired_names)
            answer = await self._send(name, report)
            if (answer.turn, answer.routed.keys()) != (recipient.answer.turn, recipient.answer.routed.keys()):
                self._node.supervisor.wake()
            recipient.answer = answer
            recipient.asked_seconds = asked_seconds
            if not answer.problem:
                recipient.answered_seconds = monotonic_seconds()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._pause_seconds(answer)):
                    await recipient.wake.wait()
        await self._send(name, WorkerReport())  # nobody would keep its list up to date
        del self._recipients[name]

    def _pause_seconds(self, answer: Confirmation) -> float:
        unconfirmed = [unit for unit, entry in self._entries.items() if not answer.confirms(entry)]
        awaits_launcher = self._gateway_pid is not None and self.local.placeholders.awaits_launcher
        if awaits_launcher or any(map(self._is_recent, unconfirmed)):
            return POLL_SECONDS
        if unconfirmed or self._claim or answer.problem:
            return RETRY_SECONDS
        return REPORT_SECONDS * max(1.0, len(self._recipients) / 10)

    async def _send(self, name: str, report: WorkerReport) -> Confirmation:
        """Never raises, so that the reports go on. Any failure becomes the answer's problem."""
        with surviving(f"report engines to {name}"):
            try:
                answer = await self._deliver(name, report)
            except Exception as error:
                answer = Confirmation(problem=describe_exception(error))
                raise  # to be logged and counted
        # ``surviving`` swallows the error that is raised again above, so this is reached after a failure too.
        return answer

    async def _deliver(self, name: str, report: WorkerReport) -> Confirmation:
        try:
            if name == self.local.name:
                return await self.local.accept(name, report)
            if (link := self._node.membership.network.links.get(name)) is None:
                return Confirmation(
                    problem="it is no peer of this kvtierd; restart kvtierd after changing [cluster]"
                )
            return await link.report_workers(report_to_wire(report), confirmation_from_wire, CALL_SECONDS)
        except ClusterError as error:
            return Confirmation(problem=error.why or error.message)

    async def close(self) -> None:
        """Sends a last report.

        Engines that were being drained are listed again in it, since their drain ends with this daemon.
        """
        self._withdrawn = []
        self.local.placeholders.close()
        self.round()
        # Only after that round, which builds the last report and does nothing once this is set.
        self._closed = True
        tasks = [*self._stops.values(), *(r.task for r in self._recipients.values() if r.task is not None)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        report = WorkerReport(tuple(self._entries.values()), retired_names=self.retired_names)
        with suppressed("send the last report to the gateways", TimeoutError):
            async with asyncio.timeout(RETRY_SECONDS):
                await asyncio.gather(*(self._send(name, report) for name in self._recipients))

    # -- confirmations

    def _gateways(self) -> dict[str, _Recipient]:
        names = sorted(self._plan.nodes) if self._plan is not None else ()
        return {name: self._recipients[name] for name in names if name in self._recipients}

    def _is_recent(self, unit: str) -> bool:
        # ``round`` records a time for every unit in ``_entries``, and callers pass no other.
        return monotonic_seconds() - self._changed_seconds[unit] < CONFIRM_SECONDS

    def _unconfirmed(self, unit: str) -> list[str]:
        """The gateways' nodes that have not confirmed the engine's last change."""
        entry = self._entries.get(unit)
        return [
            name
            for name, gateway in self._gateways().items()
            if entry is not None
            and (gateway.asked_seconds < self._changed_seconds[unit] or not gateway.answer.confirms(entry))
        ]

    # -- for the decision on restarts

    def is_worker(self, unit: str) -> bool:
        return self._plan is not None and unit in self._plan.workers

    def are_alike(self, unit: str, other: str) -> bool:
        first, second = (self._entries.get(name, EngineEntry(name)) for name in (unit, other))
        return (first.served_name, first.role) == (second.served_name, second.role)

    def is_listed(self, unit: str) -> bool:
        entry = self._entries.get(unit)
        # A withdrawn engine is out of the lists, but counts as listed until the step that holds it out has ended.
        return entry is not None and (entry.listing != "out" or entry.key in self._withdrawn)

    def is_joining(self, unit: str) -> bool:
        entry = self._entries.get(unit)
        return bool(entry and entry.listing == "in" and self._is_recent(unit) and self._unconfirmed(unit))

    def why_not_our_turn(self) -> str | None:
        """Returns why this node may not restart an engine now.

        The first gateway's node that answers decides; if none answers, the restart goes ahead.
        """
        if not self._node.membership.clustered:
            return None
        for name, gateway in self._gateways().items():
            # An answer from before this node's claim may name a turn that has passed to another node since.
            if not self._claim or gateway.asked_seconds < self._claimed_seconds:
                return f"{name} is being asked whether another node restarts an engine"
            if turn := gateway.answer.turn:
                return (
                    None if turn == self.local.name else f"{turn} restarts an engine behind the same gateway"
                )
        return None

    # -- orderly stops

    @contextlib.contextmanager
    def withdrawn(self, unit: str) -> Iterator[None]:
        """Keeps the engine's current instance out of the lists; it goes back in if it still serves afterwards."""
        if not self.is_listed(unit):
            yield
            return
        key = self._entries[unit].key
        # ``close`` replaces the list, so the key is removed from the one to which it was added.
        withdrawn = self._withdrawn
        withdrawn.append(key)
        try:
            self.round()
            yield
        finally:
            withdrawn.remove(key)
            self._drained.intersection_update(withdrawn)
            self._node.supervisor.wake()

    async def drain(self, unit: str, deadline_seconds: float) -> Drained:
        """Waits until the gateways have dropped an engine that is out of the list, then for its requests."""
        node = self._node
        entry = self._entries.get(unit)
        # ``entry`` stays that of the instance to drain, even if ``round`` replaces it during the waits below.
        while (missing := self._unconfirmed(unit)) and self._is_recent(unit):  # noqa: ASYNC110 - also a deadline
            await asyncio.sleep(POLL_SECONDS / 4)
        if missing:
            node.events.add(
                "warning",
                "gateway.unconfirmed",
                f"the gateway on {', '.join(missing)} has not confirmed within {CONFIRM_SECONDS:g} s that this engine"
                " is out; it is drained all the same",
                unit=unit,
            )
        # Not the engine monitor's scraper, which follows only the ready engines of the plan.
        scraper = EngineScraper(fetch_text)
        spec = node.supervisor.running_spec(placeholder_spec(unit))
        if spec.metrics_url and (driver := node.plugins.drivers.get(spec.plugin or "")):
            await scraper.scrape({unit: ScrapeTarget(unit, spec.metrics_url, driver)})

        def ended() -> bool:
            view = node.view(unit)
            return view is None or entry is None or view.pid is None or view.instance != entry.instance

        outcome = await drain(
            lambda: scraper.observe_now(unit), deadline_seconds=deadline_seconds, ended=ended
        )
        # This spares the stop that follows a second drain. An engine that is not held out may get requests again.
        if entry is not None and entry.key in self._withdrawn:
            self._drained.add(entry.key)
        return outcome

    def why_not_stop(self, unit: str) -> str | None:
        """The supervisor's stop gate: an engine that is stopped or removed from the plan is drained first.

        Asking records the stop, which begins that drain.
        """
        if not self._recipients:
            self.round()  # the daemon's first pass may already stop an adopted engine
        entry = self._entries.get(unit)
        if entry is None or entry.key in self._drained:
            return None
        if entry.key not in self._stops and self.is_listed(unit):
            self._stops[entry.key] = spawn(f"drain {unit}", self._drain_to_stop(unit))
        task = self._stops.get(entry.key)
        return None if task is None or task.done() else "it is being drained"

    async def _drain_to_stop(self, unit: str) -> None:
        outcome = await self.drain(unit, DRAIN_SECONDS)
        self._node.events.add(
            "info" if outcome.complete else "warning", "engine.drained", outcome.describe(), unit=unit
        )
        self._node.supervisor.wake()

    # -- for operators

    def traffic(self) -> dict[str, Traffic]:
        """Returns, by node, what the running gateways have last said of their clients."""
        answers = {name: gateway.answer.traffic for name, gateway in self._gateways().items()}
        answers[self.local.name] = self.local.traffic
        return {name: traffic for name, traffic in answers.items() if traffic is not None}

    def status(self) -> pb.Gateway | None:
        """This node's engines as all gateways see them, and those of other nodes as the gateway here does."""
        plan = self._plan
        local = self.local
        if plan is None:
            return None
        answers = {name: gateway.answer for name, gateway in self._gateways().items()}
        counts: tuple[EngineCount, ...] = ()
        if (
            local.name not in answers
        ):  # without a gateway here, the other nodes' engines are known only by number
            for answer in answers.values():
                if answer.counts:
                    counts = answer.counts
                    break
        workers = [worker_message(local.name, entry, answers) for entry in self._entries.values()]
        for name, report in sorted(local.reports.items()):
            if name != local.name:
                answers = {local.name: local.confirmation(report)}
                workers += [worker_message(name, entry, answers) for entry in report.engines]
        settings = self._node.settings.gateway
        return pb.Gateway(
            name=settings.name if settings else "",
            url=plan.url,
            nodes=plan.nodes,
            workers=workers,
            counts=[count._asdict() for count in counts],
        )

    async def refresh(self) -> None:
        """Asks the gateways now, since at rest their answers are seconds old. It waits only briefly for a silent one."""
        began_seconds = monotonic_seconds()
        gateways = self._gateways().values()
        for gateway in gateways:
            gateway.wake.set()
        while monotonic_seconds() - began_seconds < REFRESH_SECONDS:
            if all(gateway.asked_seconds >= began_seconds for gateway in gateways):
                return
            await asyncio.sleep(POLL_SECONDS / 4)

    def all_workers(self) -> list[pb.GatewayWorker]:
        """The engines of all nodes as the gateways see them. Of some, only model, role and state may be known."""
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

    def explain(self, unit: str) -> list[pb.GatewayWorker]:
        """Explains for ``kvtierctl why`` whether an engine is listed.

        For the gateway or no unit, it covers all engines that are not listed.
        """
        status = self.status()
        if status is None or self._plan is None:
            return []
        if unit in {"", self._plan.unit}:
            return [worker for worker in status.workers if worker.state != "in"]
        return [worker for worker in status.workers if (worker.node, worker.unit) == (self.local.name, unit)]

    @property
    def notes(self) -> list[str]:
        """Reports a launcher that cannot hold the placeholders' ports. ``restart`` replaces only the launcher's child."""
        if not self.local.placeholders.launcher_is_old:
            return []
        note = (
            "the gateway's launcher is from a kvtierd before 0.4.0, so another process could take a placeholder's port"
            " while the daemon is down. Run kvtierctl stop gateway-main, then kvtierctl start gateway-main;"
            " clients cannot connect in between"
        )
        return [note]

    def problems(self) -> list[str]:
        problems = [
            f"the gateway on {name} does not confirm its workers: {gateway.answer.problem}"
            for name, gateway in self._gateways().items()
            if gateway.answer.problem and monotonic_seconds() - gateway.answered_seconds > 3 * CONFIRM_SECONDS
        ]
        if self._unusable and monotonic_seconds() - self._usable_seconds >= UNUSABLE_SECONDS:
            problems.append(self._unusable)
        return [*problems, self.local.save_problem] if self.local.save_problem else problems

    def _why_unusable(self, plan: GatewayPlan) -> str:
        """Returns why no gateway could serve a client, unless the units' own problems or a start explain that."""
        node = self._node
        answers = [gateway.answer for gateway in self._gateways().values()]
        own_gateway = node.view(plan.unit or "")
        has_own_problem = own_gateway is not None and own_gateway.state not in _STATES_WITHOUT_PROBLEM
        if not answers or any(answer.problem for answer in answers) or has_own_problem or node.is_stopped:
            return ""
        nodes = listed(sorted(plan.nodes))
        if not any(answer.running for answer in answers):
            if own_gateway is not None:
                return f"the gateway on {nodes} is stopped, so no client is served; kvtierctl start gateway"
            return (
                f"no gateway runs on {nodes}, so no client is served; kvtierctl rollback on the node whose"
                " [gateway] nodes has changed, or else kvtierctl start gateway there"
            )
        if own_gateway is None or self.local.routed or not self._are_engines_settled():
            return ""
        return f"the gateway on {self.local.name} routes to no engine; kvtierctl why gateway says what is missing"

    def _are_engines_settled(self) -> bool:
        """Whether no engine is on its way to the gateway, and none here has a problem of its own."""
        node = self._node
        views = [view for view in node.supervisor.views() if view.kind == "engine"]
        replicas = [r for facts in node.membership.peer_facts(PEER_SECONDS).values() for r in facts.replicas]
        is_loading_elsewhere = not all(replica.serving for replica in replicas)
        return not is_loading_elsewhere and all(view.ready for view in views)


def worker_message(node: str, entry: EngineEntry, answers: Mapping[str, Confirmation]) -> pb.GatewayWorker:
    """Describes one engine as the gateways see it. ``answers`` holds the gateways' confirmations by node."""
    state, reason = worker_state(entry, answers)
    message = pb.GatewayWorker(
        node=node, unit=entry.unit, state=state, reason=reason, model=entry.served_name, role=entry.role
    )
    if (worker := entry.worker) is not None:
        requests = sum_known(answer.routed.get(worker.id) for answer in answers.values())
        message.MergeFrom(pb.GatewayWorker(url=worker.url, role=worker.role, requests=requests))
        message.handover = worker.handover
    return message
