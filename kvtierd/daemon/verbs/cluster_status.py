"""The status of the whole cluster. Each node is asked for its summary with one extra heartbeat, and only on demand."""

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from kvtierd import __version__
from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.messages import from_message, to_message
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.cluster.membership import MASTER_SILENT, VOTER_UNREACHABLE
from kvtierd.cluster.peers.limits import MAX_MESSAGE_BYTES, MAX_PROBLEMS, fit
from kvtierd.cluster.peers.wire import encode
from kvtierd.cluster.v1.peers_pb2 import NodeSummary, Traffic
from kvtierd.control.handlers import verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.difference_watch import DifferenceWatch
from kvtierd.daemon.engine_differences import engine_differences
from kvtierd.daemon.report import problem_message
from kvtierd.daemon.status import StatusCollector
from kvtierd.gateway.membership import UNCONFIRMED
from kvtierd.gateway.peer_doors import DOOR_CLOSED
from kvtierd.observe.evictions import PoolEvictions, eviction_notes, pool_evictions
from kvtierd.observe.snapshot import TIERS, TierWindow, sum_engines
from kvtierd.plan.engines.replica_setup import HIDDEN_VALUE
from kvtierd.plan.model import EngineSetup
from kvtierd.plan.pool.memory import pool_holders
from kvtierd.plan.units import pool_id
from kvtierd.rollout.records import RolloutRecord
from kvtierd.rollout.revision import Contents
from kvtierd.traffic.figures import model_rows
from kvtierd.traffic.teams import team_rows
from kvtierd.units.views import UnitView

ASK_SECONDS = 8.0  # for all nodes together
MAX_SUMMARY_BYTES = MAX_MESSAGE_BYTES // 2  # the heartbeat that carries it needs the rest

NO_ANSWER = ProblemKind("cluster.no-answer", "A node does not answer; only in `status --cluster`.")
MORE_PROBLEMS = ProblemKind(
    "cluster.more-problems", "A node has more problems than `status --cluster` lists."
)
# The problems that say no more than that the node in their subject cannot be reached.
_UNREACHED_CODES = frozenset(
    kind.code for kind in (VOTER_UNREACHABLE, MASTER_SILENT, UNCONFIRMED, DOOR_CLOSED)
)


