"""Gives the supervisor the reason why a unit may not start yet. Running units are not affected."""

from collections.abc import Callable, Mapping

from kvtierd.base.clock import unix_seconds
from kvtierd.base.problems import Problem
from kvtierd.checks import COMMAND_SECONDS, CannotTellError, CheckContext
from kvtierd.doctor.registry import blocking_checks
from kvtierd.doctor.start_checks import StartChecks
from kvtierd.engines.pool_wait import PoolWait
from kvtierd.gateway.local import LocalGateway
from kvtierd.node.cards import CardPrecondition
from kvtierd.node.planning.inputs import inventory_of_this_host
from kvtierd.node.pool_fit import PoolFit
from kvtierd.node.state import Node
from kvtierd.plan.docker import container_of
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.joining import has_unknown_role
from kvtierd.pool.link import PoolLink
from kvtierd.pool.memory import PoolMemory
from kvtierd.pool.meta_check import check_meta as check_meta_service
from kvtierd.pool.rank_release import RankRelease
from kvtierd.units.backend import UnitProcess
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView


class StartPreconditions:
    """Evaluates the preconditions of a start against the node's current state.

    Attributes:
        start_checks: The checks of doctor that block a start.
        cards: The condition of the cards.
        pool_memory: Compacts memory for pool holders.
        pool_wait: Limits the engines' wait for the pool.
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        mastership: Mastership,
        gateway: LocalGateway,
        start_checks: StartChecks,
        fit: PoolFit,
        explain_failed_join: Callable[[str], str] = lambda _unit_id: "",
    ) -> None:
        self._fit = fit
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._gateway = gateway
        self.start_checks = start_checks
        self.cards = CardPrecondition(node)
        self.pool_memory = PoolMemory(node, pool.recovery)
        self.pool_wait = PoolWait(
            node, pool, self._why_pool_not_ready, explain_failed_join=explain_failed_join
        )
        self._rank_release = RankRelease(node, pool, mastership)
        # The instance of the MetaService that last passed ``check_meta``.
        self._meta_verified: str | None = None

    def problems(self) -> list[Problem]:
        """Returns the problems that the watch of the cards and doctor's checks have found."""
        return [*self.cards.problems(), *self.start_checks.problems()]

    def is_blocked(self, view: UnitView) -> bool:
        """Whether a start waits for an operator: for a held port, a holder's hugepages or a failed start check."""
        if view.state is not UnitState.PLANNED:
            return False
        lacks_pages = view.kind == "pool" and bool(self._node.hugepages.problem)
        return view.port_held or lacks_pages or self.start_checks.is_blocked(view.kind, view.id)

    async def close(self) -> None:
        await self.start_checks.close()
        await self.cards.close()

    def check_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Returns why a unit may not start yet, or ``None``. Never stops a running unit.

        May begin the background work that a start waits for: doctor's checks, compacting memory or releasing ranks.
        """
        why = self._check_dependencies(spec, views)
        # Last, so that a unit that waits anyway triggers no run of the checks.
        if why is None:
            why = self.start_checks.poll_start_blocker(spec.kind, spec.id)
        if self._node.has_tried_planning:
            # The cards' reason takes precedence. ``due`` tells them that nothing above defers the start.
            why = self.cards.check_start(spec, views.get(spec.id), due=why is None) or why
        return (
            why
            or self.pool_memory.compact_before_start(spec, views)
            or self._rank_release.release_before_start(spec, views)
        )

    def _check_dependencies(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Returns what the start waits for among plan, mastership, gateway and pool, or ``None``.

        For an engine, this also begins the limited wait for the pool.
        """
        node = self._node
        if not node.has_tried_planning:
            return "waits until the settings are planned"
        if spec.kind == "gateway":
            return self._gateway.why_not_start()
        if spec.kind == "door":
            return self._gateway.door.write_problem or None
        if spec.kind == "meta" and not self._mastership.may_run_meta:
            return "waits until this node is the master"  # a newly planned unit is not suspended yet
        if spec.kind == "meta":
            why = self._fit.why_wait(spec, views.get(spec.id))
            if why:
                return why
        if spec.kind == "engine":
            # ``PoolWait`` asks ``_why_pool_not_ready`` itself, and limits how long an engine waits for it.
            return self.pool_wait.begin_or_check_wait(spec, views)
        return self._why_pool_not_ready(spec, views)

    def _why_pool_not_ready(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Returns why hugepages, an earlier unit or the pool's state defer the unit's start, or ``None``."""
        node = self._node
        is_client = spec.kind in {"pool", "engine"}
        if is_client and node.hugepages.problem:
            return f"{node.hugepages.problem.splitlines()[0]} (kvtierctl reload tries again)"
        if is_client:
            why = self._fit.why_wait(spec, views.get(spec.id))
            if why:
                return why
        for other in spec.after:
            view = views.get(other)
            if view is None or not view.started:
                return f"waits for {other} ({view.state if view else 'not there'})"
        tier = self._pool.pool_view
        if is_client:
            why = self._mastership.why_not_start_client() or self._fit.why_ceilings_unknown()
            if why:
                return why
        # The cut that brings the role back would break off this unit's join, which costs rank 0 its role again.
        if is_client and self._pool.endpoint is not None and has_unknown_role(self._pool.recovery.meta.ranks):
            return "waits until the roles of all ranks of the pool are known"
        recovering = self._pool.controller is not None and tier.phase == "recovering"
        if recovering and self._pool.endpoint is None and spec.kind != "meta":
            return "waits until the existing clients of the MetaService are back"  # no endpoint holds new clients back
        standalone = node.plan is not None and node.plan.pool.placement == "standalone"
        if (
            spec.kind == "engine"
            and standalone
            and self._pool.controller is not None
            and tier.state != "joinable"
        ):
            return f"waits for the pool: {'; '.join(tier.reasons)}"
        return None

    async def check_meta(self, spec: UnitSpec, process: UnitProcess) -> str | None:
        """Returns what is wrong with the MetaService's health answer or listening addresses, or ``None``.

        An instance that has passed before, or runs with other ports than the plan has, gets ``None`` unchecked.
        """
        plan = self._node.plan
        if plan is None or plan.meta is None or process.instance == self._meta_verified:
            return None  # its sockets do not change, and the probe checks that it answers
        planned = plan.unit(spec.id)
        if planned is not None and planned.ports != spec.ports:
            return None  # it runs with older settings; its probe asks the port that it has
        expected = {(p.address, p.port) for p in plan.ports if p.unit == spec.id}
        problem = await check_meta_service(
            plan.meta.metrics_url, expected, process.pid, container=container_of(spec.argv), tls=plan.tls
        )
        if problem is None:
            self._meta_verified = process.instance
        return problem


def make_start_checks(node: Node) -> StartChecks:
    """Builds the runner of doctor's checks that block a start; it has no checks if they are turned off."""
    checks = blocking_checks(node.plugins) if node.access.checks_before_starts else ()
    return StartChecks(checks, lambda: make_check_context(node), node.events.add)


def make_check_context(node: Node) -> CheckContext:
    """Returns what doctor's checks see in the daemon: this host, with the settings and the plan in force."""

    async def get_plan(_: Inventory) -> NodePlan:
        """Returns the plan in force. Raises ``CannotTellError`` if there is none."""
        if node.plan is None:
            raise CannotTellError("there is no plan yet")
        return node.plan

    return CheckContext(
        node.access.view,
        inventory=lambda: inventory_of_this_host(
            node.settings, node.plugins, command_seconds=COMMAND_SECONDS
        ),
        settings=node.settings,
        settings_file=node.settings_file,
        plan=get_plan,
        now_unix=unix_seconds(),
    )
