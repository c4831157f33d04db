"""Marks hosts as out for maintenance, keeps the marks of all nodes, and says when a model is out with its hosts."""

import asyncio
import functools
from collections.abc import Iterable, Iterator

from pydantic import TypeAdapter

from kvtierd.base.clock import unix_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import MAINTENANCE
from kvtierd.base.tasks import survive_errors, write_in_thread
from kvtierd.base.wording import join_names
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.limits import to_line
from kvtierd.cluster.peers.marks import (
    MAX_HOSTS_OUT,
    MAX_MARK_CHARS,
    MAX_MARK_MODELS,
    MaintenanceMark,
    ServedModel,
    merge_marks,
    next_mark_number,
)
from kvtierd.control.handlers import shielded, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.sole_models import find_sole_models
from kvtierd.errors import ClusterError
from kvtierd.gateway.local import LocalGateway
from kvtierd.gateway.workers import WorkerReport
from kvtierd.node.state import Node
from kvtierd.quantities import format_duration
from kvtierd.traffic.gateway_source import can_replace

MODEL_OUT = ProblemKind(
    "cluster.model-out",
    "No engine serves a model, and a host of it is out for maintenance.",
    is_cluster_wide=True,
)


@functools.cache
def _marks_adapter() -> TypeAdapter[list[MaintenanceMark]]:
    return TypeAdapter(list[MaintenanceMark])


