"""What every component of the daemon needs to know: the settings, the plan and the units."""

import dataclasses
import enum
import math
from collections.abc import Callable
from pathlib import Path

from kvtierd.base.events import EventLog
from kvtierd.base.files import write_atomic
from kvtierd.base.problems import Problem
from kvtierd.base.state_formats import L3_DETACHED
from kvtierd.base.wording import unit_name
from kvtierd.cluster.membership import Membership
from kvtierd.errors import StateError
from kvtierd.node.access import HostAccess
from kvtierd.node.history.store import HistoryStore
from kvtierd.node.host_setup import HugepageState
from kvtierd.node.restart_queue import Restart, RestartQueue
from kvtierd.node.stores.detached_engines import WEIGHTS_GUARD, WEIGHTS_HASH, DetachedEngines
from kvtierd.node.stores.guard_reports import GuardReports
from kvtierd.node.stores.hit_proofs import HitProofs, ProofVerdict
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, Adjustments
from kvtierd.plan.engines.pool_wait import spanned_nodes
from kvtierd.plan.model import NodePlan, PoolPlan, UnitSpec
from kvtierd.plan.units import engine_id, resolve_unit
from kvtierd.plugins import PluginSet
from kvtierd.settings import EngineSettings, Settings
from kvtierd.settings.copies import FileCopy
from kvtierd.units.backend import UnitBackend
from kvtierd.units.supervisor import Supervisor
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

ENGINES_PER_SCRAPE_PERIOD = 32  # bounds the work of a daemon at rest
PAUSE_FILE = "paused"


class PlanState(enum.Enum):
    """How far this daemon has come with planning. Until it has accepted a plan, that of the last daemon is in force."""

    NOT_TRIED = enum.auto()
    REFUSED = enum.auto()  # it is tried again, since cards may appear
    NEEDS_APPLY = enum.auto()  # the settings need restarts, which only an operator begins
    INCOMPLETE = enum.auto()  # a plan is accepted, but parts of the inventory could not be read
    COMPLETE = enum.auto()

    @property
    def is_accepted(self) -> bool:
        """Whether this daemon has put a plan in force."""
        return self in {PlanState.INCOMPLETE, PlanState.COMPLETE}


@dataclasses.dataclass(frozen=True, slots=True)
class FallbackSettings:
    """Earlier settings that a daemon has started with, because its file was invalid after a boot.

    Attributes:
        mistake: What was wrong with the file then.
        description: Describes these settings to an operator.
        command: Restores their files.
    """

    copies: tuple[FileCopy, ...]
    mistake: str
    description: str
    command: str


