"""The I/O around ``Incidents``: feeds it, saves it, tells the peers, and reports what is left to do.

The rule ``wrong-blocks`` or an operator empties the caches. This only observes that, so either of them heals.
"""

from __future__ import annotations

from collections.abc import Callable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import HEALING
from kvtierd.base.tasks import suppressed
from kvtierd.base.wording import listed, unit_name
from kvtierd.cluster.peers.facts import Incident, NodeFacts
from kvtierd.engines.failed_loads import FailedLoads
from kvtierd.engines.keys import KeyKeeper
from kvtierd.errors import StateError
from kvtierd.node.identities import UnprovenLoad
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import HealingSnapshot
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.record import Record
from kvtierd.plan.units import engine_id
from kvtierd.policy.healing.incidents import EngineRun, Incidents, remaining_on, takes_part
from kvtierd.policy.healing.quarantine import Quarantine
from kvtierd.policy.healing.replaced_weights import ReplacedRun, ReplacedWeights
from kvtierd.policy.healing.unconfirmed import UnconfirmedLoad, UnconfirmedLoads
from kvtierd.policy.rules.healing import why_not_heal
from kvtierd.pool.link import PoolLink

FRESH_SECONDS = (
    30.0  # a peer that has been silent for longer counts as gone, unless its clients are connected
)
POLL_SECONDS = 5.0  # between the master's heartbeats while an incident is open


class _Stored(Record):
    incidents: tuple[Incident, ...] = ()
    counted_lines: dict[str, tuple[str, list[int]]] = {}  # noqa: RUF012 - see ``FailedLoads.save``
    unconfirmed_loads: tuple[UnconfirmedLoad, ...] = ()
    replaced_weights: dict[str, ReplacedRun] = {}  # noqa: RUF012 - by unit