class ClusterStatusVerbs:
    """Answers ``kvtierctl status --cluster`` and the status page. Callers that come together share one round of calls.

    Args:
        peers: Returns the nodes and their roles, as ``kvtierctl peers`` shows them.
        record: Knows which weights and image each engine has started with.
    """

    def __init__(
        self,
        status: StatusCollector,
        peers: Callable[[], pb.PeersReply],
        record: RolloutRecord,
        differences: DifferenceWatch,
    ) -> None:
        self._differences = differences
        self._record = record
        self._status = status
        self._node = status.node
        self._peers = peers
        # A caller that is cancelled leaves it running for the others. The daemon cancels it at shutdown.
        self.job = Job("cluster status")
        self._reply = pb.ClusterStatusReply()
        self._answered_seconds = float("-inf")

    @verb("ClusterStatus")
    async def cluster_status(self) -> pb.ClusterStatusReply:
        """Asks all nodes for their summaries now, and returns the cluster's status."""
        self.job.start(self._refresh_status)
        await self.job.wait()
        return self._reply

    def poll_status(self) -> pb.ClusterStatusReply | None:
        """Returns the last status of the cluster, or ``None`` if it is outdated. Starts a refresh when due."""
        age_seconds = monotonic_seconds() - self._answered_seconds
        due_seconds = self._node.membership.network.heartbeat.round_seconds / 2
        if age_seconds >= due_seconds:
            self.job.start(self._refresh_status)
        # The old answers remain valid while they are renewed, which takes up to ``ASK_SECONDS``; twice that
        # leaves a margin.
        return self._reply if age_seconds < due_seconds + 2 * ASK_SECONDS else None

    def known_nodes(self) -> Sequence[pb.Peer]:
        """Returns the nodes and their roles, which are known without asking."""
        return self._peers().peers

    async def _refresh_status(self) -> None:
        """Asks all peers for their summaries, and stores the cluster's status with this node's summary added."""
        membership = self._node.membership
        summaries = await membership.network.heartbeat.ask_summaries(ASK_SECONDS)
        peers = self._peers()
        # Outside a cluster no node is listed, so this one is added, without a role.
        if not peers.peers:
            peers.peers.add(name=membership.name, this_node=True, voter=True, version=__version__)
        self._reply = cluster_message(peers, summaries | {membership.name: self.summary()})
        self._reply.at = unix_seconds()
        self._answered_seconds = monotonic_seconds()

    def summary(self) -> NodeSummary:
        """Returns the short form of this node's status, cut to fit into a heartbeat."""
        state = self._status.read()
        ready = {view.id for view in state.views if view.ready}
        engines = {unit.id for unit in state.plan.units if unit.kind == "engine"} if state.plan else set()
        running = {view.id for view in state.views if view.started}
        observed = self._status.observer.build_snapshot()
        for engine in observed.engines:
            # A guard can close the pool to an engine that still gives its memory.
            has_never_joined = bool(engine.pool_lost) and not engine.registered
            if engine.l3_detached or engine.registered is False or has_never_joined:
                running.discard(engine.unit)
        providers = self._provider_bytes()
        summary = to_message(
            NodeSummary,
            engines_ready=len(engines & ready),
            engines_planned=len(engines),
            pool_bytes=sum(size_bytes for unit, size_bytes in providers.items() if unit in running),
            planned_pool_bytes=sum(providers.values()),
            tiers=[_tier_counts(tier) for tier in state.tiers],
            notes=_bound_notes(self._status.table.change_notes()),
            stopped=self._node.is_stopped,
            engines=self.running_engines(),
            emulated=state.plan is not None and state.plan.emulated,
            gateway_traffic=self._status.traffic.gateway_figures(),
            engine_traffic=self._status.traffic.engine_figures(),
            evictions=pool_evictions(observed),
            problems=_bound_problems([*state.problems, *self._differences.present_problems()]),
        )
        for missing in self._differences.missing_entries():
            summary.engines_planned += 1
            summary.engine_traffic.models.add(model=missing.served_name, engines=1)
        fit(summary)
        while summary.engines and summary.ByteSize() > MAX_SUMMARY_BYTES:
            summary.engines.pop()
        return summary

    def running_engines(self) -> list[NodeSummary.RunningEngine]:
        """Returns what each engine with a process was started with, which may differ from the settings now."""
        node = self._node
        loaded = {keys.unit: keys.loaded_v2 for keys in self._status.keys.local_keys}
        engines = []
        for planned in node.plan.units if node.plan else ():
            view = node.view(planned.id)
            if view is None or view.pid is None:
                continue
            setup = node.supervisor.running_spec(planned).setup
            if setup is None:
                continue
            contents = self._contents_of_run(view)
            engine = encode(
                NodeSummary.RunningEngine,
                setup,
                unit=planned.id,
                weights_digest=loaded.get(planned.id) or contents.weights,
                # podman writes no prefix.
                image_digest=contents.image.removeprefix("sha256:"),
                options=_options_for_peers(setup, planned.setup),
            )
            engines.append(engine)
        return engines

    def _contents_of_run(self, view: UnitView) -> Contents:
        """Returns what the weights' paths and the image's tag of this run stood for; empty if that is not known."""
        engine = self._record.engines.get(view.id)
        if engine is None:
            return Contents()
        revision = engine.good if engine.good_instance == view.instance else engine.starting
        if revision is None or not revision.contents.readable:
            return Contents()
        return revision.contents

    def _provider_bytes(self) -> dict[str, int]:
        """Returns the bytes that each planned provider brings to the pool, by unit."""
        if (plan := self._node.plan) is None:
            return {}
        sizes = {pool_id(h.name): h.dram_bytes for h in pool_holders(plan.pool, self._node.adjusted)}
        sizes |= {share.unit: share.dram_bytes for share in plan.pool.shares}
        return {unit.id: sizes[unit.id] for unit in plan.units if unit.id in sizes}


