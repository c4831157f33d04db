"""The daemon's connection to the pool: the pool controller, the endpoint and the state of this node's clients."""

from collections.abc import Sequence
from pathlib import Path

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.held_since import HeldSince
from kvtierd.base.memcache_home import default_python
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import suppress_and_log
from kvtierd.cluster.leadership import ClusterView
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import KvtierError, MemcacheError, UnitError
from kvtierd.memcache.health import ExpectedPool
from kvtierd.node.planning.inputs import make_toolchain, purge_script
from kvtierd.node.state import Node
from kvtierd.plan.docker import IMAGE_PYTHON, container_of, exec_argv
from kvtierd.plan.memcache.batch_limit import raises_batch_limit
from kvtierd.plan.memcache.crash_purge import memcache_versions_in, why_crash_purges, why_no_gate
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.runner.homes import IGNORE_WORKING_DIRECTORY
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.pool.client_recovery import ClientRecovery
from kvtierd.pool.controller import PoolController
from kvtierd.pool.drain import PoolDrains
from kvtierd.pool.endpoint_events import EndpointEvents
from kvtierd.pool.endpoint_health import (
    BATCH_LIMIT_NOTE,
    SAVES_PAUSED_NOTE,
    describe_outdated_endpoint,
    endpoint_notes,
    endpoint_problems,
)
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.leases import LeaseHistory
from kvtierd.pool.state_machine import NO_POOL, PoolStateMachine, PoolView
from kvtierd.pool.stuck_segments import StuckSegments
from kvtierd.settings import Settings
from kvtierd.settings.cluster import PeerSettings
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

UNREACHED_SECONDS = 10.0  # a shorter gap comes with every restart of the MetaService, and is no problem

POOL_DOWN = ProblemKind(
    "tier.down", "The MetaService is down, or the cluster has no master.", is_cluster_wide=True
)
POOL_NOT_READY = ProblemKind(
    "tier.not-ready", "The pool lacks memory, or is recovering.", is_cluster_wide=True
)
POOL_CLOSED = ProblemKind(
    "tier.closed", "The pool serves its clients, but new ones cannot join.", is_cluster_wide=True
)
PROVIDER_STOPPED = ProblemKind(
    "tier.provider-stopped", "The pool is not ready without a stopped engine's memory."
)
META_UNREACHED = ProblemKind("tier.unreached", "This node's endpoint does not reach the MetaService.")
CLIENT_UNLINKED = ProblemKind(
    "tier.client-unlinked", "A client of the pool has lost its link, and does not reconnect."
)
MASTER_ENDPOINT = ProblemKind(
    "tier.master-endpoint",
    "The master's endpoint keeps all nodes from storing or finding blocks.",
    is_cluster_wide=True,
)