class Healer:
    """Call ``round`` before and after the supervisor's step.

    Args:
        why_policy_waits: Returns the limit that holds the rule back, or "".
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        keys: KeyKeeper,
        failed_loads: FailedLoads,
        replaced: ReplacedWeights,
        why_policy_waits: Callable[[], str],
    ) -> None:
        self._node = node
        self._pool = pool
        self._keys = keys
        self._failed_loads = failed_loads
        self._why_policy_waits = why_policy_waits
        self._file = StateFile(node.state / HEALING.name, HEALING, node.events.damaged)
        self._saved = self._file.load(_Stored.from_stored, _Stored())
        failed_loads.restore(self._saved.counted_lines)
        self.replaced = replaced
        replaced.runs = self._saved.replaced_weights
        self.unconfirmed = UnconfirmedLoads(
            node,
            pool,
            failed_loads,
            self._saved.unconfirmed_loads,
            can_purge_heal=lambda incident: self._why_purge_is_early(incident) is None,
            is_pool_empty=self._is_pool_empty,
            describe_remedy=self._describe_remedy_by_hand,
        )
        self.incidents = Incidents(self._saved.incidents)
        self.quarantine = Quarantine(pool, self._update)
        # Each unit's last run outlives its process, since its last lines may be read later.
        self._last_runs: dict[str, EngineRun] = {}
        self._ignoring: dict[str, bool] = {}  # unit -> whether that run ignores failed loads
        self._flushes: dict[Restart, bool] = {}  # pending request -> whether its engine was exposed meanwhile
        self._purgeable_since: dict[tuple[int, str], float] = {}  # by an incident's id
        self._announced: tuple[Incident, ...] = ()
        self._next_poll_seconds = 0.0

    def round(self) -> None:
        self._update()
        is_wanted = bool(self.incidents.open) and why_not_heal(self._node.settings.policy) is None
        self.quarantine.round(wanted=is_wanted)
        self.replaced.round()
        self._tell_peers()

    def weights_changed(self, unit: str, load: UnprovenLoad, why: str) -> None:
        """Opens an incident for the keys of a run that has ended, and whose weights changed during its start."""
        node = self._node
        node.events.add(
            "error", "engine.weights-changed", f"it may have saved wrong blocks: {why}", unit=unit
        )
        ended = EngineRun(unit, "", load.plugin, load.running_id)
        self.incidents.weights_changed(node.name, ended, self._read_runs())
        self._save()

    def _update(self) -> None:
        node = self._node
        if not self._keys.own and self._planned_engines():
            return  # the first round has not found the engines' keys yet
        was_open = self.incidents.open
        # Before the runs are read again: a unit may have a new one by now.
        earlier_runs = self._ignoring_runs()
        newly_replaced = self.replaced.update()
        runs = self._read_runs()
        for run in filter(None, map(self._last_runs.get, newly_replaced)):
            text = (
                "its weights were replaced through its API: its answers and the blocks it saves may be wrong"
            )
            node.events.add("error", "engine.weights-changed", text, unit=run.unit)
            self.incidents.weights_changed(node.name, run, runs)
        ignoring_runs = self._ignoring_runs() | earlier_runs
        failed = self._failed_loads.take_failed_runs()
        ignored = [run for key, run in ignoring_runs.items() if key in failed]
        self._take_flushes()
        for run in ignored:
            is_new = self.incidents.load_ignored(node.name, run, runs)
            if is_new:
                text = "it has ignored a failed load from the pool: its answers and the blocks it saves may be wrong"
                node.events.add("error", "engine.loads-ignored", text, unit=run.unit)
        self.incidents.update(
            node.name, runs, self._peers(), pool_is_readable=self.quarantine.in_force is False
        )
        self._take_purge()
        if node.plan is not None:  # without a plan, no engine and no provider would seem to run
            self.unconfirmed.update(runs, ignoring_runs, self.incidents.open)
        if was_open and not self.incidents.open:
            text = "the pool and every engine that may have held wrong blocks have been emptied"
            node.events.add("info", "tier.healed", text)
        self._save()

    # -- observations

    def _planned_engines(self) -> list[UnitSpec]:
        plan = self._node.plan
        return [unit for unit in plan.units if unit.kind == "engine"] if plan is not None else []

    def _read_runs(self) -> list[EngineRun]:
        node = self._node
        roles = {engine_id(engine.name): engine.role for engine in node.engine_settings()}
        weights_by_unit = {keys.unit: keys.in_use for keys in self._keys.own}
        runs = []
        for planned in self._planned_engines():
            view = node.view(planned.id)
            spec = node.supervisor.running_spec(planned)
            role = roles.get(spec.id, "both")
            gets_kv = (spec.uses_pool and not spec.awaits_pool) or role != "both"
            if view is None or view.pid is None or view.instance is None or not gets_kv:
                continue
            if self.replaced.is_isolated(spec.id):
                continue
            weights = weights_by_unit.get(spec.id, "")
            last = self._last_runs.get(spec.id)
            if not weights and last is not None and last.instance == view.instance:
                weights = last.weights  # a run that is stopping reports none
            outcome = spec.on_failed_load
            if outcome == "unknown" and not view.stale:
                outcome = planned.on_failed_load  # an earlier release has started it from the same settings
            self._ignoring[spec.id] = outcome == "ignores"
            self._last_runs[spec.id] = EngineRun(spec.id, view.instance, spec.plugin or "", weights, role)
            runs.append(self._last_runs[spec.id])
        return runs

    def _ignoring_runs(self) -> dict[tuple[str, str], EngineRun]:
        """Returns the last runs that ignore failed loads, by unit and instance."""
        return {(unit, run.instance): run for unit, run in self._last_runs.items() if self._ignoring[unit]}

    def _peers(self) -> list[NodeFacts]:
        return list(self._node.membership.peer_facts(FRESH_SECONDS).values())

    def _take_flushes(self) -> None:
        for request in self._node.restarts.requests:
            if request.pending and request.heals:
                self._flushes.setdefault(request, False)
        for request in list(self._flushes):
            self._flushes[request] |= request.unit in self.incidents.exposed
            if request.pending:
                continue
            was_exposed = self._flushes.pop(request)
            if request.flushed and request.before is not None and not was_exposed:
                self.incidents.emptied(request.unit, request.before.instance or "")

    def _take_purge(self) -> None:
        keeper = self._pool.keeper
        earlier = self._purgeable_since
        self._purgeable_since = {}
        for incident in self.incidents.open:
            if keeper is None or self._why_not_purge(incident) is not None:
                continue
            since = earlier.get(incident.id, monotonic_seconds())
            if keeper.purge_began_seconds > since:
                self.incidents.purged(incident)
            else:
                self._purgeable_since[incident.id] = since

    def _why_not_purge(self, incident: Incident) -> str | None:
        """Why a purge from this node would not heal the incident now."""
        why_not_here = None if self._node.membership.is_master else "the master purges the pool"
        return self._why_purge_is_early(incident) or why_not_here

    def _why_purge_is_early(self, incident: Incident) -> str | None:
        """Why the incident's blocks could return after a purge now."""
        engines = sorted(incident.suspects)
        engines += [
            f"{unit} on {peer.node}" for peer in self._peers() for unit in remaining_on(peer, incident)
        ]
        if engines:
            return f"not emptied yet: {listed(engines)}"
        if silent := self._silent_peers():
            return f"kvtierd does not answer on {listed(silent)}"
        if not self._pool_serves() or self.quarantine.in_force is None:
            return "the pool is not ready"  # and its holders may yet replay their keys
        return None

    def _is_pool_empty(self) -> bool:
        """Whether every node is known to run no member of the pool, as after a reboot."""
        peers = self._peers()
        knows_all_peers = len(peers) == len(self._node.membership.network.links)
        members_run = self._node.pool_members() or any(peer.members_run or peer.ranks for peer in peers)
        return knows_all_peers and not members_run

    def _pool_serves(self) -> bool:
        tier = self._pool.tier
        return tier.phase == "serving" and tier.state != "down"

    def _silent_peers(self) -> list[str]:
        """Nodes whose clients use the pool while their daemon says nothing of them."""
        status = self._pool.status
        connected = {peer.name for peer in status.peers if peer.links} if status is not None else set()
        return sorted(connected - {peer.node for peer in self._peers()})

    # -- what others are told

    def _save(self) -> None:
        # In one file, so that no line counts as seen while its incident is lost.
        counted_lines = self._failed_loads.save()
        loads = self.unconfirmed.lasting
        saved = (self._saved.incidents, self._saved.counted_lines, self._saved.unconfirmed_loads)
        replaced = dict(self.replaced.runs)
        if (self.incidents.all, counted_lines, loads) == saved and replaced == self._saved.replaced_weights:
            return
        stored = _Stored(
            incidents=self.incidents.all,
            counted_lines=counted_lines,
            unconfirmed_loads=loads,
            replaced_weights=replaced,
        )
        with suppressed("save the state of healing", StateError):  # the status reports a full directory
            self._file.write(stored.model_dump(mode="json"))
            self._saved = stored

    def _tell_peers(self) -> None:
        membership = self._node.membership
        now = monotonic_seconds()
        poll_is_due = membership.is_master and bool(self.incidents.open) and now >= self._next_poll_seconds
        if not membership.clustered or (self.incidents.all == self._announced and not poll_is_due):
            return
        is_sent = membership.send_heartbeats()
        if is_sent:
            self._announced = self.incidents.all
            self._next_poll_seconds = now + POLL_SECONDS

    def snapshot(self) -> HealingSnapshot | None:
        """What is left to do; ``None`` if no incident is open."""
        incidents = self.incidents.open
        if not incidents:
            return None
        suspects = {
            unit: self._why_not_empty(unit) or "" for incident in incidents for unit in incident.suspects
        }
        reasons = filter(None, map(self._why_not_purge, incidents))
        number, opened_by = min(incident.id for incident in incidents)
        cause = listed([incident.cause for incident in incidents])
        return HealingSnapshot(cause, suspects, next(reasons, ""), incident=f"{number} of {opened_by}")

    def is_suspect(self, node: str, unit: str) -> bool:
        """Whether an engine of any node may hold the blocks of an incident that is open here."""
        incidents = self.incidents.open
        if node == self._node.name:
            return any(unit in incident.suspects for incident in incidents)
        peers = [peer for peer in self._peers() if peer.node == node]
        return any(unit in remaining_on(peer, incident) for peer in peers for incident in incidents)

    def _why_not_empty(self, unit: str) -> str | None:
        if unit in self.replaced.runs:
            return "a restart would undo the replacement of its weights, so its L3 must be detached"
        if not self.quarantine.in_force:
            return self.quarantine.obstacle or "the pool is not in quarantine"
        view = self._node.view(unit)
        if view is None or not view.started:
            # One that was just adopted may serve, but the queue would neither drain it nor spare it as the last.
            return "it is not ready"
        if unit in self.incidents.exposed:
            return "the prefill engines are emptied first"
        if not self._pool_serves():
            return "the pool is not ready"  # a restarted engine would wait for it
        return None

    def problems(self) -> list[str]:
        return [
            *self.replaced.problems(),
            *map(self._describe, self.incidents.open),
            *self.unconfirmed.problems(),
        ]

    def _describe_remedy_by_hand(self, incident: Incident) -> str:
        """Returns the commands that heal an incident which is not open, and so has no quarantine."""
        text = ", then ".join(self._commands(incident, must_stop=True))
        if any(remaining_on(peer, incident) for peer in self._peers()):
            # This node learns of their stops only by heartbeat, and an earlier purge would not count.
            text += ". Purge only when this problem names no engine to stop"
        return text

    def _describe(self, incident: Incident) -> str:
        text = f"{incident.cause}, so cached blocks and answers may be wrong"
        if self.quarantine.in_force:
            text += "; the pool gives no hits until they are gone"
        no_quarantine = why_not_heal(self._node.settings.policy) or self.quarantine.obstacle
        if why := no_quarantine or self._why_policy_waits():
            text += f"; the policy cannot remove them now ({why})"
        commands = self._commands(incident, must_stop=bool(no_quarantine))
        return f"{text}. To remove them by hand: {', then '.join(commands)}"

    def _commands(self, incident: Incident, *, must_stop: bool) -> list[str]:
        """The steps that heal the incident, in order."""
        verb = "stop" if must_stop else "restart --now"
        units = sorted(incident.suspects, key=lambda unit: (unit in self.incidents.exposed, unit))
        commands = [f"kvtierctl {verb} {unit_name(unit)}" for unit in units]
        for peer in self._peers():
            remaining = remaining_on(peer, incident)
            if remaining and takes_part(peer, incident):
                commands.append(f"empty the engines of {peer.node} as its status says")
            elif remaining:
                commands += [f"kvtierctl stop {unit_name(unit)} on {peer.node}" for unit in remaining]
                must_stop = True
        commands += [f"start kvtierd on {name}" for name in self._silent_peers()]
        commands.append(
            "kvtierctl purge --yes" + ("" if self._node.membership.is_master else " on the master")
        )
        if must_stop:
            commands.append("kvtierctl start --all when this problem has gone")
        return commands