def _options_for_peers(running: EngineSetup, planned: EngineSetup | None) -> dict[str, str]:
    """Returns the digests of a run's options. A stored one stays here if the plan hides that option's value."""
    planned_options = planned.options if planned is not None else {}
    return {
        name: HIDDEN_VALUE if planned_options.get(name) == HIDDEN_VALUE else digest
        for name, digest in running.options.items()
    }


def _bound_problems(problems: Sequence[Problem]) -> list[Problem]:
    """Returns at most ``MAX_PROBLEMS``, one for each line. If some are left out, the last counts them."""
    by_line = {problem.text: problem for problem in problems}
    kept = list(by_line.values())
    if len(kept) > MAX_PROBLEMS:
        more = len(kept) - MAX_PROBLEMS + 1  # the one that counts them takes a place too
        kept[-more:] = [MORE_PROBLEMS(f"{more} more problems", hint="kvtierctl status there lists them")]
    return kept


def _bound_notes(notes: Sequence[str]) -> list[str]:
    """Returns at most ``MAX_PROBLEMS``. If some are left out, the last counts them."""
    lines = list(notes)
    if len(lines) > MAX_PROBLEMS:
        more = len(lines) - MAX_PROBLEMS + 1
        lines[-more:] = [f"{more} more notes; kvtierctl status there lists them"]
    return lines


def _tier_counts(tier: pb.Tier) -> NodeSummary.TierCounts:
    return NodeSummary.TierCounts(
        name=tier.name,
        query_tokens=tier.query_tokens if tier.HasField("query_tokens") else None,
        hit_tokens=tier.hit_tokens if tier.HasField("hit_tokens") else None,
        capacity_bytes=tier.capacity_bytes if tier.HasField("capacity_bytes") else None,
        used_bytes=tier.used_bytes if tier.HasField("used_bytes") else None,
    )


def cluster_message(peers: pb.PeersReply, summaries: dict[str, NodeSummary]) -> pb.ClusterStatusReply:
    """Joins the nodes and their summaries. A node without a summary has not answered."""
    reply = pb.ClusterStatusReply(
        cluster=peers.cluster, mode=peers.mode, master=peers.master, epoch=peers.epoch
    )
    answers: dict[str, NodeSummary] = {}  # in the order of the settings, so that the notes keep theirs
    problems = _assign_problems(peers.peers, summaries)
    for peer in peers.peers:
        node = reply.nodes.add(
            name=peer.name,
            role=peer.role,
            voter=peer.voter,
            witness=peer.witness,
            this_node=peer.this_node,
            version=peer.version,
        )
        if (summary := summaries.get(peer.name)) is not None:
            node.engines_ready = summary.engines_ready
            node.engines_planned = summary.engines_planned
            node.pool_bytes = summary.pool_bytes
            node.planned_pool_bytes = summary.planned_pool_bytes
            node.state = "problems" if problems[peer.name] else "ok"
            node.notes.extend(summary.notes)
            node.stopped = summary.stopped
            answers[peer.name] = summary
            # The pool's size comes from the master, or from a node outside a cluster, which has no role.
            if peer.name == peers.master or not peer.role:
                _set_pool_size(reply, summary)
                _set_evictions(reply, summary)
        else:
            node.state = "no-answer"
            node.stopped = peer.stopped
            message = peer.problem or f"no answer within {ASK_SECONDS:g} s"
            hint = "" if peer.stopped else "check that host, and systemctl status kvtierd there"
            node.problem_records.append(problem_message(NO_ANSWER(message, hint=hint, subject=peer.name)))
        node.problem_records.extend(map(problem_message, problems[peer.name]))
        if peer.HasField("maintenance"):
            _show_maintenance(node, peer.maintenance, is_master=peer.name == peers.master)
        node.problems.extend(record.text for record in node.problem_records)
    in_service = {node.name for node in reply.nodes if node.state != "maintenance"}
    reply.emulated = any(summary.emulated for summary in answers.values())
    gateways = {name: s.gateway_traffic for name, s in answers.items() if s.HasField("gateway_traffic")}
    engines = [
        s.engine_traffic if name in in_service else _ready_part(s.engine_traffic)
        for name, s in answers.items()
    ]
    reply.models.extend(model_rows(gateways, engines))
    reply.teams.extend(team_rows(gateways.values()))
    reply.notes.extend(engine_differences({name: s for name, s in answers.items() if name in in_service}))
    reply.tiers.extend(_sum_tiers(summaries.values()))
    return reply