@dataclasses.dataclass(slots=True)
class Node:
    """The running node. Only code in this package assigns to its attributes, but for the two of ``rollout.renames``.

    Attributes:
        settings_file, settings: Where the settings are, and what was last accepted.
        settings_copies: The files that ``settings`` were made from; none until this daemon has accepted any.
        fallback: What it runs in place of the file, until it has accepted settings from there.
        only_reloaded: The settings in force came without the restarts that ``apply`` brings.
        restarts: The queue of restart requests.
        witness: It only votes for a master; it has no plan and runs nothing.
        access: How it reaches its host and its peers.
        plan: The plan in force, ``None`` until there is one.
        extend_plan: Returns a plan with the old units of the engines that await their rename.
        successors: The id of the new unit, by that of each such old one.
        plan_problem: Why the last attempt to plan failed, if it did.
        adjusted: The policy's adjustments to the settings, as in the plan in force.
        joined: By unit and instance id, the pool of the earlier plan under which each member has joined.
            ``SettingsApplier`` fills it from ``pool_members`` just before it replaces the plan.
        membership: Its place in its cluster, which may be a cluster of one.
        history: The settings that it was given, and how they fared.
        detached: The engines whose L3 an operator or the policy has detached.
        guards: What the engines' pool guards report.
        proofs: What the proofs of the engines' hits have found.
        paused: The operator's reason for pausing the node; ``None`` when it is not paused.
    """

    settings_file: Path
    settings: Settings
    plugins: PluginSet
    events: EventLog
    backend: UnitBackend
    supervisor: Supervisor
    restarts: RestartQueue
    witness: bool = False
    access: HostAccess = dataclasses.field(default_factory=HostAccess)
    settings_copies: tuple[FileCopy, ...] = ()
    fallback: FallbackSettings | None = None
    only_reloaded: bool = True
    plan: NodePlan | None = None
    extend_plan: Callable[[NodePlan], NodePlan] = lambda plan: plan
    successors: dict[str, str] = dataclasses.field(default_factory=dict)
    plan_state: PlanState = PlanState.NOT_TRIED
    plan_problem: Problem | None = None
    adjusted: Adjustments = NO_ADJUSTMENTS
    hugepages: HugepageState = dataclasses.field(default_factory=HugepageState)
    joined: dict[tuple[str, str | None], PoolPlan] = dataclasses.field(default_factory=dict)
    membership: Membership = dataclasses.field(init=False)
    history: HistoryStore = dataclasses.field(init=False)
    detached: DetachedEngines = dataclasses.field(init=False)
    guards: GuardReports = dataclasses.field(init=False)
    proofs: HitProofs = dataclasses.field(init=False)
    paused: str | None = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.membership = Membership(lambda: self.settings, lambda: self.name)
        self.history = HistoryStore(self.state_dir, self.settings_file, self.events.report_damaged_file)
        self.detached = DetachedEngines(self.state_dir / L3_DETACHED.name, self.events.report_damaged_file)
        self.guards = GuardReports(self.state_dir)
        self.proofs = HitProofs(self.state_dir, self.events.report_damaged_file)
        try:
            self.paused = (self.state_dir / PAUSE_FILE).read_text(encoding="utf-8")
        except OSError:
            self.paused = None

    @property
    def name(self) -> str:
        """This node's name; "" without a plan. ``ClusterEntry`` puts no plan in force under another name."""
        return self.plan.node if self.plan is not None else ""

    @property
    def has_tried_planning(self) -> bool:
        """Whether the first attempt to plan is over, even if the plan was refused. No unit starts before that.

        It is always true for a witness. ``plan_state.is_accepted`` says whether an attempt has succeeded.
        """
        return self.witness or self.plan_state is not PlanState.NOT_TRIED

    def set_plan(self, plan: NodePlan | None) -> None:
        """Sets the plan in force, in memory, extended by the old units of engines that await their rename.

        The host must be ready for the plan, as it is for the stored plan or the same plan for another master.
        """
        self.plan = self.extend_plan(plan) if plan is not None else None

    def set_settings_copies(self, copies: tuple[FileCopy, ...]) -> None:
        """Records the files of the accepted settings, and ends the fallback unless they are the fallback's files."""
        self.settings_copies = copies
        if self.fallback is not None and copies is not self.fallback.copies:
            self.fallback = None

    @property
    def scrape_seconds(self) -> float:
        """The time between two scrapes of an engine: ``[observe] interval``, or more on a node with many engines."""
        engines = sum(unit.kind == "engine" for unit in self.plan.units) if self.plan is not None else 0
        periods = max(1, math.ceil(engines / ENGINES_PER_SCRAPE_PERIOD))
        return periods * self.settings.observe.interval

    def engine_settings(self) -> list[EngineSettings]:
        """Returns the settings of all engines. One that awaits its rename is there under both names."""
        engines = list(self.settings.engine)
        for unit, successor in self.successors.items():
            spec = self.plan.unit(unit) if self.plan is not None else None
            renamed = next((engine for engine in engines if engine_id(engine.name) == successor), None)
            if spec is not None and renamed is not None:
                engines.append(renamed.model_copy(update={"name": spec.name}))
        return engines

    def spanned_nodes(self, spec: UnitSpec) -> tuple[str, ...]:
        """Returns the nodes of a multi-host engine, the head first; none for any other unit."""
        # The settings know a renamed engine by its new name.
        if spec.id in self.successors and self.plan is not None:
            spec = self.plan.unit(self.successors[spec.id]) or spec
        return spanned_nodes(spec, self.settings, self.plugins.drivers.get(spec.plugin or ""))

    def set_paused(self, reason: str | None) -> None:
        """Pauses the node, or resumes it with ``None``. It lasts over restarts of the daemon.

        On a full disk the pause holds in memory only, with a warning event. Other write errors raise ``StateError``.
        """
        file = self.state_dir / PAUSE_FILE
        try:
            if reason is None:
                file.unlink(missing_ok=True)
            else:
                write_atomic(file, reason.encode())
        except OSError as error:
            raise StateError(f"{file} cannot be written: {error.strerror}") from None
        except StateError as error:
            if error.stable_code != "state.full":
                raise
            self.events.add("warning", "state.full", f"{error.message}: the pause ends if kvtierd restarts")
        self.paused = reason

    def units(self) -> dict[str, UnitView]:
        """Returns all units as last seen, by id."""
        return {view.id: view for view in self.supervisor.views()}

    @property
    def is_stopped(self) -> bool:
        """Whether there are units and all are stopped. Suspended ones, such as a MetaService on standby, do not count."""
        views = [
            view for view in self.supervisor.views() if view.pid or not self.supervisor.is_suspended(view.id)
        ]
        return bool(views) and all(view.state is UnitState.STOPPED for view in views)

    def pool_members(self) -> dict[tuple[str, str | None], PoolPlan]:
        """Returns the pool plan under which each running member has joined, by unit and instance id.

        ``SettingsApplier`` stores the result in ``joined`` just before it replaces the plan. A member that is not
        in ``joined`` counts as having joined under the plan in force.
        """
        if self.plan is None:
            return {}
        units = [u for u in self.plan.units if not self.supervisor.running_spec(u).awaits_pool]
        planned = {u.id for u in units if u.kind == "pool" or u.uses_pool}
        members = {}
        for view in self.supervisor.views():
            run = (view.id, view.instance)
            if view.pid and (view.id in planned or run in self.joined):
                members[run] = self.joined.get(run, self.plan.pool)
        return members

    def incompatible_members(self, plan: NodePlan) -> list[str]:
        """Returns the running members with other ceilings or another protocol than ``plan``.

        They must leave the pool before a member of ``plan`` can join.
        """
        wanted = (plan.pool.ceilings, plan.pool.protocol)
        return [
            unit
            for (unit, _), pool in self.pool_members().items()
            if (pool.ceilings, pool.protocol) != wanted
        ]

    def oversized_members(self, plan: NodePlan) -> list[str]:
        """Returns the running providers that have more memory than ``plan`` gives them, and need a restart for it."""
        oversized = []
        for (unit, _), pool in self.pool_members().items():
            spec = plan.unit(unit)
            if spec is None or not plan.pool.is_provider(spec):
                continue
            has_more = pool.rank_bytes(unit) > plan.pool.rank_bytes(unit)
            if not has_more:
                continue
            running_digest = self.supervisor.running_digests().get(unit, "")
            needs_restart = not spec.accepts(running_digest)
            if needs_restart:
                oversized.append(unit)
        return oversized

    def is_awaiting_start(self) -> bool:
        """Returns whether a unit of this node is starting, or its restart waits for its turn or its requests."""
        is_starting = any(view.state is UnitState.STARTING for view in self.supervisor.views())
        is_draining = bool(self.restarts.draining_requests())
        return is_starting or is_draining or self.restarts.is_awaiting_turn()

    def queue_restart(self, restart: Restart) -> Restart:
        """Queues a restart request and wakes the loop."""
        # Waking first is safe: it only sets an event, and the loop cannot run before the caller next awaits.
        self.supervisor.wake()
        return self.restarts.enqueue(restart)

    @property
    def runtime_dir(self) -> Path:
        """The runtime directory; it does not change while the daemon runs."""
        return Path(self.settings.paths.runtime)

    @property
    def state_dir(self) -> Path:
        """The state directory; it does not change while the daemon runs."""
        return Path(self.settings.paths.state)

    def view(self, unit_id: str) -> UnitView | None:
        """Returns the unit as last seen, or ``None`` for an unknown id."""
        return self.supervisor.view(unit_id)

    def is_on_standby(self, unit_id: str) -> bool:
        """Returns whether the node's role in the cluster keeps the unit stopped."""
        return self.supervisor.is_suspended(unit_id) and not self.is_stopped_by_proof(unit_id)

    def is_stopped_by_proof(self, unit_id: str) -> bool:
        """Returns whether the engine is kept stopped, since its hits were wrong and it needs the pool."""
        return self.supervisor.is_suspended(unit_id) and bool(self.proofs.why_convicted(unit_id))

    def is_being_proved(self, unit_id: str) -> bool:
        """Returns whether the first proof of a started engine's hits is under way."""
        view = self.view(unit_id) if self.proofs.verdict_of(unit_id) is ProofVerdict.RUNNING else None
        return view is not None and view.started

    def missing_l3_note(self, view: UnitView) -> str:
        """Returns a status note for a running engine whose L3 is detached, or lost to its guard or proof; else ""."""
        if view.pid is not None and self.proofs.why_convicted(view.id):
            return "without L3: its hits were wrong"
        if view.pid is not None and self.proofs.why_unproved(view.id):
            return "without L3: its hits are not proved"
        if cause := self.guards.why_no_pool(view.id, view.instance):
            return f"without L3: {cause}"
        if view.pid is None or not self.detached.is_detached(view.id, view.instance):
            return ""
        by = self.detached.detached_by(view.id)
        if by == WEIGHTS_GUARD:
            return "without L3: its weights were replaced"
        if by == WEIGHTS_HASH:
            return "without L3 until its weights are hashed"
        return f"without L3: detached by {by}; kvtierctl l3 attach {unit_name(view.id)}"

    def resolve_unit_id(self, name: str) -> str:
        """Returns the id of the unit that an operator means by ``name``. Raises ``UsageError``."""
        return resolve_unit(name, [v.id for v in self.supervisor.views()])
