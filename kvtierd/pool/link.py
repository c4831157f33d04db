"""The daemon's connection to the pool: the tier keeper, the endpoint and the state of this node's clients."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import suppressed
from kvtierd.cluster.leadership import ClusterView
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import KvtierError, MemcacheError, UnitError
from kvtierd.memcache.health import ExpectedPool
from kvtierd.node.assembly import make_toolchain, purge_script
from kvtierd.node.state import Node
from kvtierd.plan.crash_cost import why_crash_purges, why_no_gate
from kvtierd.plan.docker import IMAGE_PYTHON, container_of, exec_argv
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.pool.client_recovery import ClientRecovery
from kvtierd.pool.drain import PoolDrains
from kvtierd.pool.endpoint_events import EndpointEvents
from kvtierd.pool.endpoint_health import SAVES_PAUSED, endpoint_notes, endpoint_problems
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.endpoint_upgrade import describe_outdated_endpoint
from kvtierd.pool.keeper import TierKeeper
from kvtierd.pool.machine import NO_POOL, TierMachine, TierView
from kvtierd.pool.stuck_segments import StuckSegments
from kvtierd.settings import Settings
from kvtierd.settings.cluster import PeerSettings
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

UNREACHED_SECONDS = 10.0  # a shorter gap comes with every restart of the MetaService, and is no problem


class PoolLink:
    """Other components read its attributes; only its own methods change them.

    Attributes:
        keeper: Runs the pool's state machine; ``None`` while the plan has no MetaService.
        endpoint: Sends commands to the local endpoint; ``None`` if clients connect directly.
        status: The endpoint's answer at the last ``refresh``; ``None`` if it gave none.
        recovery: Which of this node's clients are connected.
        drains: Lets loads finish before blocks go away.
        clean_stop_instance: The last MetaService that was quiesced before its stop.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._keeper_config: object = None  # what ``keeper`` and ``endpoint`` were built from
        self._endpoint_peers: tuple[PeerSettings, ...] = ()  # at the last reload that needs no retry
        self.keeper: TierKeeper | None = None
        self.endpoint: EndpointControl | None = None
        self.status: EndpointStatus | None = None
        self._last_answer: EndpointStatus | None = None  # kept while the endpoint gives none
        self._reachability: object = None  # see ``_time_reachability``
        self._reachability_since_seconds = 0.0
        self._same_reachability_seconds = 0.0
        self.recovery = ClientRecovery()
        self.drains = PoolDrains(node, lambda: self.endpoint, lambda: self.keeper, self.refresh)
        self._endpoint_events = EndpointEvents(node.events)
        self.stuck_segments = StuckSegments(node)
        self.clean_stop_instance: str | None = None

    async def follow_plan(self) -> None:
        """Makes keeper and endpoint client for the plan in force. They are kept if the plan changes nothing for them."""
        node = self._node
        plan = self._node.plan
        settings = self._node.settings
        if plan is None:
            return
        meta = plan.unit(META_ID)
        relay = plan.unit(ENDPOINT_ID) is not None
        expected = ExpectedPool(plan.pool.capacity_bytes, plan.pool.providers, plan.pool.alignment_bytes)
        purge = settings.pool.purge_on_unclean
        address = plan.meta and (plan.meta.server_meta_url, plan.meta.metrics_url)
        config = (
            address,
            plan.tls,
            relay,
            purge,
            (meta.argv, meta.user) if meta else None,
            settings.meta.env,
        )
        if self.keeper is not None and config == self._keeper_config:
            # A new keeper would take holders that are stopped on purpose for lost ones, and wait for them.
            self.keeper.expect(expected)
            return
        await self.close()
        # No await from here on: other tasks must not see the keeper missing, or not yet restored.
        self.keeper = self.endpoint = self.status = None
        self._keeper_config = config
        if plan.meta is None or meta is None:
            return
        # ``plan.memcache_files`` chooses this name and that of the admin file below; they must match.
        socket = node.runtime / "endpoint.sock"
        # Two connections, since commands of one wait for each other and a quiesce takes seconds.
        self.endpoint = EndpointControl(socket) if relay else None
        admin_conf = next(f.path for f in plan.files if f.path.endswith("mmc-local-admin.conf"))
        self.keeper = TierKeeper(
            plan,
            TierMachine(expected, purge_on_unclean=purge),
            state_file=node.state / "tier.json",
            endpoint=EndpointControl(socket) if relay else None,
            purge_argv=_purge_command(settings, meta),
            purge_user=meta.user,
            purge_env={**meta.env, "MMC_LOCAL_CONFIG_PATH": admin_conf},
            events=node.events,
            purge_ended=node.supervisor.wake,
            host=node.access.view,
        )
        self.keeper.restore()

    async def close(self) -> None:
        if self.keeper is not None:
            await self.keeper.close()

    async def ask_status(self) -> EndpointStatus | None:
        """Asks the endpoint now; ``None`` if there is none. Raises ``EndpointError`` if it does not answer."""
        return None if self.endpoint is None else EndpointStatus.model_validate(await self.endpoint.status())

    async def refresh(self) -> None:
        """Asks the endpoint for its status and stores the answer in ``status``."""
        status = None
        with suppressed("ask the endpoint for its status", KvtierError):
            status = await self.ask_status()
        self.status = status
        self._time_reachability()
        if status is not None:
            self._last_answer = status
            self._endpoint_events.report(status)
            await self._reload_peers()

    def _time_reachability(self) -> None:
        """Measures for how long the endpoint has said the same about reaching one MetaService."""
        status = self.status
        now = monotonic_seconds()
        reachability = None
        # During a replay or a purge the MetaService may be slow to answer, and its progress is watched instead.
        is_busy = self.keeper is not None and self.keeper.is_busy
        if status is not None and not is_busy:
            instance = self._node.supervisor.instance(META_ID)
            reachability = (status.epoch, instance, status.reachable, status.meta_ignores_handshakes)
        if reachability is None or reachability != self._reachability:
            self._reachability = reachability
            self._reachability_since_seconds = now
        self._same_reachability_seconds = now - self._reachability_since_seconds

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
        if self.endpoint is None or peers == self._endpoint_peers or not self._node.planned:
            return
        with suppressed("reload the endpoint's peers", KvtierError):  # tried again at the next refresh
            try:
                await self.endpoint.reload()
            except KvtierError as error:
                # An endpoint that needs a restart is not asked again: its unit is stale, and apply restarts it.
                if error.stable_code != "endpoint.restart-needed":
                    raise
            self._endpoint_peers = peers

    async def quiesce(self, unit_id: str) -> None:
        """Lets the pool's clients finish if this unit is the MetaService, so that its stop is a clean one."""
        view = self._node.view(unit_id)
        if view is None or not view.pid or view.kind != "meta" or self.keeper is None:
            return
        is_quiet = await self.keeper.quiesce()
        if is_quiet:
            self.clean_stop_instance = view.instance

    async def purge(self, by: str) -> float:
        """Removes every block, and returns the seconds that it took. ``by`` names who asked, for the event.

        Raises:
            KvtierError: no MetaService runs on this node, or the purge failed.
        """
        if self.keeper is None:
            raise UnitError("no MetaService runs on this node", code="unit.missing")
        membership = self._node.membership
        # The target of a switchover runs a MetaService too, but an empty one, whose purge would succeed.
        if membership.clustered and membership.master not in {"", membership.name}:
            raise MemcacheError(
                "the pool was not purged: this node is not the master",
                hint=f"run kvtierctl purge --yes on {membership.master}",
                code="memcache.purge",
            )
        keeper = self.keeper
        async with self.drains.at_master("a purge"):
            seconds = await keeper.purge(keys_can_return=self._keys_outlive_endpoint())
        self._node.events.add("warning", "tier.purged", f"the pool was emptied by {by} ({seconds:.1f} s)")
        return seconds

    def _keys_outlive_endpoint(self) -> bool:
        """Whether a new endpoint accepts the providers' lists of keys. Without the reuse gate it normally discards them."""
        plan = self._node.plan
        settings = self._node.settings
        if plan is None or not settings.pool.purge_on_unclean:
            return True
        return why_no_gate(settings, plan.memcache_version) is None

    def notes(self) -> list[str]:
        """Reports a pause of saves, a drain, and an endpoint whose last answer came from another release."""
        plan = self._node.plan
        notes = [SAVES_PAUSED] if self.saves_paused else []
        if self.status is None or plan is None:
            return notes
        notes += endpoint_notes(self.status, self.drains.actions)
        note = describe_outdated_endpoint(
            self.status, plan, keys_outlive_endpoint=self._keys_outlive_endpoint()
        )
        return [*notes, note] if note else notes

    def why_crash_purges(self) -> str | None:
        """Why this node keeps the pool from outliving a crash of the MetaService, as the master or as a follower."""
        plan = self._node.plan
        if plan is None:
            return "no plan is in force"
        if self.keeper is not None and self.keeper.doubt:
            return self.keeper.doubt
        if (answer := self._last_answer) is not None:
            if answer.gate is None:
                return "the endpoint is from before 0.4.0 and has not been restarted"
            if answer.gate.off_reason:
                return f"the reuse gate has turned itself off: {answer.gate.off_reason}"
        return why_crash_purges(self._node.settings, plan.memcache_version)

    @property
    def tier(self) -> TierView:
        """The pool's last known state: the keeper's on the master, and what the master reports on other nodes."""
        node = self._node
        if node.membership.clustered and not node.membership.is_master:
            return self._masters_tier()
        if self.keeper is not None:
            return self.keeper.view
        if node.plan is not None and node.plan.master not in {"", node.plan.node}:
            return TierView(reasons=(f"managed by {node.plan.master}",))
        return TierView() if node.settings.has_pool else NO_POOL

    @property
    def may_block_calls(self) -> bool:
        """Whether an engine may be waiting for the pool now, which is no hang of its own."""
        loads_wait = self.status is not None and self.status.waiting_loads > 0
        return loads_wait or self.tier.state == "down" or not self.recovery.meta.open

    @property
    def is_unready(self) -> bool:
        """Whether there is a pool, here or on the master, and it does not accept clients."""
        membership = self._node.membership
        exists = self.keeper is not None or (membership.clustered and not membership.is_master)
        return exists and self.tier.state != "joinable"

    def has_stopped_dialling(self, unit: str) -> bool:
        """Whether a process of the unit could reconnect to the MetaService, and has not done so for a while."""
        client = self.recovery.clients.get(unit)
        if client is None or self.status is None:
            return False
        return not client.pids.isdisjoint(self._endpoint_events.unlinked_pids)

    def problems(self, views: Sequence[UnitView]) -> list[str]:
        """Says why the pool does not work in full, and what only an operator can do about it."""
        problems = self._readiness_problems(views) + self.endpoint_problems()
        if self.keeper is not None:
            problems += self.stuck_segments.problems()
        units = {pid: client.unit for client in self.recovery.clients.values() for pid in client.pids}
        for pid in self._endpoint_events.unlinked_pids if self.status is not None else ():
            remedy = f"kvtierctl restart {units[pid]}" if pid in units else "restart that process"
            problems.append(
                f"process {pid} has lost its link to the MetaService, and gets nothing from the pool; {remedy}"
            )
        if (view := self._other_masters_view) is not None:
            problems += [f"on the master {view.master}, {problem}" for problem in view.endpoint_problems]
        return problems

    def endpoint_problems(self) -> list[str]:
        """Says what keeps this node's endpoint from storing or finding blocks. On the master that affects all nodes."""
        if self.status is None:
            return []
        refuses_saves = self._endpoint_events.refuses_saves
        return endpoint_problems(self.status, self.drains.actions, refuses_saves=refuses_saves)

    @property
    def saves_paused(self) -> bool:
        """Whether the master's endpoint answers saves with a miss for some seconds after a broken link."""
        if (view := self._other_masters_view) is not None:
            return view.saves_paused
        return self.status is not None and self.status.saves_paused_seconds > 0

    @property
    def _other_masters_view(self) -> ClusterView | None:
        membership = self._node.membership
        is_follower = membership.clustered and not membership.is_master
        view = membership.view if is_follower else None
        return view if view is not None and view.master != membership.name else None

    def _has_operator_stopped_meta(self, views: Sequence[UnitView]) -> bool:
        """Whether the MetaService is stopped while other units run, and not because another node is the master."""
        is_stopped = any(view.kind == "meta" and view.state is UnitState.STOPPED for view in views)
        others_run = any(view.started for view in views if view.kind != "gateway")
        return is_stopped and others_run and not self._node.supervisor.is_suspended(META_ID)

    def _readiness_problems(self, views: Sequence[UnitView]) -> list[str]:
        if self._has_operator_stopped_meta(views):
            return []  # ``report.partly_stopped`` names that cause and its command
        if not self.is_unready:
            return self._reach_problems() if self._same_reachability_seconds >= UNREACHED_SECONDS else []
        plan = self._node.plan
        problems = [self.tier.describe()]
        if self.tier.state != "meta_up" or plan is None:
            return problems
        problems += [
            f"{v.id} is stopped and brings no memory to the pool; kvtierctl start {v.id}"
            for v in views
            if plan.pool.placement == "engine" and v.kind == "engine" and v.state is UnitState.STOPPED
        ]
        return problems + self._reach_problems()

    def _reach_problems(self) -> list[str]:
        if self.status is None or self.status.reachable:
            return []
        problem = (
            f"the endpoint does not reach the MetaService ({self.status.last_error or 'no answer'});"
            " if that lasts, kvtierctl doctor checks the connection"
        )
        return [problem]

    def _masters_tier(self) -> TierView:
        membership = self._node.membership
        view = membership.view
        if view is None or not membership.master:
            return TierView(reasons=(membership.leadership.why or "no master is known",))
        reasons = () if view.tier_state == "joinable" else (_masters_reason(view),)
        return TierView(view.tier_state, reasons, "serving")  # type: ignore[arg-type]


def _masters_reason(view: ClusterView) -> str:
    """Why the master's pool accepts no clients."""
    if view.tier_progress:
        return view.tier_progress
    if view.tier_reason:
        return f"on the master {view.master}, {view.tier_reason}"
    return f"the master {view.master} has sent no reason; run kvtierctl status there"


def _purge_command(settings: Settings, meta: UnitSpec) -> tuple[str, ...]:
    """The command that purges the pool, with the MetaService's interpreter and in its emulation or container.

    A MetaService from the run package has no interpreter: then ``[meta] python`` is used, or the daemon's own.
    """
    container = container_of(meta.argv)
    if container is not None:
        tools = make_toolchain(settings)
        python = settings.meta.python or IMAGE_PYTHON
        inside = exec_argv(
            tools, name=container[0], variables=("MMC_LOCAL_CONFIG_PATH",), command=(python, purge_script())
        )
        return (*tools.prefix, *inside)
    if meta.argv[-1].endswith("run_meta.py"):
        return (*meta.argv[:-1], purge_script())
    return (settings.meta.python or sys.executable, purge_script())
