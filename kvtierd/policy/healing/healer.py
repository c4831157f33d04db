"""The I/O around ``Incidents``: feeds it, saves it, tells the peers, and reports what is left to do.

The rule ``wrong-blocks`` or an operator empties the caches. This only observes that, so either of them heals.
"""

from collections.abc import Callable, Sequence

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.held_since import HeldSince
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import HEALING
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.base.wording import join_names, unit_name
from kvtierd.cluster.peers.facts import Incident, NodeFacts
from kvtierd.endpoint.control import EndpointControl
from kvtierd.engines.failed_loads import FailedLoads
from kvtierd.engines.identity import IdentityController
from kvtierd.errors import KvtierError, StateError
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.node.stores.guard_reports import GuardedRun
from kvtierd.node.stores.identities import UnprovenLoad
from kvtierd.observe.snapshot import HealingSnapshot
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.record import Record
from kvtierd.plan.units import engine_id
from kvtierd.policy.healing.incidents import EngineRun, Incidents, is_tracking_incident, suspects_on_peer
from kvtierd.policy.healing.replaced_weights import ReplacedRun, ReplacedWeights
from kvtierd.policy.healing.unconfirmed_loads import UnconfirmedLoad, UnconfirmedLoads
from kvtierd.policy.rules.healing import why_not_heal
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.leases import TimeOutVerdict
from kvtierd.pool.link import PoolLink

# A peer that has been silent for longer counts as gone, unless its clients are connected.
PEER_FACTS_MAX_AGE_SECONDS = 30.0
POLL_SECONDS = 5.0  # between the master's heartbeats while an incident is open
WRONG_BLOCKS_CACHED = ProblemKind(
    "tier.wrong-blocks", "The pool or an engine may hold wrong blocks.", is_cluster_wide=True
)


class _StoredHealingState(Record):
    incidents: tuple[Incident, ...] = ()
    counted_lines: dict[str, tuple[str, list[int]]] = {}  # noqa: RUF012 - see ``FailedLoads.export_state``
    unconfirmed_loads: tuple[UnconfirmedLoad, ...] = ()
    replaced_weights: dict[str, ReplacedRun] = {}  # noqa: RUF012 - by unit
    guarded_runs: dict[str, GuardedRun] = {}  # noqa: RUF012 - by unit


class Quarantine:
    """Switches the endpoint's quarantine and tracks its state. Call ``run_round`` in each round of the daemon.

    The endpoint saves the quarantine, so it outlasts both processes.

    Args:
        take_suspects: Is called after the quarantine is switched on or off; if on, before ``in_force`` says so.

    Attributes:
        in_force: Whether the pool is unreadable; ``None`` while the endpoint has not said.
        obstacle: Why there can be no quarantine, or "".
    """

    def __init__(self, pool: PoolLink, take_suspects: Callable[[], None]) -> None:
        self._pool = pool
        self._update_suspects = take_suspects
        self.in_force: bool | None = None
        self.obstacle = ""
        self.job = Job("set the pool's quarantine")

    def run_round(self, *, wanted: bool) -> None:
        """Starts a background job that syncs the endpoint's quarantine, if a quarantine is wanted or on.

        Otherwise, and without an endpoint, sets ``in_force`` to ``False``.
        """
        endpoint = self._pool.endpoint
        status = self._pool.status
        if endpoint is None:
            self.in_force = False
            self.obstacle = "the engines reach the MetaService without an endpoint"
        elif wanted or self.in_force or (status is not None and status.quarantined):
            # A connection of its own, since the command waits for loads and the shared one must stay free.
            self.job.start(self._try_switch, EndpointControl(endpoint.path), wanted=wanted)
        else:
            self.in_force = False

    async def _try_switch(self, endpoint: EndpointControl, *, wanted: bool) -> None:
        """Switches the quarantine and closes the connection. A failure only sets ``in_force`` to ``None``."""
        with suppress_and_log("set the endpoint's quarantine", KvtierError):  # tried again in the next round
            try:
                await self._switch(endpoint, wanted=wanted)
            except KvtierError:
                self.in_force = None
                raise
            finally:
                await endpoint.close()

    async def _switch(self, endpoint: EndpointControl, *, wanted: bool) -> None:
        """Switches the endpoint's quarantine if needed and possible, and updates ``in_force`` and ``obstacle``.

        A switch also makes the healer update its suspects.
        """
        status = EndpointStatus.model_validate(await endpoint.status())
        self.in_force = wanted and status.quarantined
        self.obstacle = "the endpoint cannot read the calls of a client" if status.plain_links else ""
        if status.quarantined == wanted or (wanted and self.obstacle):
            return
        await endpoint.quarantine(on=wanted)
        self._update_suspects()  # an engine that has started meanwhile could still read the pool
        self.in_force = wanted


