"""Keeps in ``restarts.json`` what the next daemon must know: the unfinished requests, and the counts of restarts."""

import dataclasses
from collections.abc import Callable
from typing import Literal

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import RESTARTS
from kvtierd.base.tasks import suppress_and_log
from kvtierd.base.wording import join_names
from kvtierd.errors import StateError
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.plan.record import Record
from kvtierd.rollout.attempts import DOWN_STATES
from kvtierd.units.unit_state import UnitState


class _StoredRequest(Record):
    """The stored form of a ``Restart``. ``instance`` is the run that the request is for."""

    unit: str
    requester: Literal["operator", "settings"]
    reason: str
    instance: str | None = None
    cause: str = ""
    drain: bool = True
    target: RestartTarget = RestartTarget.PLANNED
    urgent: bool = False
    ignores_halt: bool = False
    was_left_out: bool = False


class _StoredRestarts(Record):
    """The content of the file.

    Attributes:
        automatic: By unit, the restarts that no operator asked for.
        applying: The digests of the plan that an apply is putting into force; empty if none is.
        requests: Those of operators and of an apply. Automatic ones are asked for again.
    """

    automatic: dict[str, int]
    applying: tuple[str, ...]
    requests: tuple[_StoredRequest, ...]


class RestartRecord:
    """Saves the restart requests and counts, and resumes the last daemon's requests. Lasts until a reboot.

    Args:
        reverted_engines: Returns the engines that have gone back from an edit, which an apply would bring again.
    """

    def __init__(self, node: Node, reverted_engines: Callable[[], set[str]] = set) -> None:
        self._reverted_engines = reverted_engines
        self._node = node
        self._file = StateFile(node.runtime_dir / RESTARTS.name, RESTARTS, node.events.report_damaged_file)
        self._saved = self._file.load(
            _StoredRestarts.from_stored, _StoredRestarts(automatic={}, applying=(), requests=())
        )
        self._earlier_counts = self._saved.automatic
        self._interrupted: _StoredRestarts | None = self._saved  # until its requests have been queued again
        # At once, since the verb that has asked may answer before the next round.
        node.restarts.on_request = self._save

    def automatic_restarts(self) -> dict[str, int]:
        """Returns by unit the restarts that no operator asked for; units without any are left out."""
        views = self._node.supervisor.views()
        counts = {v.id: self._earlier_counts.get(v.id, 0) + v.automatic_restarts for v in views}
        return {unit: count for unit, count in counts.items() if count}

    def run_round(self, plan: NodePlan) -> None:
        """Queues the last daemon's requests once this one has a plan, and saves what has changed."""
        interrupted = self._interrupted
        if interrupted is not None and self._node.plan_state.is_accepted and plan is self._node.plan:
            self._resume_requests(interrupted, plan)
            self._interrupted = None
        self._save()

    def _save(self) -> None:
        """Writes the restart counts and the pending requests of operators and applies, if they have changed.

        Renames are left out. The last daemon's requests are kept until they are resumed. A failed write is ignored.
        """
        node = self._node
        lasting = [r for r in node.restarts.pending() if not r.is_automatic and not r.successor]
        requests = [_stored_request(restart) for restart in lasting]
        is_applying = any(restart.requester == "settings" for restart in lasting)
        digests = self._unit_digests(node.plan) if is_applying and node.plan is not None else ()
        if (interrupted := self._interrupted) is not None:
            if not requests:
                return
            requests += interrupted.requests
            digests = digests or interrupted.applying
        stored = _StoredRestarts(
            automatic=self.automatic_restarts(), applying=digests, requests=tuple(requests)
        )
        if stored != self._saved:
            # The status reports a full directory.
            with suppress_and_log("save the record of restarts", StateError):
                self._file.write(stored.model_dump(mode="json"))
                self._saved = stored

    def _resume_requests(self, interrupted: _StoredRestarts, plan: NodePlan) -> None:
        """Queues the last daemon's requests again, except for stopped units and settings edited since the apply."""
        node = self._node
        # Settings that were edited meanwhile have not been applied by anybody. The other units' restarts go on.
        unedited_units = {unit.id for unit in plan.units if unit.digest in interrupted.applying}
        if any(r.requester == "settings" and r.unit in unedited_units for r in interrupted.requests):
            node.events.add("info", "daemon.apply-resumed", "the restarts that the last apply had left go on")
        asked_again = {(restart.unit, restart.requester) for restart in node.restarts.pending()}
        for request in interrupted.requests:
            view = node.view(request.unit)
            is_outdated = request.requester == "settings" and request.unit not in unedited_units
            if view is None or view.state is UnitState.STOPPED or is_outdated:
                continue
            if (request.unit, request.requester) not in asked_again:
                restart = node.queue_restart(Restart(**request.model_dump(exclude={"instance"})))
                if view.instance != request.instance:
                    restart.before = dataclasses.replace(view, instance=request.instance, pid=None)

    def _unit_digests(self, plan: NodePlan) -> tuple[str, ...]:
        """Returns the digests of the plan's units, without the engines that await their rename."""
        return tuple(unit.digest for unit in plan.units if unit.id not in self._node.successors)

    def notes(self) -> list[str]:
        """Says which restarts are under way, and which units wait for an apply."""
        node = self._node
        views = node.supervisor.views()
        down = {view.id for view in views if view.state in DOWN_STATES}
        halted = {restart.unit for restart in node.restarts.halted_requests()}
        under_way = {restart.unit for restart in node.restarts.pending()}
        if self._interrupted is not None and self._interrupted.applying:
            under_way |= {view.id for view in views if view.stale}
        # A unit that does not come up, or whose restart is halted, is a problem and not a note.
        under_way -= down | halted
        notes = []
        if under_way:
            notes.append(f"restarts are under way: {join_names(sorted(under_way))}")
        explained = under_way | halted | self._reverted_engines()
        if stale := [view.id for view in views if view.stale and view.id not in explained]:
            notes.append(
                f"changed settings are not in force for {join_names(stale)}; kvtierctl apply restarts what changed"
            )
        return notes

    def change_notes(self) -> list[str]:
        return self.notes()


def _stored_request(restart: Restart) -> _StoredRequest:
    fields = {name: getattr(restart, name) for name in _StoredRequest.model_fields if name != "instance"}
    return _StoredRequest(**fields, instance=restart.before.instance if restart.before else None)
