"""Runs the parts of a multi-host engine as one: a restart, stop or start of any part reaches all of them.

A part is the engine's unit on one node, and a run is one instance of it. The part on the engine's first node is the
head, which takes the requests. The others are followers.

``part_runs`` decides. This module exchanges the parts' runs in heartbeats and carries the decisions out.
"""

import collections
import dataclasses
from typing import Any

from kvtierd.base.clock import boottime_seconds, unix_seconds
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import ENGINE_PARTS
from kvtierd.base.tasks import BackgroundTasks, suppress_and_log, wait_until
from kvtierd.cluster.peers.facts import PartRun
from kvtierd.engines.part_runs import OperatorOrder, Pairing, PartRunsByNode, why_not_start
from kvtierd.engines.parts import FRESH_SECONDS, POLL_SECONDS
from kvtierd.errors import KvtierError
from kvtierd.node.restart_queue import Restart, RestartTarget, WaitReason
from kvtierd.node.state import Node
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.settings.hidden import mask_options
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

STOP_SECONDS = 5.0  # for a part whose partner is gone: it would wait for requests that cannot finish
# Well below ``FRESH_SECONDS``, after which a node's parts count as silent.
QUIET_POLL_SECONDS = 5.0
MAX_REASON_CHARS = 300
# The fields of ``Pairing`` that the next daemon gets. ``_read_pairings`` must read the same ones.
_STORED_FIELDS = ("instance", "partners", "has_served", "options", "weights", "order", "order_number")