class PoolLink:
    """The daemon's access to the pool. Other components read the attributes; only the methods change them.

    Attributes:
        controller: Runs the pool's state machine; ``None`` while the plan has no MetaService.
        endpoint: Sends commands to the local endpoint; ``None`` if clients connect directly.
        status: The endpoint's answer at the last ``refresh``; ``None`` if it gave none.
        recovery: Which of this node's clients are connected.
        drains: Lets loads finish before blocks go away.
        clean_stop_instance: The last MetaService that was quiesced before its stop.
        leases, keeps_unfinished_saves: ``LeaseWatch`` updates them; the second only on the master.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._controller_config: object = None  # what ``controller`` and ``endpoint`` were built from
        self._endpoint_peers: tuple[PeerSettings, ...] = ()  # at the last reload that needs no retry
        self.controller: PoolController | None = None
        self.endpoint: EndpointControl | None = None
        self.status: EndpointStatus | None = None
        self._last_known_status: EndpointStatus | None = None  # kept while the endpoint gives none
        self._reachability_since: HeldSince[object] = HeldSince()
        self._same_reachability_seconds = 0.0
        self.recovery = ClientRecovery()
        self.drains = PoolDrains(node, lambda: self.endpoint, lambda: self.controller, self.refresh)
        self._endpoint_events = EndpointEvents(node.events)
        self.stuck_segments = StuckSegments(node)
        self.clean_stop_instance: str | None = None
        self.leases = LeaseHistory()
        self.keeps_unfinished_saves = False

    async def follow_plan(self) -> None:
        """Creates the controller and the endpoint's client for the plan in force, unless the present ones still fit.

        A controller that stays gets the new pool size. A replaced controller is closed, and the new one restores the
        saved state. A plan without a MetaService leaves both ``None``.
        """
        node = self._node
        plan = self._node.plan
        settings = self._node.settings
        if plan is None:
            return
        meta = plan.unit(META_ID)
        relay = plan.unit(ENDPOINT_ID) is not None
        expected = ExpectedPool(plan.pool.capacity_bytes, plan.pool.providers, plan.pool.alignment_bytes)
        address = plan.meta and (plan.meta.server_meta_url, plan.meta.metrics_url)
        config = (
            address,
            plan.tls,
            relay,
            (meta.argv, meta.user) if meta else None,
            settings.meta.env,
        )
        if self.controller is not None and config == self._controller_config:
            # A new controller would take holders that are stopped on purpose for lost ones, and wait for them.
            self.controller.set_expected_pool(expected)
            return
        await self.close()
        # No await from here on: other tasks must not see the controller missing, or not yet restored.
        self.controller = self.endpoint = self.status = None
        self._controller_config = config
        if plan.meta is None or meta is None:
            return
        # ``plan.pool.conf_files`` chooses this name and that of the admin file below; they must match.
        socket = node.runtime_dir / "endpoint.sock"
        # Two connections, since commands of one wait for each other and a quiesce takes seconds.
        self.endpoint = EndpointControl(socket) if relay else None
        admin_conf = next(f.path for f in plan.files if f.path.endswith("mmc-local-admin.conf"))
        self.controller = PoolController(
            plan,
            PoolStateMachine(expected),
            state_file=node.state_dir / "tier.json",
            endpoint=EndpointControl(socket) if relay else None,
            purge_argv=_purge_command(settings, meta),
            purge_user=meta.user,
            purge_env={**meta.env, "MMC_LOCAL_CONFIG_PATH": admin_conf},
            events=node.events,
            purge_ended=node.supervisor.wake,
            host=node.access.view,
        )
        self.controller.restore()

    async def close(self) -> None:
        """Cancels the controller's background work."""
        if self.controller is not None:
            await self.controller.close()

    async def fetch_status(self) -> EndpointStatus | None:
        """Asks the endpoint and returns its answer, without storing it in ``status``; ``None`` without an endpoint.

        Raises ``EndpointError`` if the endpoint does not answer.
        """
        return None if self.endpoint is None else EndpointStatus.model_validate(await self.endpoint.status())

    async def refresh(self) -> None:
        """Asks the endpoint for its status and stores the answer, or ``None``, in ``status``.

        Also adds events for newly counted failures, and has the endpoint reload its peers if they have changed.
        """
        status = None
        with suppress_and_log("ask the endpoint for its status", KvtierError):
            status = await self.fetch_status()
        self.status = status
        self._update_reachability_timer()
        if status is not None:
            self._last_known_status = status
            self._endpoint_events.report_changes(status)
            await self._reload_peers()

    def _update_reachability_timer(self) -> None:
        """Measures for how long the endpoint has said the same about reaching one MetaService."""
        status = self.status
        now = monotonic_seconds()
        # During a replay or a purge the MetaService may be slow to answer, and its progress is watched instead.
        is_busy = self.controller is not None and self.controller.is_busy
        if status is None or is_busy:
            self._reachability_since.clear()
            self._same_reachability_seconds = 0.0
            return
        instance = self._node.supervisor.instance(META_ID)
        reachability = (status.epoch, instance, status.reachable, status.meta_ignores_handshakes)
        self._reachability_since.observe([reachability], now)
        self._same_reachability_seconds = now - self._reachability_since[reachability]

    @property
    def ignored_handshakes_seconds(self) -> float:
        """For how long this node's MetaService has answered no new client; 0 while it does.

        It accepts in one thread, which a connection that sends nothing blocks. Its health checks still pass then.
        """
        is_ignoring = self.status is not None and self.status.meta_ignores_handshakes
        return self._same_reachability_seconds if is_ignoring else 0.0

    async def _reload_peers(self) -> None:
        """Has the endpoint read its file again, once for each plan with other peers."""
        peers = self._node.membership.cluster.nodes
        if self.endpoint is None or peers == self._endpoint_peers or not self._node.has_tried_planning:
            return
        with suppress_and_log("reload the endpoint's peers", KvtierError):  # tried again at the next refresh
            try:
                await self.endpoint.reload()
            except KvtierError as error:
                # An endpoint that needs a restart is not asked again: its unit is stale, and apply restarts it.
                if error.stable_code != "endpoint.restart-needed":
                    raise
            self._endpoint_peers = peers

    async def quiesce(self, unit_id: str) -> None:
        """Quiesces the pool if this unit is the running MetaService, and on success records its stop as clean."""
        view = self._node.view(unit_id)
        if view is None or not view.pid or view.kind != "meta" or self.controller is None:
            return
        is_quiet = await self.controller.quiesce()
        if is_quiet:
            self.clean_stop_instance = view.instance

    async def purge(self, by: str) -> float:
        """Drains the pool, removes every block, and returns the removal's seconds. A warning event names ``by``.

        Raises:
            KvtierError: this node's plan has no MetaService, another node is the master, or the purge failed.
        """
        if self.controller is None:
            raise UnitError("no MetaService runs on this node", code="unit.missing")
        membership = self._node.membership
        # The target of a switchover runs a MetaService too, but an empty one, whose purge would succeed.
        if membership.is_clustered and membership.master not in {"", membership.name}:
            raise MemcacheError(
                "the pool was not purged: this node is not the master",
                hint=f"run kvtierctl purge --yes on {membership.master}",
                code="memcache.purge",
            )
        controller = self.controller
        async with self.drains.drain_at_master("a purge"):
            seconds = await controller.purge(keys_can_return=self._keys_outlive_endpoint())
        self._node.events.add("warning", "tier.purged", f"the pool was emptied by {by} ({seconds:.1f} s)")
        return seconds

    def _keys_outlive_endpoint(self) -> bool:
        """Returns whether a new endpoint accepts the providers' lists of keys.

        That is so with the reuse gate, and is assumed without a plan.
        """
        plan = self._node.plan
        return plan is None or why_no_gate(self._node.settings, *memcache_versions_in(plan)) is None

    def notes(self) -> list[str]:
        """Returns status notes on a pause of saves, a drain, the reuse gate and an endpoint of another release."""
        plan = self._node.plan
        notes = [SAVES_PAUSED_NOTE] if self.saves_paused else []
        if self.status is None or plan is None:
            return notes
        notes += endpoint_notes(self.status, self._node.membership.name, self.drains.actions)
        has_raised_limit = raises_batch_limit(self._node.settings, *memcache_versions_in(plan))
        if self.status.gate.has_seen_ssds and has_raised_limit:
            notes.append(BATCH_LIMIT_NOTE)  # a node plans without knowing the other nodes' disks
        keeps_keys = self._keys_outlive_endpoint() and not self.has_gate_turned_off
        note = describe_outdated_endpoint(self.status, plan, keys_outlive_endpoint=keeps_keys)
        return [*notes, note] if note else notes

    @property
    def has_gate_turned_off(self) -> bool:
        return self._last_known_status is not None and bool(self._last_known_status.gate.off_reason)

    def why_crash_purges(self) -> str | None:
        """Returns why this node, master or follower, makes a crash of the MetaService empty the pool, or ``None``."""
        plan = self._node.plan
        if plan is None:
            return "no plan is in force"
        if self.controller is not None and self.controller.doubt:
            return self.controller.doubt
        status = self._last_known_status
        if status is not None and status.gate.off_reason:
            return f"the reuse gate has turned itself off: {status.gate.off_reason}"
        return why_crash_purges(self._node.settings, plan)

    @property
    def pool_view(self) -> PoolView:
        """The pool's last known state: the controller's on the master, and what the master reports on other nodes."""
        node = self._node
        if node.membership.is_clustered and not node.membership.is_master:
            return self._pool_view_from_master()
        if self.controller is not None:
            return self.controller.view
        if node.plan is not None and node.plan.master not in {"", node.plan.node}:
            return PoolView(reasons=(f"managed by {node.plan.master}",))
        return PoolView() if node.settings.has_pool else NO_POOL

    @property
    def may_block_calls(self) -> bool:
        """Whether loads wait at the endpoint, or the pool is down or closed. An engine's stall is no hang then."""
        loads_wait = self.status is not None and self.status.waiting_loads > 0
        return loads_wait or self.pool_view.state == "down" or not self.recovery.meta.open

    @property
    def is_unready(self) -> bool:
        """Whether there is a pool, here or on the master, and it does not accept clients."""
        membership = self._node.membership
        exists = self.controller is not None or (membership.is_clustered and not membership.is_master)
        return exists and self.pool_view.state != "joinable"

    def own_ranks(self) -> dict[int, str]:
        """Returns the unit for each rank of this node's clients."""
        return {rank: client.unit for client in self.recovery.clients.values() for rank in client.ranks}

    def rank_owners(self) -> dict[int, tuple[str, str]]:
        """Returns the node and unit behind each rank of the pool. This node wins a rank that a peer claims too."""
        node = self._node
        owners: dict[int, tuple[str, str]] = {}
        for peer, facts in node.membership.peer_facts(node.settings.policy.stale).items():
            owners |= {own.rank: (peer, own.unit) for own in facts.ranks}
        return owners | {rank: (node.name, unit) for rank, unit in self.own_ranks().items()}

    def has_stopped_dialling(self, unit: str) -> bool:
        """Returns whether a process of the unit could reconnect to the MetaService, but has not for a while."""
        client = self.recovery.clients.get(unit)
        if client is None or self.status is None:
            return False
        return not client.pids.isdisjoint(self._endpoint_events.unlinked_pids)

    def problems(self, views: Sequence[UnitView]) -> list[Problem]:
        """Returns why the pool does not work in full, with the remedies that only an operator can apply."""
        problems = self._readiness_problems(views) + self.endpoint_problems()
        if self.controller is not None:
            problems += self.stuck_segments.problems()
        units = {pid: client.unit for client in self.recovery.clients.values() for pid in client.pids}
        for pid in self._endpoint_events.unlinked_pids if self.status is not None else ():
            unit = units.get(pid, "")
            message = f"process {pid} has lost its link to the MetaService, and gets nothing from the pool"
            hint = f"kvtierctl restart {unit}" if unit else "restart that process"
            problems.append(CLIENT_UNLINKED(message, hint=hint, unit=unit))
        if (view := self._remote_master_view) is not None:
            hint = f"see kvtierctl status on {view.master}"
            problems += [
                MASTER_ENDPOINT(f"on the master {view.master}, {text}", hint=hint, subject=view.master)
                for text in view.endpoint_problems
            ]
        return problems

    def endpoint_problems(self) -> list[Problem]:
        """Returns what keeps this node's endpoint from storing or finding blocks.

        On the master that affects all nodes.
        """
        if self.status is None:
            return []
        refuses_saves = self._endpoint_events.is_refusing_saves
        return endpoint_problems(
            self.status, self._node.membership.name, self.drains.actions, refuses_saves=refuses_saves
        )

    @property
    def saves_paused(self) -> bool:
        """Whether the master's endpoint answers saves with a miss for some seconds after a broken link."""
        if (view := self._remote_master_view) is not None:
            return view.saves_paused
        return self.status is not None and self.status.saves_paused_seconds > 0

    @property
    def _remote_master_view(self) -> ClusterView | None:
        """The view that another node has published as the master; ``None`` unless this node is a follower."""
        membership = self._node.membership
        is_follower = membership.is_clustered and not membership.is_master
        view = membership.view if is_follower else None
        return view if view is not None and view.master != membership.name else None

    def _has_operator_stopped_meta(self, views: Sequence[UnitView]) -> bool:
        """Returns whether the MetaService is stopped, and not because of another master."""
        is_stopped = any(view.kind == "meta" and view.state is UnitState.STOPPED for view in views)
        return is_stopped and not self._node.supervisor.is_suspended(META_ID)

    def _readiness_problems(self, views: Sequence[UnitView]) -> list[Problem]:
        """Returns why the pool accepts no clients or is not reached; empty if an operator stopped the MetaService.

        A pool that accepts clients counts as not reached only after ``UNREACHED_SECONDS``.
        """
        if self._has_operator_stopped_meta(views):
            return []  # the status names the stopped units and their command
        if not self.is_unready:
            return (
                self._reachability_problems() if self._same_reachability_seconds >= UNREACHED_SECONDS else []
            )
        plan = self._node.plan
        problems = [_unready_pool_problem(self.pool_view)]
        if self.pool_view.state != "meta_up" or plan is None:
            return problems
        problems += [
            PROVIDER_STOPPED(
                f"{v.id} is stopped and brings no memory to the pool",
                hint=f"kvtierctl start {v.id}",
                unit=v.id,
            )
            for v in views
            if plan.pool.placement == "engine" and v.kind == "engine" and v.state is UnitState.STOPPED
        ]
        return problems + self._reachability_problems()

    def _reachability_problems(self) -> list[Problem]:
        """Returns one problem if the endpoint reports that it does not reach the MetaService, else an empty list."""
        if self.status is None or self.status.reachable:
            return []
        message = f"the endpoint does not reach the MetaService ({self.status.last_error or 'no answer'})"
        hint = "if that lasts, kvtierctl doctor checks the connection"
        return [META_UNREACHED(message, hint=hint, unit=ENDPOINT_ID)]

    def _pool_view_from_master(self) -> PoolView:
        """Returns the pool's state as the master has published it; "down" if no master is known."""
        membership = self._node.membership
        view = membership.view
        if view is None or not membership.master:
            return PoolView(reasons=(membership.leadership.why or "no master is known",))
        reasons = () if view.tier_state == "joinable" else (_why_master_not_joinable(view),)
        return PoolView(view.tier_state, reasons, "serving")  # type: ignore[arg-type]


