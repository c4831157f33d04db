"""The I/O around ``Incidents``: feeds it, saves it, tells the peers, and reports what is left to do.

The rule ``wrong-blocks`` or an operator empties the caches. This only observes that, so either of them heals.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import HEALING
from kvtierd.base.tasks import suppressed
from kvtierd.base.wording import listed, unit_name
from kvtierd.cluster.peers.facts import Incident, NodeFacts
from kvtierd.engines.failed_loads import FailedLoads, UnconfirmedReports
from kvtierd.engines.keys import KeyKeeper
from kvtierd.errors import StateError
from kvtierd.node.identities import UnprovenLoad
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import HealingSnapshot
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.record import Record
from kvtierd.plan.units import engine_id
from kvtierd.policy.healing.incidents import (
    EngineRun,
    Incidents,
    assume_ignored_load,
    remaining_on,
    takes_part,
)
from kvtierd.policy.healing.quarantine import Quarantine
from kvtierd.policy.rules.healing import why_not_heal
from kvtierd.pool.link import PoolLink

FRESH_SECONDS = (
    30.0  # a peer that has been silent for longer counts as gone, unless its clients are connected
)
POLL_SECONDS = 5.0  # between the master's heartbeats while an incident is open
SIGN_DELAY_SECONDS = 5.0  # beyond one scrape, until an unconfirmed report of a failed load is a problem


class _Stored(Record):
    incidents: tuple[Incident, ...] = ()
    counted_lines: dict[str, tuple[str, list[int]]] = {}  # noqa: RUF012 - see ``FailedLoads.save``
    unconfirmed_runs: dict[str, str] = {}  # noqa: RUF012 - unit -> instance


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
        for unit, instance in self._saved.unconfirmed_runs.items():
            failed_loads.unconfirmed[unit] = UnconfirmedReports(
                instance, -math.inf, -math.inf, may_be_real=True
            )
        self._unconfirmed_problems: dict[str, str] = {}  # by unit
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
        failed = self._failed_loads.take_failed_runs()
        ignored = [
            r for r in self._last_runs.values() if (r.unit, r.instance) in failed and self._ignoring[r.unit]
        ]
        runs = self._read_runs()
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
        self._review_unconfirmed_loads(runs)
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
        roles = {engine_id(engine.name): engine.role for engine in node.settings.engine}
        weights_by_unit = {keys.unit: keys.in_use for keys in self._keys.own}
        runs = []
        for planned in self._planned_engines():
            view = node.view(planned.id)
            spec = node.supervisor.running_spec(planned)
            role = roles.get(spec.id, "both")
            gets_kv = (spec.uses_pool and not spec.awaits_pool) or role != "both"
            if view is None or view.pid is None or view.instance is None or not gets_kv:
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

    def _peers(self) -> list[NodeFacts]:
        return list(self._node.membership.peer_facts(FRESH_SECONDS).values())

    def _take_flushes(self) -> None:
        for request in self._node.restarts.requests:
            if request.pending and request.flush_first:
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
            since = earlier.get(incident.id, time.monotonic())
            if keeper.purge_began_seconds > since:
                self.incidents.purged(incident)
            else:
                self._purgeable_since[incident.id] = since

    def _review_unconfirmed_loads(self, runs: list[EngineRun]) -> None:
        """Makes a problem of each unconfirmed report: for the whole run if blocks may be wrong, else for a window."""
        node = self._node
        now = time.monotonic()
        problems = {}
        for unit, reports in list(self._failed_loads.unconfirmed.items()):
            run = next((run for run in runs if (run.unit, run.instance) == (unit, reports.instance)), None)
            may_have_wrong_blocks = reports.may_be_real and self._ignoring.get(unit, False)
            is_recent = now - reports.last_seconds <= node.settings.policy.window_seconds
            if run is None or not (may_have_wrong_blocks or is_recent):
                del self._failed_loads.unconfirmed[unit]
            elif now - reports.first_seconds >= node.settings.observe.interval + SIGN_DELAY_SECONDS:
                problems[unit] = self._describe_unconfirmed(run, runs)
        for unit in sorted(problems.keys() - self._unconfirmed_problems.keys()):
            node.events.add("warning", "engine.load-unconfirmed", problems[unit], unit=unit)
        self._unconfirmed_problems = problems

    def _why_not_purge(self, incident: Incident) -> str | None:
        """Why a purge from this node would not heal the incident now."""
        node = self._node
        engines = sorted(incident.suspects)
        engines += [
            f"{unit} on {peer.node}" for peer in self._peers() for unit in remaining_on(peer, incident)
        ]
        if engines:
            return f"not emptied yet: {listed(engines)}"
        if not node.membership.is_master:
            return "the master purges the pool"
        if silent := self._silent_peers():
            return f"kvtierd does not answer on {listed(silent)}"
        if not self._pool_serves() or self.quarantine.in_force is None:
            return "the pool is not ready"  # and its holders may yet replay their keys
        return None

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
        unconfirmed = self._failed_loads.unconfirmed
        runs = {unit: reports.instance for unit, reports in unconfirmed.items() if reports.may_be_real}
        saved = (self._saved.incidents, self._saved.counted_lines, self._saved.unconfirmed_runs)
        if (self.incidents.all, counted_lines, runs) == saved:
            return
        stored = _Stored(incidents=self.incidents.all, counted_lines=counted_lines, unconfirmed_runs=runs)
        with suppressed("save the state of healing", StateError):  # the status reports a full directory
            self._file.write(stored.model_dump(mode="json"))
            self._saved = stored

    def _tell_peers(self) -> None:
        membership = self._node.membership
        now = time.monotonic()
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
        return HealingSnapshot(listed([i.cause for i in incidents]), suspects, next(reasons, ""))

    def _why_not_empty(self, unit: str) -> str | None:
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
        problems = [self._describe(incident) for incident in self.incidents.open]
        return problems + [f"{unit}: {text}" for unit, text in sorted(self._unconfirmed_problems.items())]

    def _describe_unconfirmed(self, run: EngineRun, runs: list[EngineRun]) -> str:
        name = unit_name(run.unit)
        text = (
            "its log tells of a failed load that nothing confirms; a client may have written that line, so kvtierd"
            f" does nothing. Read kvtierctl logs {name}"
        )
        if not self._ignoring[run.unit]:
            return f"{text}. If loads keep failing: kvtierctl restart {name}"
        commands = self._commands(assume_ignored_load(run, runs), must_stop=True)
        return f"{text}. If the load did fail, answers may be wrong: {', then '.join(commands)}"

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
        verb = "stop" if must_stop else "restart --force"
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
