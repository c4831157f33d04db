"""The table of the daemon's components: their order in the round, the status and the shutdown, and what each needs.

The problems, notes and end of an entry are methods of its part; ``kvtierd.daemon.component_table`` has their names.
A safeguard is a step without which a planned stop could do harm, or the stopped unit might not come back.
"""

from collections.abc import Sequence

from kvtierd.base.problems import Problem
from kvtierd.daemon.component_table import CloseStage, Component, Topic
from kvtierd.daemon.node_parts import HugepagesPart, PausePart, PlanPart, SupervisorPart, TasksPart
from kvtierd.daemon.wiring import Wiring
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.plan.model import NodePlan, UnitSpec


def list_components(parts: Wiring) -> list[Component]:
    """Returns the table. The steps run in this order."""
    return [*_components_of_the_round(parts), *_other_components(parts)]


def _components_of_the_round(parts: Wiring) -> list[Component]:
    node = parts.node
    wanted = _WantedUnits(parts)
    return [
        Component(name="switchover", part=parts.switchover, step=lambda _: parts.switchover.delay_round()),
        # Suspends or resumes the MetaService, and the supervisor's step acts on that.
        Component(
            name="mastership",
            part=parts.mastership,
            step=lambda _: parts.mastership.run_round(),
            is_safeguard=True,
        ),
        # Before all that looks at the engines of the plan.
        Component(
            name="renames",
            part=parts.renames,
            step=lambda _: parts.renames.run_round(),
            is_safeguard=True,
        ),
        # Before the healer, which asks it about saves that have timed out.
        Component(name="leases", part=parts.leases, step=parts.leases.run_round),
        # Before the supervisor: an engine that starts after a healing must not count as having missed it.
        # No safeguard, since restarts are what removes wrong blocks.
        Component(
            name="healer",
            part=parts.healer,
            step=lambda _: parts.healer.run_round(),
            topic=Topic.WRONG_BLOCKS,
        ),
        # Limits how long an engine that starts waits for the pool, and defers the successor of a renamed one.
        Component(name="wanted-units", step=wanted.update, is_safeguard=True),
        # Needs no other step, so that a crashed unit always starts. Later steps see the units as it leaves them.
        Component(
            name="supervisor",
            part=SupervisorPart(node, parts.attempts, parts.multi_host, parts.edits),
            step=lambda plan: node.supervisor.step_if_needed(wanted.units(plan)),
            step_without_plan=lambda: node.supervisor.step(None),
            is_safeguard=True,
            is_supervision=True,
            topic=Topic.UNITS,
            close_stage=CloseStage.SUPERVISOR,
        ),
        Component(
            name="packet-filter",
            part=parts.port_filter,
            step=parts.port_filter.run_round,
            topic=Topic.HOST,
            close_stage=CloseStage.CALLERS,
        ),
        Component(name="attempts", part=parts.attempts, step=parts.attempts.run_round, is_safeguard=True),
        # Before the settings history: settings that turn clients away must not prove good.
        Component(
            name="traffic",
            part=parts.traffic,
            step=parts.traffic.run_round,
            topic=Topic.CLIENTS,
            close_stage=CloseStage.CALLERS,
        ),
        Component(
            name="client-verdicts",
            part=parts.verdicts,
            step=lambda _: parts.verdicts.run_round(),
            needs=("attempts", "traffic"),
        ),
        Component(
            name="unapplied-edits",
            part=parts.edits,
            step=lambda _: parts.edits.run_round(),
            topic=Topic.PLAN,
        ),
        Component(name="pool-fit", part=parts.fit, step=lambda _: parts.fit.run_round()),
        Component(
            name="cards",
            part=parts.preconditions,
            step=lambda _: parts.preconditions.cards.observe(parts.observer.npus),
            topic=Topic.HOST,
            close_stage=CloseStage.WATCHES,
        ),
        # Restarts an engine whose weights changed while it loaded them, which would never become ready.
        Component(
            name="load-check",
            part=parts.loads,
            step=lambda _: parts.loads.run_round(),
            is_safeguard=True,
        ),
        # No safeguard: without this step, an engine whose identity is not done stays without the pool.
        Component(name="keys", part=parts.identity, step=parts.identity.run_round, topic=Topic.ENGINES),
        # After the supervisor, so that no engine counts as started whose report was read before that.
        Component(name="guards", part=parts.guards, step=parts.guards.run_round, topic=Topic.ENGINES),
        # Before all that waits for a proof, so that a started engine's never looks as if it were not due.
        Component(
            name="hit-proofs",
            part=parts.hit_proofs,
            step=parts.hit_proofs.run_round,
            topic=Topic.WRONG_BLOCKS,
        ),
        # The healer again, so that peers hear in the same round that a suspect has ended.
        Component(name="healer-report", step=lambda _: parts.healer.run_round(), needs=("healer",)),
        Component(
            name="multi-host",
            part=parts.multi_host,
            step=parts.multi_host.run_round,
            is_safeguard=True,
        ),
        Component(name="ssd", part=parts.ssd, step=lambda _: parts.ssd.run_round(), topic=Topic.SSD),
        Component(
            name="history",
            part=parts.settings_recorder,
            step=lambda _: parts.settings_recorder.run_round(),
            step_without_plan=parts.settings_recorder.run_round,
            close_stage=CloseStage.CALLERS,
        ),
        Component(
            name="gateway",
            part=parts.gateway,
            step=lambda _: parts.gateway.run_round(),
            is_safeguard=True,
            topic=Topic.GATEWAY,
            close_stage=CloseStage.GATEWAY,
        ),
        # Opens the pool again after a restart of the MetaService.
        Component(
            name="tier",
            part=parts.pool_monitor,
            step=lambda _: parts.pool_monitor.run_round(steady=parts.is_steady()),
            is_safeguard=True,
            topic=Topic.POOL,
            close_stage=CloseStage.POOL,
        ),
        Component(
            name="engines",
            part=parts.engines,
            step=parts.engines.run_round,
            topic=Topic.ENGINES,
            close_stage=CloseStage.WATCHES,
        ),
        Component(name="pool-clients", part=parts.clients, step=parts.clients.run_round),
        Component(name="copies", part=parts.copies, step=parts.copies.run_round, topic=Topic.POOL),
        Component(name="freeze-watch", part=parts.freezes, step=lambda _: parts.freezes.run_round()),
        Component(
            name="pool-memory",
            part=parts.preconditions.pool_memory,
            step=parts.preconditions.pool_memory.run_round,
            topic=Topic.POOL,
        ),
        Component(
            name="policy",
            part=_PolicyPart(parts),
            step=lambda _: parts.run_policy(),
            topic=Topic.ENGINES,
            close_stage=CloseStage.CALLERS,
        ),
        Component(
            name="maintenance",
            part=parts.maintenance,
            step=lambda _: parts.maintenance.run_round(),
            step_without_plan=parts.maintenance.run_round,
            topic=Topic.CLUSTER,
        ),
        Component(
            name="differences",
            part=parts.differences,
            step=parts.differences.run_round,
            topic=Topic.CLUSTER,
        ),
        Component(
            name="exporter",
            part=parts.metrics_server,
            step=lambda _: parts.run_exporter(),
            topic=Topic.EXPORTER,
            close_stage=CloseStage.CALLERS,
        ),
        Component(
            name="restart-record",
            part=parts.restart_record,
            step=parts.restart_record.run_round,
            topic=Topic.RESTARTS,
        ),
        # After the record of restarts, which queues those that the last daemon has left.
        Component(
            name="stale-weights",
            part=parts.stale_weights,
            step=lambda _: parts.stale_weights.run_round(),
            topic=Topic.ENGINES,
        ),
        Component(
            name="revisions",
            part=parts.revisions,
            step=lambda _: parts.revisions.run_round(),
            step_without_plan=parts.revisions.run_round,
            topic=Topic.PLAN,
        ),
        # From here on after the components that queue restarts, so that these can begin in the same round.
        Component(
            name="pending-changes",
            part=parts.changes,
            step=parts.changes.run_round,
            needs=("attempts",),
            is_safeguard=True,
        ),
        # No step. It stands here so that its notes come before those of the restarter.
        Component(name="starts", part=parts.starts, topic=Topic.RESTARTS),
        # Needs no other step, so that a forced restart always begins.
        Component(
            name="restarter",
            part=parts.restarter,
            step=lambda _: parts.restarter.run_round(parts.controller),
            step_without_plan=lambda: parts.restarter.run_round(None),
            topic=Topic.RESTARTS,
        ),
    ]