def _unready_pool_problem(view: PoolView) -> Problem:
    """Returns the problem of a pool that accepts no clients."""
    kind = {"down": POOL_DOWN, "pool_ready": POOL_CLOSED}.get(view.state, POOL_NOT_READY)
    hint = "that ends by itself" if view.progress else "if that lasts, run kvtierctl doctor"
    return kind(view.summary, cause="; ".join(view.reasons), hint=hint)


def _why_master_not_joinable(view: ClusterView) -> str:
    """Returns why the master's pool accepts no clients, or a hint if the master has sent no reason."""
    if view.tier_progress:
        return view.tier_progress
    if view.tier_reason:
        return f"on the master {view.master}, {view.tier_reason}"
    return f"the master {view.master} has sent no reason; run kvtierctl status there"


def _purge_command(settings: Settings, meta: UnitSpec) -> tuple[str, ...]:
    """Returns the command that purges the pool, with the MetaService's interpreter, emulation or container.

    A MetaService from the run package has no interpreter: then ``[meta] python`` is used, or its default.
    """
    container = container_of(meta.argv)
    if container is not None:
        tools = make_toolchain(settings)
        python = settings.meta.python or IMAGE_PYTHON
        command = (python, "-c", f"{IGNORE_WORKING_DIRECTORY}\n{_purge_program()}")
        inside = exec_argv(tools, name=container[0], variables=("MMC_LOCAL_CONFIG_PATH",), command=command)
        return (*tools.prefix, *inside)
    if meta.argv[-1].endswith("run_meta.py"):
        return (*meta.argv[:-1], purge_script())
    return (settings.meta.python or default_python(), purge_script())


def _purge_program() -> str:
    """Returns the purge script as text: a container from before an upgrade may have another directory mounted."""
    path = purge_script()
    source = Path(path).read_text(encoding="utf-8")
    return f"__file__ = {path!r}\nexec({source!r})"
