"""One unit as the supervisor keeps it: its specification, its status, its tasks under way."""

from __future__ import annotations

import asyncio
import dataclasses

from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import UnitProcess
from kvtierd.units.port_owner import PortOwnerCheck
from kvtierd.units.probes import ProbeResult
from kvtierd.units.progress import Progress
from kvtierd.units.unit_state import ActionFailure, UnitState, UnitStatus


@dataclasses.dataclass(slots=True, eq=False)
class Managed:
    """All that the supervisor keeps of one unit.

    ``started_spec``: the specification that the last process was started with, as far as it is known: a changed one
    may ask at another port. ``stopped_for_now``: a stop that the next daemon need not know.
    ``fatal_sign``: of which run (instance), and what its output said.
    ``output``: what was last read of that process; of an ended one more than the ``last_lines`` that are shown.
    ``looked``: ``process`` was seen after the last action ended. ``lines_of``: the run (instance, ended) of ``last_lines``.
    """

    spec: UnitSpec
    planned: bool
    status: UnitStatus = dataclasses.field(default_factory=UnitStatus)
    since_unix_seconds: float = 0.0
    process: UnitProcess | None = None
    looked: bool = False
    look: asyncio.Task[None] | None = None
    action: asyncio.Task[None] | None = None
    probing: asyncio.Task[None] | None = None
    probe: ProbeResult | None = None
    probed_instance: str | None = None
    next_probe_at: float = 0.0
    failure: ActionFailure | None = None
    restart_requested: str | None = None
    start_requested: bool = False
    automatic_requests: int = 0  # restarts that the policy or client recovery asked for
    stopped_for_now: bool = False
    suspended: str = ""  # why the node's part in the cluster does not need it now
    started_spec: UnitSpec | None = None
    port_check: PortOwnerCheck = dataclasses.field(default_factory=PortOwnerCheck)
    port_conflict: str | None = None
    ports_checked_at: float = float("-inf")
    output: tuple[str, ...] = ()
    fatal_sign: tuple[str, str] | None = None
    last_lines: tuple[str, ...] = ()
    lines_at: float = float("-inf")
    lines_of: tuple[str, bool] | None = None  # instance, ended
    progress: Progress = dataclasses.field(default_factory=Progress)

    @property
    def running(self) -> bool:
        """Whether it was alive when last looked at."""
        return self.process is not None and self.process.running

    @property
    def run_spec(self) -> UnitSpec:
        """What the current or last process was started with; the plan's specification when that is not known."""
        started, process = self.started_spec, self.process
        if started is None or started is self.spec or process is None:
            return self.spec
        return started if started.digest == process.spec_digest != self.spec.digest else self.spec

    def spec_to_probe(self) -> UnitSpec:
        """What the process should answer to. Without a plan nothing is asked of it: it could not be started again."""
        return self.run_spec if self.spec.argv else self.spec

    @property
    def busy(self) -> bool:
        """Whether nothing may be decided now: an action or a look is under way."""
        return self.action is not None or self.look is not None or not self.looked

    def set_status(self, status: UnitStatus, now_unix_seconds: float) -> None:
        """Takes the next status. A state that this daemon only finds dates from the start or end of the process."""
        before, self.status, process = self.status, status, self.process
        if status.since == before.since and self.since_unix_seconds:
            return
        self.since_unix_seconds = now_unix_seconds
        if process is None:
            return
        found = before.instance is None and before.state is UnitState.PLANNED
        if process.exit is not None:
            if found and status.state is not UnitState.STARTING:
                self.since_unix_seconds = process.exit.at_unix_seconds or now_unix_seconds
        elif status.adopted and status.cause is None and (found or before.state is UnitState.STARTING):
            self.since_unix_seconds = process.started_unix_seconds or now_unix_seconds

    def reset_port_conflict(self) -> None:
        """A request to start is answered by a fresh look at the ports."""
        if self.port_conflict is not None and not self.running:
            self.port_conflict, self.looked = None, False

    def collect(self) -> None:
        """Clears away finished tasks; they have left their results here."""
        if self.action is not None and self.action.done():
            self.action = None
        if self.look is not None and self.look.done():
            self.look = None
        if self.probing is not None and self.probing.done():
            self.probing = None