class MultiHostEngines:
    """The multi-host engines that have a part on this node.

    Attributes:
        local_runs: This node's parts, for its heartbeats.
    """

    def __init__(self, node: Node) -> None:
        self.local_runs: tuple[PartRun, ...] = ()
        self._node = node
        self._file = StateFile(
            node.runtime_dir / ENGINE_PARTS.name, ENGINE_PARTS, node.events.report_damaged_file
        )
        stored: dict[str, Pairing] = self._file.load(_read_pairings, {})
        self._pairings = collections.defaultdict(Pairing, stored)
        self._saved = self._serialize_pairings()
        self._nodes: dict[str, tuple[str, ...]] = {}  # by unit, the head first
        self._restarts: dict[str, Restart] = {}
        self._poll_at_seconds = 0.0
        self._tasks = BackgroundTasks()

    def run_round(self, plan: NodePlan) -> None:
        """Starts, stops or restarts this node's parts as the other parts require, and saves the pairings.

        It sends heartbeats to the other parts when a local part has changed or a poll is due.
        """
        node = self._node
        if not node.membership.is_clustered:
            return
        engines = [spec for spec in plan.units if spec.kind == "engine" and node.view(spec.id)]
        nodes_by_unit = {spec.id: node.spanned_nodes(spec) for spec in engines}
        # Before ``_reconcile_part``, which finds the other parts through it.
        self._nodes = {unit: nodes for unit, nodes in nodes_by_unit.items() if len(nodes) > 1}
        previous_runs = self.local_runs
        self.local_runs = tuple(self._reconcile_part(spec) for spec in engines if spec.id in self._nodes)
        self._save_pairings()
        changed = _without_reasons(previous_runs) != _without_reasons(self.local_runs)
        if self.local_runs and (changed or boottime_seconds() >= self._poll_at_seconds):
            self._exchange_runs()

    def _save_pairings(self) -> None:
        """Stores the pairings for the next daemon. A write that fails is tried again in the next round."""
        content = self._serialize_pairings()
        if content != self._saved:
            with suppress_and_log("save the parts of engines", KvtierError):
                self._file.write(content)
                self._saved = content

    def _exchange_runs(self) -> None:
        """Sends heartbeats with this node's runs. The answers bring those of the other nodes."""
        at_rest = all(run.state == UnitState.READY and not run.asks for run in self.local_runs)
        self._poll_at_seconds = boottime_seconds() + (QUIET_POLL_SECONDS if at_rest else POLL_SECONDS)
        names = {name for nodes in self._nodes.values() for name in nodes}
        self._tasks.start(
            "tell the other parts of engines", self._node.membership.network.send_heartbeats(names)
        )

    def other_parts(self, unit: str) -> PartRunsByNode:
        """Returns the runs of the engine's other parts by node (``None`` if unreported); empty for a single-host unit."""
        names = [name for name in self._nodes.get(unit, ()) if name != self._node.name]
        if not names:
            return {}
        runs = {}
        for name, facts in self._node.membership.peer_facts(FRESH_SECONDS).items():
            for run in facts.part_runs:
                if run.unit == unit:
                    runs[name] = run
        return {name: runs.get(name) for name in names}

    def failed_part_nodes(self, unit: str) -> list[str]:
        """Returns the other nodes on which the engine's part has failed for good."""
        return [name for name, run in self.other_parts(unit).items() if run and run.state == UnitState.FAILED]

    def broken_reason(self, unit: str) -> str:
        """Returns why the unit's run cannot serve any more, having lost a partner; else ""."""
        return self._pairings[unit].broken if unit in self._nodes else ""

    def record_order(self, unit: str, order: OperatorOrder) -> None:
        """Records an operator's "start" or "stop", which the next round passes on to the other parts.

        Does nothing for a single-host unit.
        """
        if unit in self._nodes:
            pairing = self._pairings[unit]
            # The highest number wins. It follows the clock, so that the later of two orders wins even if
            # their nodes have not heard from each other in between.
            pairing.order_number = max(pairing.order_number + 1, int(unix_seconds() * 1000))
            pairing.order = order

    def why_not_start(self, unit: str) -> str | None:
        """Returns a reason while another part has stopped or failed, or is paired with the last run; else ``None``."""
        return why_not_start(self._node.name, self.other_parts(unit))

    def why_not_stop(self, unit: str) -> str | None:
        """Returns a reason for a follower whose head still runs after an operator's stop; else ``None``.

        The head needs its followers to finish the engine's requests.
        """
        head_node = self._remote_head_node(unit)
        head = self.other_parts(unit).get(head_node)
        if head is not None and head.running and self._pairings[unit].order == OperatorOrder.STOP:
            return f"waits for its head on {head_node} to stop"
        return None

    async def wait_for_partners_to_end(self, unit: str) -> None:
        """Waits until the parts that ran with this stopped one have ended too, for a limited time."""
        running = {name: run.instance for name, run in self.other_parts(unit).items() if run and run.running}

        def have_ended() -> bool:
            others = self.other_parts(unit).items()
            return not any(run and run.running and run.instance == running.get(name) for name, run in others)

        await wait_until(have_ended, 2 * STOP_SECONDS, POLL_SECONDS)

    def why_not_restart(self, restart: Restart) -> str | None:
        """Returns why the restart queue must defer this request for the sake of the other parts, or ``None``."""
        unit = restart.unit
        if restart.successor and self._remote_head_node(unit):
            return None  # a renamed head knows nothing of this run, so the follower goes by itself
        for_settings = restart.requester == "settings"
        for run in self.local_runs:
            if run.unit == unit:
                return self._pairings[unit].why_not_restart(
                    run, self.other_parts(unit), self._remote_head_node(unit), for_settings=for_settings
                )
        return None

    def cancel(self) -> None:
        self._tasks.cancel()

    def _remote_head_node(self, unit: str) -> str:
        """Returns the node of the engine's head; "" if that is this node, or if the unit has no other parts."""
        nodes = self._nodes.get(unit)
        if not nodes or nodes[0] == self._node.name:
            return ""
        return nodes[0]

    def _reconcile_part(self, spec: UnitSpec) -> PartRun:
        """Starts, stops or restarts this part as the other parts' reports require, and returns its own report."""
        node = self._node
        pairing = self._pairings[spec.id]
        others = self.other_parts(spec.id)
        order = pairing.adopt_newer_order(others)
        if order == OperatorOrder.STOP:
            node.restarts.drop(spec.id, "it was stopped")  # a pending restart would start it again
            node.supervisor.request_stop(spec.id)
        elif order == OperatorOrder.START:
            node.supervisor.request_start(spec.id)

        # ``run_round`` passes only units that have a view.
        view = node.units()[spec.id]
        head_node = self._remote_head_node(spec.id)
        is_head = not head_node
        engines = [engine for engine in node.settings.engine if engine.name == spec.name]
        options = short_hash([mask_options(engine.args) for engine in engines])
        if pairing.options == short_hash([engine.args for engine in engines]):
            pairing.options = options  # a stored pairing may have the hash of the hidden values too
        run = PartRun(
            spec.id,
            view.instance or "",
            running=view.pid is not None,
            state=view.state,
            reason="".join(filter(str.isprintable, view.reason[:MAX_REASON_CHARS])),
            options=options,
            weights=short_hash([(engine.model, engine.image, engine.weights_id) for engine in engines]),
            asks="" if is_head else self._waiting_requester(spec.id),
        )
        pairing.update(node.name, run, others, head_node, boottime_seconds())
        if pairing.broken:
            self._end_broken_run(view, pairing.broken)
        elif is_head:
            self._restart_if_asked(view, others)
        return dataclasses.replace(
            run, partners=pairing.announced_partners, order=pairing.order, order_number=pairing.order_number
        )

    def _waiting_requester(self, unit: str) -> str:
        """Returns who has asked for the unit's oldest waiting restart, or "". A follower passes that on to its head.

        Restarts that may be halted, or that have a successor, do not count.
        """
        for restart in self._node.restarts.requests:
            # A request that has not been judged yet may be halted.
            may_be_halted = restart.waits_for in {None, WaitReason.READING} or restart.is_held_by_failure
            is_passed_on = restart.state == "waiting" and not may_be_halted and not restart.successor
            if restart.unit == unit and is_passed_on:
                return restart.requester
        return ""

    def _pending_restart(self, view: UnitView) -> Restart | None:
        """Returns the unfinished restart that this class has queued for the unit's current run, or ``None``."""
        restart = self._restarts.get(view.id)
        if restart is None or not restart.is_pending or restart.before is None:
            return None
        # A restart stays pending until the next run serves. If that run loses a partner while it starts,
        # it needs a restart of its own.
        return restart if restart.before.instance == view.instance else None

    def _end_broken_run(self, view: UnitView, reason: str) -> None:
        """Queues an urgent restart of a run that has lost a partner, or kills it after ``STOP_SECONDS`` of stopping."""
        if view.state is UnitState.STOPPING:
            if unix_seconds() - view.since_unix_seconds >= STOP_SECONDS:
                self._tasks.start(f"end {view.id}", self._kill(view.id))
            return
        pending = self._pending_restart(view)
        # A restart that a follower has asked for is not urgent, and may wait. A broken run must not wait for it.
        if pending is None or not pending.urgent:
            restart = Restart(view.id, "recovery", reason, drain=False, urgent=True)
            self._restarts[view.id] = self._node.queue_restart(restart)

    async def _kill(self, unit: str) -> None:
        """Kills the unit at once, and suppresses a ``KvtierError``."""
        with suppress_and_log(f"kill {unit}", KvtierError):  # it may have ended since the round that saw it
            await self._node.supervisor.kill_now(unit)

    def _restart_if_asked(self, view: UnitView, others: PartRunsByNode) -> None:
        """Queues the head's restart while a follower asks for one, under the usual constraints.

        Drops the waiting request once no follower asks any more.
        """
        partners = self._pairings[view.id].partners
        requesters = {}
        for name, run in others.items():
            # After the head's restart, a follower's old run still asks until it ends. It is no partner
            # of the new head, which therefore does not restart a second time.
            if run is not None and run.asks and partners.get(name) == run.instance:
                requesters[name] = run.asks
        pending = self._pending_restart(view)
        if pending is not None:
            if not requesters:
                pending.drop_if_waiting("no part asks for it any more")
            return
        if not requesters:
            return
        name, requester = min(requesters.items())
        reason = f"its part on {name} is to be restarted"
        if requester == "operator":
            restart = Restart(view.id, "operator", reason, drain=False)
        elif requester == "settings":
            restart = Restart(view.id, "settings", reason)
        else:
            restart = Restart(view.id, "recovery", reason, target=RestartTarget.RUNNING)
        # It would replace the head's own request, which would then be lost when the follower stops asking.
        if not self._node.restarts.find_waiting(view.id, restart.requester):
            self._restarts[view.id] = self._node.queue_restart(restart)

    def _serialize_pairings(self) -> dict[str, Any]:
        """Returns a copy of the pairings in the form that ``_read_pairings`` reads."""
        parts = {}
        for unit, pairing in self._pairings.items():
            fields = dataclasses.asdict(pairing)
            parts[unit] = {name: fields[name] for name in _STORED_FIELDS}
        return {"parts": parts}


def _read_pairings(stored: dict[str, Any]) -> dict[str, Pairing]:
    return {
        unit: Pairing(
            instance=str(fields["instance"]),
            partners=dict(fields["partners"]),
            has_served=bool(fields["has_served"]),
            options=str(fields["options"]),
            weights=str(fields["weights"]),
            order=str(fields["order"]),
            order_number=int(fields["order_number"]),
        )
        for unit, fields in stored["parts"].items()
    }


def _without_reasons(runs: tuple[PartRun, ...]) -> list[PartRun]:
    """Returns copies of the runs with an empty ``reason``, for comparison.

    A starting engine's reason is its last line of output, which is worth no heartbeat of its own.
    """
    return [dataclasses.replace(run, reason="") for run in runs]