def _assign_problems(
    peers: Sequence[pb.Peer], summaries: Mapping[str, NodeSummary]
) -> dict[str, list[Problem]]:
    """Returns each node's problems. That others cannot reach a lost node is a problem of that node, and not theirs.

    A node that was stopped or is out is not lost: what the others then report is what its absence costs.
    """
    silent = [peer for peer in peers if peer.name not in summaries]
    lost = {peer.name for peer in silent if not peer.stopped and not peer.HasField("maintenance")}
    problems: dict[str, list[Problem]] = {peer.name: [] for peer in peers}
    for peer in peers:
        for message in summaries.get(peer.name, NodeSummary()).problems:
            problem = from_message(Problem, message)
            if problem.code not in _UNREACHED_CODES or problem.subject not in lost:
                problems[peer.name].append(problem)
            elif all(known.code != problem.code for known in problems[problem.subject]):
                # The node's own line says why it is silent, and what to do.
                problems[problem.subject].append(dataclasses.replace(problem, cause="", hint=""))
    return problems


def _show_maintenance(node: pb.ClusterNode, maintenance: pb.HostMaintenance, *, is_master: bool) -> None:
    """Adds the mark, and makes notes of the node's problems. The master's stay, since they are the cluster's."""
    node.maintenance.CopyFrom(maintenance)
    node.notes.insert(0, maintenance.text)
    if is_master:
        return
    has_answered = node.state != "no-answer"
    node.state = "maintenance"
    node.notes.extend(record.text for record in node.problem_records if has_answered)
    del node.problem_records[:]


def _ready_part(traffic: Traffic) -> Traffic:
    """Returns the figures of a host that is out, in which only its ready engines count."""
    ready = Traffic(models=traffic.models, outages=traffic.outages)
    for row in ready.models:
        row.engines = row.ready_engines
    return ready


def _set_pool_size(reply: pb.ClusterStatusReply, master: NodeSummary) -> None:
    """Copies the pool's capacity and used bytes from the master's summary into the reply, if they are known."""
    for tier in master.tiers:
        if tier.name == "L3" and tier.HasField("capacity_bytes"):
            reply.pool_capacity_bytes = tier.capacity_bytes
            reply.pool_used_bytes = tier.used_bytes


def _set_evictions(reply: pb.ClusterStatusReply, master: NodeSummary) -> None:
    """Copies the pool's evictions from the master's summary into the reply, with their note, if they are known."""
    if not master.HasField("evictions"):
        return
    told = master.evictions
    reply.pool_evicted_keys = told.keys
    reply.pool_evicted_keys_age_seconds = told.age_seconds
    last_seconds_ago = told.last_seconds_ago if told.HasField("last_seconds_ago") else None
    reply.notes.extend(
        eviction_notes(PoolEvictions(told.keys, told.age_seconds, last_seconds_ago, told.has_ssd))
    )


def _sum_tiers(summaries: Iterable[NodeSummary]) -> Iterator[pb.ClusterTier]:
    """Sums the tokens of the nodes as a node sums those of its engines, so the rates are weighted by tokens.

    A node's tier counts only if both its queries and its hits are known.
    """
    counts = [
        t for s in summaries for t in s.tiers if t.HasField("query_tokens") and t.HasField("hit_tokens")
    ]
    for name in TIERS:
        if total := sum_engines(TierWindow(t.query_tokens, t.hit_tokens) for t in counts if t.name == name):
            yield pb.ClusterTier(
                name=name,
                query_tokens=total.query_tokens,
                hit_tokens=total.hit_tokens,
                hit_rate=total.hit_rate,
            )