class Healer:
    """Tracks this node's incidents of wrong blocks. Call ``run_round`` before and after the supervisor's step.

    Args:
        why_policy_waits: Returns the limit that blocks the rule ``wrong-blocks``, or "".
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        keys: IdentityController,
        failed_loads: FailedLoads,
        replaced: ReplacedWeights,
        why_policy_waits: Callable[[], str],
    ) -> None:
        self._node = node
        self._pool = pool
        self._identities = keys
        self._failed_loads = failed_loads
        self._why_policy_waits = why_policy_waits
        self._file = StateFile(node.state_dir / HEALING.name, HEALING, node.events.report_damaged_file)
        self._saved = self._file.load(_StoredHealingState.from_stored, _StoredHealingState())
        failed_loads.restore(self._saved.counted_lines)
        node.guards.runs = dict(self._saved.guarded_runs)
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
        self.quarantine = Quarantine(pool, self._update_incidents)
        # Each unit's last run outlives its process, since its last lines may be read later.
        self._last_runs: dict[str, EngineRun] = {}
        self._ignores_failed_loads: dict[str, bool] = {}  # unit -> whether that run ignores failed loads
        self._flushes: dict[Restart, bool] = {}  # pending request -> whether its engine was exposed meanwhile
        self._purgeable_since: HeldSince[tuple[int, str]] = HeldSince()  # by an incident's id
        # When the late saves that are not judged yet were seen: by unit, and by unit and their count.
        self._first_late_at: HeldSince[str] = HeldSince()
        self._last_late_at: HeldSince[tuple[str, int]] = HeldSince()
        self._announced: tuple[Incident, ...] = ()
        self._next_poll_seconds = 0.0

    def run_round(self) -> None:
        """Updates the incidents and the quarantine, isolates engines with replaced weights, and tells the peers."""
        self._update_incidents()
        is_wanted = bool(self.incidents.open) and why_not_heal(self._node.settings.policy) is None
        self.quarantine.run_round(wanted=is_wanted)
        self.replaced.run_round()
        self._announce_incidents()

    def report_changed_weights(self, unit: str, load: UnprovenLoad, why: str) -> None:
        """Opens and saves an incident, with an error event, for an ended run whose weights changed during its start."""
        node = self._node
        node.events.add(
            "error", "engine.weights-changed", f"it may have saved wrong blocks: {why}", unit=unit
        )
        ended = EngineRun(unit, "", load.plugin, load.running_id)
        self._record_changed_weights(ended, self._refresh_runs())
        self._save()

    def _record_changed_weights(self, run: EngineRun, runs: Sequence[EngineRun]) -> None:
        cause = f"{run.unit} on {self._node.name} may have loaded other weights than its keys named"
        self.incidents.record_wrong_blocks(self._node.name, run, runs, cause)

    def report_wrong_hits(self, unit: str) -> None:
        """Opens and saves an incident for an engine that its proof has convicted after its clients had the pool."""
        runs = self._refresh_runs()
        if unit in self._last_runs:
            cause = f"the hits of {unit} on {self._node.name} were wrong"
            self.incidents.record_wrong_blocks(self._node.name, self._last_runs[unit], runs, cause)
            self._save()

    def clear_guard_report(self, spec: UnitSpec) -> None:
        """Removes the report of the unit's last run before a start. Its late saves open an incident first."""
        guards = self._node.guards
        guards.track(spec)
        if spec.id not in guards.runs:
            return
        guards.refresh()
        self._record_late_saves(self._refresh_runs(), last_chance_of=spec.id)
        self._save()  # before the only other record of them is gone
        guards.remove(spec.id)
        guards.track(spec)
        self._save()

    def _record_late_saves(self, runs: Sequence[EngineRun], *, last_chance_of: str = "") -> None:
        """Opens incidents for all engines of the pool, with an error event, if an engine reports a new late save.

        A save that has only waited for a lost provider gets a warning. While that is open, it stays new, unless it is
        of the unit ``last_chance_of``.
        """
        node = self._node
        guards = node.guards
        now = monotonic_seconds()
        units = list(filter(guards.has_new_late_saves, guards.runs))
        self._first_late_at.observe(units, now)
        self._last_late_at.observe([(unit, guards.report_of(unit).late_saves) for unit in units], now)
        for (unit, _), last_at in self._last_late_at.items():
            verdict = TimeOutVerdict.MAY_HAVE_HARMED
            if guards.have_new_saves_timed_out(unit):
                verdict = self._pool.leases.judge_time_outs(self._first_late_at[unit], last_at, now)
            if verdict is TimeOutVerdict.UNDECIDED and unit != last_chance_of:
                continue
            guards.take_late_saves(unit)
            del self._first_late_at[unit]
            if verdict is TimeOutVerdict.HARMLESS:
                text = "a save has timed out while a provider was lost; it has overwritten no other block"
                node.events.add("warning", "engine.save-timed-out", text, unit=unit)
                continue
            text = "a save has outlasted its lease, and may have overwritten any block in the pool"
            node.events.add("error", "engine.late-save", text, unit=unit)
            # Peers do not tell which plugins their engines have.
            named = {engine.plugin for engine in node.settings.engine} | {run.plugin for run in runs}
            self.incidents.record_late_save(node.name, unit, {*node.plugins.drivers, *named}, runs)

    def _update_incidents(self) -> None:
        """Opens, advances and heals incidents from what engines, peers and pool report, adds events, and saves.

        Does nothing until the keys of the planned engines are known.
        """
        node = self._node
        if not self._identities.local_keys and self._planned_engines():
            return  # the first round has not found the engines' keys yet
        was_open = self.incidents.open
        # Before the runs are read again: a unit may have a new one by now.
        earlier_runs = self._runs_ignoring_failed_loads()
        newly_replaced = self.replaced.update()
        runs = self._refresh_runs()
        for run in filter(None, map(self._last_runs.get, newly_replaced)):
            text = (
                "its weights were replaced through its API: its answers and the blocks it saves may be wrong"
            )
            node.events.add("error", "engine.weights-changed", text, unit=run.unit)
            self._record_changed_weights(run, runs)
        self._record_late_saves(runs)
        ignoring_runs = self._runs_ignoring_failed_loads() | earlier_runs
        failed = self._failed_loads.take_failed_runs()
        ignored = [run for key, run in ignoring_runs.items() if key in failed]
        self._record_finished_flushes()
        for run in ignored:
            is_new = self.incidents.record_ignored_load(node.name, run, runs)
            if is_new:
                text = "it has ignored a failed load from the pool: its answers and the blocks it saves may be wrong"
                node.events.add("error", "engine.loads-ignored", text, unit=run.unit)
        self.incidents.update(
            node.name, runs, self._fresh_peer_facts(), pool_is_readable=self.quarantine.in_force is False
        )
        self._heal_purged_incidents()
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

    def _refresh_runs(self) -> list[EngineRun]:
        """Returns the running engines that can get KV from others, and records each as its unit's last run."""
        node = self._node
        roles = {engine_id(engine.name): engine.role for engine in node.engine_settings()}
        weights_by_unit = {keys.unit: keys.id_in_use for keys in self._identities.local_keys}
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
            self._ignores_failed_loads[spec.id] = spec.on_failed_load == "ignores"
            self._last_runs[spec.id] = EngineRun(spec.id, view.instance, spec.plugin or "", weights, role)
            runs.append(self._last_runs[spec.id])
        return runs

    def _runs_ignoring_failed_loads(self) -> dict[tuple[str, str], EngineRun]:
        """Returns the last runs that ignore failed loads, by unit and instance."""
        return {
            (unit, run.instance): run
            for unit, run in self._last_runs.items()
            if self._ignores_failed_loads[unit]
        }

    def _fresh_peer_facts(self) -> list[NodeFacts]:
        return list(self._node.membership.peer_facts(PEER_FACTS_MAX_AGE_SECONDS).values())

    def _record_finished_flushes(self) -> None:
        """Tracks the restart queue's healing flushes, and clears each suspect that was flushed while not exposed."""
        for request in self._node.restarts.requests:
            if request.is_pending and request.heals:
                self._flushes.setdefault(request, False)
        for request in list(self._flushes):
            self._flushes[request] |= request.unit in self.incidents.exposed
            if request.is_pending:
                continue
            was_exposed = self._flushes.pop(request)
            if request.flushed and request.before is not None and not was_exposed:
                self.incidents.record_flush(request.unit, request.before.instance or "")

    def _heal_purged_incidents(self) -> None:
        """Notes since when a purge would heal each open incident, and marks it healed if a purge began after that."""
        controller = self._pool.controller
        if controller is None:
            self._purgeable_since.clear()
            return
        purgeable = [incident for incident in self.incidents.open if self._why_not_purge(incident) is None]
        self._purgeable_since.observe([incident.id for incident in purgeable], monotonic_seconds())
        for incident in purgeable:
            if controller.purge_began_seconds > self._purgeable_since[incident.id]:
                self.incidents.record_purge(incident)
                del self._purgeable_since[incident.id]

    def _why_not_purge(self, incident: Incident) -> str | None:
        """Returns why a purge from this node would not heal the incident now, or ``None``."""
        why_not_here = None if self._node.membership.is_master else "the master purges the pool"
        return self._why_purge_is_early(incident) or why_not_here

    def _why_purge_is_early(self, incident: Incident) -> str | None:
        """Returns why the incident's blocks could come back after a purge now, or ``None``."""
        engines = sorted(incident.suspects)
        engines += [
            f"{unit} on {peer.node}"
            for peer in self._fresh_peer_facts()
            for unit in suspects_on_peer(peer, incident)
        ]
        if engines:
            return f"not emptied yet: {join_names(engines)}"
        if silent := self._silent_peers():
            return f"kvtierd does not answer on {join_names(silent)}"
        if not self._is_pool_serving() or self.quarantine.in_force is None:
            return "the pool is not ready"  # and its holders may yet replay their keys
        return None

    def _is_pool_empty(self) -> bool:
        """Returns whether it is known that no member of the pool is running now on any node, as after a reboot."""
        peers = self._fresh_peer_facts()
        knows_all_peers = len(peers) == len(self._node.membership.network.links)
        members_run = self._node.pool_members() or any(peer.members_run or peer.ranks for peer in peers)
        return knows_all_peers and not members_run

    def _is_pool_serving(self) -> bool:
        tier = self._pool.pool_view
        return tier.phase == "serving" and tier.state != "down"

    def _silent_peers(self) -> list[str]:
        """Returns the nodes whose clients are connected to the pool but whose daemon sent no recent heartbeat."""
        status = self._pool.status
        connected = {peer.name for peer in status.peers if peer.links} if status is not None else set()
        return sorted(connected - {peer.node for peer in self._fresh_peer_facts()})

    # -- what others are told

    def _save(self) -> None:
        """Writes the healing state to its file if it has changed. A failed write is not raised."""
        # In one file, so that no line counts as seen while its incident is lost.
        counted_lines = self._failed_loads.export_state()
        loads = self.unconfirmed.persistent_loads
        saved = (self._saved.incidents, self._saved.counted_lines, self._saved.unconfirmed_loads)
        replaced = dict(self.replaced.runs)
        guarded = dict(self._node.guards.runs)
        has_same_runs = (replaced, guarded) == (self._saved.replaced_weights, self._saved.guarded_runs)
        if (self.incidents.all, counted_lines, loads) == saved and has_same_runs:
            return
        stored = _StoredHealingState(
            incidents=self.incidents.all,
            counted_lines=counted_lines,
            unconfirmed_loads=loads,
            replaced_weights=replaced,
            guarded_runs=guarded,
        )
        with suppress_and_log("save the state of healing", StateError):  # the status reports a full directory
            self._file.write(stored.model_dump(mode="json"))
            self._saved = stored

    def _announce_incidents(self) -> None:
        """Sends heartbeats when the incidents change, and on the master periodically while an incident is open."""
        membership = self._node.membership
        now = monotonic_seconds()
        poll_is_due = membership.is_master and bool(self.incidents.open) and now >= self._next_poll_seconds
        if not membership.is_clustered or (self.incidents.all == self._announced and not poll_is_due):
            return
        is_sent = membership.send_heartbeats()
        if is_sent:
            self._announced = self.incidents.all
            self._next_poll_seconds = now + POLL_SECONDS

    def snapshot(self) -> HealingSnapshot | None:
        """Returns the suspects that are left to empty and why the purge must wait; ``None`` if no incident is open."""
        incidents = self.incidents.open
        if not incidents:
            return None
        suspects = {
            unit: self._why_not_flush(unit) or "" for incident in incidents for unit in incident.suspects
        }
        reasons = filter(None, map(self._why_not_purge, incidents))
        number, opened_by = min(incident.id for incident in incidents)
        cause = join_names(list(dict.fromkeys(incident.cause for incident in incidents)))
        return HealingSnapshot(cause, suspects, next(reasons, ""), incident=f"{number} of {opened_by}")

    def is_suspect(self, node: str, unit: str) -> bool:
        """Returns whether an engine of any node may hold the blocks of an incident that is open here."""
        incidents = self.incidents.open
        if node == self._node.name:
            return any(unit in incident.suspects for incident in incidents)
        peers = [peer for peer in self._fresh_peer_facts() if peer.node == node]
        return any(unit in suspects_on_peer(peer, incident) for peer in peers for incident in incidents)

    def _why_not_flush(self, unit: str) -> str | None:
        """Returns why a suspect's caches cannot be emptied yet, by flush or restart; ``None`` if they can."""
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
        if not self._is_pool_serving():
            return "the pool is not ready"  # a restarted engine would wait for it
        return None

    def problems(self) -> list[Problem]:
        """Returns a problem for each engine with replaced weights, cause of incidents and unconfirmed load."""
        by_cause: dict[str, list[Incident]] = {}
        for incident in self.incidents.open:
            by_cause.setdefault(incident.cause, []).append(incident)
        return [
            *self.replaced.problems(),
            *map(self._describe_incidents, by_cause.values()),
            *self.unconfirmed.problems(),
        ]

    def cancel(self) -> None:
        self.quarantine.job.cancel()
        self.unconfirmed.job.cancel()
        self.replaced.job.cancel()

    def _describe_remedy_by_hand(self, incident: Incident) -> str:
        """Returns the commands that heal an incident which is not open, and so has no quarantine."""
        text = ", then ".join(self._healing_commands([incident], must_stop=True))
        if any(suspects_on_peer(peer, incident) for peer in self._fresh_peer_facts()):
            # This node learns of their stops only by heartbeat, and an earlier purge would not count.
            text += ". Purge only when this problem names no engine to stop"
        return text

    def _describe_incidents(self, incidents: Sequence[Incident]) -> Problem:
        """Returns the problem of open incidents with one cause: what blocks the policy, and how to heal by hand."""
        text = f"{incidents[0].cause}, so cached blocks and answers may be wrong"
        if self.quarantine.in_force:
            text += "; the pool gives no hits until they are gone"
        no_quarantine = why_not_heal(self._node.settings.policy) or self.quarantine.obstacle
        if why := no_quarantine or self._why_policy_waits():
            text += f"; the policy cannot remove them now ({why})"
        commands = self._healing_commands(incidents, must_stop=bool(no_quarantine))
        hint = f"to remove them by hand: {', then '.join(commands)}"
        return WRONG_BLOCKS_CACHED(text, hint=hint, subject=incidents[0].cause)

    def _healing_commands(self, incidents: Sequence[Incident], *, must_stop: bool) -> list[str]:
        """Returns the operator's steps that heal the incidents, in order. ``must_stop``: a restart is not enough."""
        verb = "stop" if must_stop else "restart --now"
        suspects = {unit for incident in incidents for unit in incident.suspects}
        units = sorted(suspects, key=lambda unit: (unit in self.incidents.exposed, unit))
        commands = [f"kvtierctl {verb} {unit_name(unit)}" for unit in units]
        for peer in self._fresh_peer_facts():
            remaining = sorted({unit for incident in incidents for unit in suspects_on_peer(peer, incident)})
            if remaining and all(is_tracking_incident(peer, incident) for incident in incidents):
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
