"""Runs the parts of a multi-host engine as one: a restart, stop or start of any part reaches all of them.

``part_runs`` decides. This module exchanges the parts' runs in heartbeats and carries the decisions out.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import time
from typing import Any

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import ENGINE_PARTS
from kvtierd.base.tasks import Background
from kvtierd.cluster.peers.facts import PartRun
from kvtierd.engines.part_runs import Others, Pairing, why_not_start
from kvtierd.engines.parts import FRESH_SECONDS, POLL_SECONDS
from kvtierd.errors import KvtierError
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.plan.keys import short_hash
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.pool_wait import spanned_nodes
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

STOP_SECONDS = 5.0  # for a part whose partner is gone: it would wait for requests that cannot finish
QUIET_POLL_SECONDS = 5.0
MAX_REASON_CHARS = 300
_STORED = ("instance", "partners", "options", "order", "order_number")


class MultiHostEngines:
    """The multi-host engines that have a part on this node.

    Attributes:
        own: This node's parts, for its heartbeats.
    """

    def __init__(self, node: Node) -> None:
        self.own: tuple[PartRun, ...] = ()
        self._node = node
        self._file = StateFile(node.runtime / ENGINE_PARTS.name, ENGINE_PARTS, node.events.damaged)
        stored: dict[str, Pairing] = self._file.load(_read_pairings, {})
        self._pairings = collections.defaultdict(Pairing, stored)
        self._saved = self._content()
        self._nodes: dict[str, tuple[str, ...]] = {}  # by unit, the head first
        self._restarts: dict[str, Restart] = {}
        self._poll_at_seconds = 0.0
        self._tasks = Background()

    def round(self, plan: NodePlan) -> None:
        """Follows the other parts, and tells them when this node's have changed."""
        node = self._node
        if not node.membership.clustered:
            return
        specs = [spec for spec in plan.units if spec.kind == "engine" and node.view(spec.id)]
        self._nodes = {spec.id: nodes for spec in specs if len(nodes := self._nodes_of(spec)) > 1}
        before, self.own = self.own, tuple(self._follow(spec) for spec in specs if spec.id in self._nodes)
        if (content := self._content()) != self._saved:
            with contextlib.suppress(KvtierError):  # tried again in the next round
                self._file.write(content)
                self._saved = content
        changed = [_without_reason(run) for run in before] != [_without_reason(run) for run in self.own]
        if self.own and (changed or boottime_seconds() >= self._poll_at_seconds):
            quiet = all(run.state == UnitState.READY and not run.asks for run in self.own)
            self._poll_at_seconds = boottime_seconds() + (QUIET_POLL_SECONDS if quiet else POLL_SECONDS)
            self._tasks.start(
                "tell the other parts of engines",
                node.membership.network.send_heartbeats(set().union(*self._nodes.values())),
            )

    def others(self, unit: str) -> Others:
        """The engine's parts on other nodes; empty for any other unit."""
        names = [name for name in self._nodes.get(unit, ()) if name != self._node.name]
        facts = self._node.membership.peer_facts(FRESH_SECONDS) if names else {}
        runs = {name: run for name, told in facts.items() for run in told.part_runs if run.unit == unit}
        return {name: runs.get(name) for name in names}

    def broken(self, unit: str) -> str:
        """Why the unit's run cannot serve any more; "" if it can."""
        return self._pairings[unit].broken if unit in self._nodes else ""

    def order(self, unit: str, order: str) -> None:
        """Passes an operator's "start" or "stop" on to the other parts."""
        if unit in self._nodes:
            pairing = self._pairings[unit]
            # The clock keeps the order of two nodes that have not heard of each other.
            pairing.order_number = max(pairing.order_number + 1, int(time.time() * 1000))
            pairing.order = order

    def why_not_start(self, unit: str) -> str | None:
        """The start gate."""
        return why_not_start(self._node.name, self.others(unit))

    def why_not_stop(self, unit: str) -> str | None:
        """The stop gate: a follower outlives its head, which finishes the engine's requests first."""
        head = self.others(unit).get(self._head(unit))
        waits = head is not None and head.running and self._pairings[unit].order == "stop"
        return f"waits for its head on {self._head(unit)} to stop" if waits else None

    def why_not_restart(self, restart: Restart) -> str:
        """Returns why the restart queue must hold this request back for the other parts, else ""."""
        unit = restart.unit
        for_settings = restart.requester == "settings"
        own = next((run for run in self.own if run.unit == unit), None)
        if own is None:
            return ""
        pairing = self._pairings[unit]
        return pairing.why_not_restart(own, self.others(unit), self._head(unit), for_settings=for_settings)

    def cancel(self) -> None:
        self._tasks.cancel()

    def _nodes_of(self, spec: UnitSpec) -> tuple[str, ...]:
        return spanned_nodes(spec, self._node.settings, self._node.plugins.drivers.get(spec.plugin or ""))

    def _head(self, unit: str) -> str:
        return next((name for name in self._nodes.get(unit, ())[:1] if name != self._node.name), "")

    def _follow(self, spec: UnitSpec) -> PartRun:
        node = self._node
        pairing = self._pairings[spec.id]
        others = self.others(spec.id)
        order = pairing.take_order(others)
        if order == "stop":
            node.restarts.drop(spec.id, "it was stopped")
            node.supervisor.request_stop(spec.id)
        elif order == "start":
            node.supervisor.request_start(spec.id)
        view = node.units()[spec.id]
        waiting = [r for r in node.restarts.requests if r.unit == spec.id and r.state == "waiting"]
        own = PartRun(
            spec.id,
            view.instance or "",
            running=view.pid is not None,
            state=view.state,
            reason="".join(filter(str.isprintable, view.reason[:MAX_REASON_CHARS])),
            options=short_hash([e.args for e in node.settings.engine if e.name == spec.name]),
            asks=waiting[0].requester if waiting and self._head(spec.id) else "",
        )
        pairing.update(node.name, own, others, self._head(spec.id), boottime_seconds())
        if pairing.broken:
            self._end(view, pairing.broken)
        elif not self._head(spec.id):
            self._restart_if_asked(view, others)
        return dataclasses.replace(
            own, partners=dict(pairing.partners), order=pairing.order, order_number=pairing.order_number
        )

    def _end(self, view: UnitView, reason: str) -> None:
        """Restarts a run that has lost a partner, and kills it if it does not stop soon."""
        asked = self._restarts.get(view.id)
        if view.state is UnitState.STOPPING:
            if time.time() - view.since_unix_seconds >= STOP_SECONDS:
                self._tasks.start(f"end {view.id}", self._kill(view.id))
        elif not (asked and asked.force and asked.pending and _is_about(asked, view)):
            restart = Restart(view.id, "recovery", reason, drain=False, force=True)
            self._restarts[view.id] = self._node.queue_restart(restart)

    async def _kill(self, unit: str) -> None:
        with contextlib.suppress(KvtierError):  # it has just ended
            await self._node.supervisor.kill_now(unit)

    def _restart_if_asked(self, view: UnitView, others: Others) -> None:
        """Queues the head's restart while a follower asks for one, under the usual constraints."""
        partners = self._pairings[view.id].partners
        asked = self._restarts.get(view.id)
        asking = {n: o.asks for n, o in others.items() if o and o.asks and partners.get(n) == o.instance}
        if asked and asked.pending and _is_about(asked, view):
            if not asking and asked.state == "waiting":
                asked.end("dropped", "no part asks for it any more")
        elif asking:
            name, requester = min(asking.items())
            reason = f"its part on {name} is to be restarted"
            if requester == "operator":
                restart = Restart(view.id, "operator", reason, drain=False)
            else:
                restart = Restart(view.id, "settings" if requester == "settings" else "recovery", reason)
            self._restarts[view.id] = self._node.queue_restart(restart)

    def _content(self) -> dict[str, Any]:
        pairings = ((unit, dataclasses.asdict(pairing)) for unit, pairing in self._pairings.items())
        return {"parts": {unit: {name: fields[name] for name in _STORED} for unit, fields in pairings}}


def _read_pairings(stored: dict[str, Any]) -> dict[str, Pairing]:
    return {
        unit: Pairing(**{name: type(getattr(Pairing(), name))(fields[name]) for name in _STORED})
        for unit, fields in stored["parts"].items()
    }


def _without_reason(run: PartRun) -> PartRun:
    """A starting engine's reason is its last line of output, which is worth no heartbeat of its own."""
    return dataclasses.replace(run, reason="")


def _is_about(restart: Restart, view: UnitView) -> bool:
    return restart.before is not None and restart.before.instance == view.instance