def _other_components(parts: Wiring) -> list[Component]:
    node = parts.node
    return [
        Component(name="edited-options", part=parts.edited_options, topic=Topic.PLAN),
        Component(name="settings", part=parts.settings_watch, topic=Topic.PLAN),
        Component(name="cluster-entry", part=parts.entry, topic=Topic.PLAN),
        Component(name="plan", part=PlanPart(node, parts.backend_note), topic=Topic.PLAN),
        Component(name="gateway-keys", part=_GatewayKeysPart(parts.gateway_keys), topic=Topic.PLAN),
        Component(name="hugepages", part=HugepagesPart(node), topic=Topic.HOST),
        Component(
            name="membership", part=node.membership, topic=Topic.CLUSTER, close_stage=CloseStage.CLUSTER
        ),
        Component(name="l3", part=parts.l3, topic=Topic.POOL),
        Component(name="pause", part=PausePart(node), topic=Topic.PAUSE),
        Component(name="storage", part=parts.storage, topic=Topic.DAEMON),
        Component(name="tasks", part=TasksPart(parts.tasks, parts.pool), topic=Topic.DAEMON),
        Component(name="cluster-status", part=parts.cluster_status),
        Component(name="observer", part=parts.observer, topic=Topic.POOL, close_stage=CloseStage.OBSERVER),
        Component(name="curve", part=parts.curve, close_stage=CloseStage.OBSERVER),
        Component(name="generation-proof", part=parts.proof, close_stage=CloseStage.WATCHES),
        Component(
            name="control-socket", part=_ControlSocketPart(parts), close_stage=CloseStage.CONTROL_SOCKET
        ),
        Component(name="backend", part=node.backend, close_stage=CloseStage.BACKEND),
    ]