class MaintenanceVerbs:
    """Fills ``Membership.marks`` from the stored file, the peers' heartbeats and this node's operators."""

    def __init__(self, node: Node, gateway: LocalGateway) -> None:
        self._node = node
        self._gateway = gateway
        self._file = StateFile(
            node.state_dir / MAINTENANCE.name, MAINTENANCE, node.events.report_damaged_file
        )
        stored: list[MaintenanceMark] = self._file.load(
            lambda content: _marks_adapter().validate_python(content["marks"]), []
        )
        node.membership.marks = {mark.node: mark for mark in stored}
        self._saved = node.membership.marks
        self._saving = asyncio.Lock()
        self._merged_facts: dict[str, NodeFacts] = {}  # by peer

    @verb("Maintenance")
    @shielded
    async def set_mark(self, node: str, is_out: bool, by: str, reason: str) -> pb.MaintenanceReply:
        """Marks a host, by default this one, as out or as back, and tells all peers.

        Raises:
            ClusterError: there is no cluster or no such node, or too many hosts are out.
            StateError: the mark cannot be stored; nothing has changed then.
        """
        membership = self._node.membership
        name = node or membership.name
        self._check_name(name)
        await membership.network.heartbeat.ask_facts()  # a peer may know a later mark
        async with self._saving:
            self._merge_heard_marks()
            was_out = name in membership.hosts_out
            mark = self._make_mark(name, is_out, by, reason)
            await self._save(membership.marks | {name: mark})
            self._adopt([mark])
        if is_out != was_out:
            what = "out for maintenance" if is_out else "back from maintenance"
            self._node.events.add("info", "cluster.maintenance", f"{_cut(by)} has marked {name} as {what}")
        answers = await membership.network.heartbeat.ask_facts()
        told = {peer for peer, facts in answers.items() if mark in facts.marks}
        return pb.MaintenanceReply(
            node=name,
            is_out=is_out,
            was_out=was_out,
            is_master=membership.master == name,
            not_told=[peer for peer in membership.network.links if peer not in told],
            sole_models=find_sole_models(membership, name) if is_out else (),
        )

    async def run_round(self) -> None:
        """Adopts the marks in the peers' heartbeats, and stores them."""
        membership = self._node.membership
        if not membership.is_clustered or self._saving.locked():
            return
        async with self._saving:
            self._merge_heard_marks()
            if membership.marks != self._saved:
                with survive_errors("save the marks of maintenance"):
                    await self._save(membership.marks)

    def marks_for_peers(self) -> tuple[MaintenanceMark, ...]:
        """Returns all marks, with those just heard: the reply to a heartbeat then confirms that its marks are in force."""
        if self._node.membership.is_clustered:
            self._merge_heard_marks()
        return tuple(self._node.membership.marks.values())

    def notes(self) -> list[str]:
        """Returns a line for each host that is out."""
        return [
            f"{name} is {mark_message(mark).text}" for name, mark in self._node.membership.hosts_out.items()
        ]

    def problems(self) -> Iterator[Problem]:
        """Yields the models of the hosts that are out for which no engine serves. Only the master hears all nodes."""
        membership = self._node.membership
        if not membership.hosts_out or not membership.is_master:
            return
        links = membership.network.links
        if any(link.facts is None and not link.problem for link in links.values()):
            return  # that peer has yet to be heard, and may have the engines
        nodes = [membership.network.facts()]
        for name, link in links.items():
            is_gone = name in membership.hosts_out and bool(link.problem)
            if link.facts is not None and not is_gone:
                nodes.append(link.facts)
        serving = {model for facts in nodes for model in _serving_models(facts)}
        hosts_by_model: dict[str, dict[str, None]] = {}
        for name, mark in membership.hosts_out.items():
            for model in mark.models:
                roles = {other.role for other in serving if other.name == model.name}
                if not can_replace(roles, model.role):
                    hosts_by_model.setdefault(model.name, {})[name] = None
        for model_name, hosts in hosts_by_model.items():
            yield MODEL_OUT(
                f"{model_name} is not served while maintenance goes on at {join_names(list(hosts))}",
                hint="start its engine there, or run one on another host",
                subject=model_name,
            )

    def _check_name(self, name: str) -> None:
        membership = self._node.membership
        if not membership.is_clustered:
            raise ClusterError(
                "this node takes part in no cluster, so no other node could hold its mark",
                hint="silence its alerts in Alertmanager; kvtierctl stop --all stops its units",
                code="cluster.none",
            )
        names = [peer.name for peer in membership.network.settings.peers]
        if name not in names:
            raise ClusterError(
                f"{_cut(name)!r} is not among the peers",
                hint=f"choose one of: {join_names(names, 20)}",
                code="cluster.no-such-node",
            )

    def _make_mark(self, name: str, is_out: bool, by: str, reason: str) -> MaintenanceMark:
        """Returns the host's next mark. One that is out already keeps its time, and its reason unless there is a new one."""
        membership = self._node.membership
        now_unix_seconds = unix_seconds()
        number = next_mark_number(membership.marks.get(name), now_unix_seconds)
        if not is_out:
            return MaintenanceMark(name, number)
        earlier = membership.hosts_out.get(name)
        if earlier is None and len(membership.hosts_out) >= MAX_HOSTS_OUT:
            raise ClusterError(
                f"{len(membership.hosts_out)} hosts are out for maintenance, and no more can be",
                hint="bring one back with kvtierctl maintenance end NODE, or remove it from [cluster] peers",
                code="cluster.too-many-out",
            )
        earlier = earlier or MaintenanceMark(name, number, True, now_unix_seconds)
        return earlier._replace(
            number=number,
            by=_cut(by),
            reason=_cut(reason) or earlier.reason,
            models=self._find_models(name) or earlier.models,
        )

    def _find_models(self, name: str) -> tuple[ServedModel, ...]:
        """Returns what a host runs, by its last heartbeat. After a restart only a gateway knows that of a dead host."""
        network = self._node.membership.network
        facts = network.facts() if name == network.node else network.link(name).facts
        reported = self._gateway.reports.get(name, WorkerReport()).engines
        engines = facts.placed_engines if facts is not None and facts.placed_engines else reported
        models = {ServedModel(_cut(each.served_name), each.role) for each in engines if each.served_name}
        return tuple(sorted(models)[:MAX_MARK_MODELS])

    def _merge_heard_marks(self) -> None:
        links = self._node.membership.network.links
        heard = {name: link.facts for name, link in links.items() if link.facts is not None}
        new = [facts for name, facts in heard.items() if facts is not self._merged_facts.get(name)]
        self._merged_facts = heard
        self._adopt(mark for facts in new for mark in facts.marks)

    def _adopt(self, marks: Iterable[MaintenanceMark]) -> None:
        membership = self._node.membership
        names = {peer.name for peer in membership.network.settings.peers}
        membership.marks = merge_marks(membership.marks, marks, names)

    async def _save(self, marks: dict[str, MaintenanceMark]) -> None:
        """Stores the marks. Raises ``StateError``."""
        await write_in_thread(self._file.write, {"marks": [mark._asdict() for mark in marks.values()]})
        self._saved = marks


def mark_message(mark: MaintenanceMark) -> pb.HostMaintenance:
    """Returns who has taken the host out, when and why. The text also says how it comes back."""
    age = format_duration(max(0.0, unix_seconds() - mark.since_unix_seconds))
    reason = f" ({mark.reason})" if mark.reason else ""
    text = f"out for maintenance{reason}, set by {mark.by} {age} ago; kvtierctl maintenance end {mark.node}"
    return pb.HostMaintenance(by=mark.by, since=mark.since_unix_seconds, reason=mark.reason, text=text)


def _serving_models(facts: NodeFacts) -> Iterator[ServedModel]:
    placed = {engine.unit: engine for engine in facts.placed_engines}
    for replica in facts.replicas:
        if replica.serving:
            engine = placed.get(replica.unit, replica)
            yield ServedModel(_cut(engine.served_name), engine.role)


def _cut(text: str) -> str:
    return to_line(text, MAX_MARK_CHARS)