class _PolicyPart:
    """Stands for the policy controller, which is built only after the first plan."""

    def __init__(self, parts: Wiring) -> None:
        self._parts = parts

    def problems(self) -> list[Problem]:
        controller = self._parts.controller
        return controller.decider.problems() if controller is not None else []

    async def close(self) -> None:
        if self._parts.controller is not None:
            await self._parts.controller.close()


class _ControlSocketPart:
    """Stands for the server of the control socket, which is built when the daemon starts to serve."""

    def __init__(self, parts: Wiring) -> None:
        self._parts = parts

    async def close(self) -> None:
        await self._parts.close_control_socket()


class _GatewayKeysPart:
    """Shows the notes on the gateway's keys in the status of the cluster too."""

    def __init__(self, keys: GatewayKeys) -> None:
        self.job = keys.job
        self._keys = keys

    def notes(self) -> list[str]:
        return self._keys.notes()

    def change_notes(self) -> list[str]:
        return self._keys.notes()


class _WantedUnits:
    """Hands the units to the supervisor's step, which must also run when the step that chooses them fails."""

    def __init__(self, parts: Wiring) -> None:
        self._pool_wait = parts.preconditions.pool_wait
        self._renames = parts.renames
        self._plan: NodePlan | None = None
        self._units: Sequence[UnitSpec] = ()

    def update(self, plan: NodePlan) -> None:
        """Computes and stores the units to run for this plan, given waits for the pool and renames."""
        self._units = self._renames.units_to_run(self._pool_wait.update_units(plan))
        self._plan = plan

    def units(self, plan: NodePlan) -> Sequence[UnitSpec]:
        """Returns the units that ``update`` has stored for this very plan object, or else the units as planned."""
        return self._units if plan is self._plan else plan.units
