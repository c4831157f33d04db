"""Finds an endpoint or a pool holder that is frozen, and has it replaced.

The kernel accepts connections for a frozen process, so its probes pass. But both kinds wake up at least once a second
even when they are idle. So one that gets no processor time at all is frozen, and one that is busy never looks so.
"""

import dataclasses
from collections.abc import Collection

from kvtierd.base.clock import monotonic_seconds
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.pool.link import PoolLink
from kvtierd.units.procfs import processor_nanoseconds
from kvtierd.units.views import UnitView

FROZEN_SECONDS = 8.0
MUTE_SECONDS = 60.0  # an endpoint that runs, but has answered no command for so long, is stuck in a loop
MAX_STEP_SECONDS = 4.0  # a longer gap between two rounds may have been a pause of the whole host


@dataclasses.dataclass(slots=True)
class _RunActivity:
    """The processor time of one instance of a unit, and for how long it has not run or not answered."""

    used_nanoseconds: list[int | None] = dataclasses.field(default_factory=list)
    still_seconds: float = 0.0
    mute_seconds: float = 0.0
    restart: Restart | None = None

    def why_frozen(self) -> str | None:
        """Returns a reason if the unit has not run or not answered for too long, else ``None``."""
        if self.still_seconds >= FROZEN_SECONDS:
            return f"it is frozen: it has not run for {FROZEN_SECONDS:g} s or more"
        if self.mute_seconds >= MUTE_SECONDS:
            return f"it has not answered for {MUTE_SECONDS:g} s or more"
        return None


class FreezeWatch:
    """Requests the restart of a frozen endpoint or pool holder.

    The restart counts against the budgets of ``[policy]``, and a pause defers it.
    """

    def __init__(self, node: Node, pool: PoolLink) -> None:
        self._node = node
        self._pool = pool
        self._runs: dict[tuple[str, str | None], _RunActivity] = {}
        self._round_seconds = monotonic_seconds()

    def run_round(self) -> None:
        """Samples the processor time of the endpoint and the pool holders, and requests the restart of frozen units."""
        now = monotonic_seconds()
        step_seconds = min(now - self._round_seconds, MAX_STEP_SECONDS)
        self._round_seconds = now
        runs = {}
        for view in self._node.supervisor.views():
            if view.kind in {"endpoint", "pool"}:
                run = runs[view.id, view.instance] = (
                    self._runs.get((view.id, view.instance)) or _RunActivity()
                )
                self._sample_activity(view, run, step_seconds)
                self._update_problem_and_restart(view, run)
        self._runs = runs

    def _sample_activity(self, view: UnitView, run: _RunActivity, step_seconds: float) -> None:
        """Reads the unit's processor time, and advances or resets the timers in ``run`` for being still and mute."""
        pids = self._pids_to_watch(view)
        used_nanoseconds = [processor_nanoseconds(pid) for pid in sorted(pids)]
        is_still = any(used_nanoseconds) and used_nanoseconds == run.used_nanoseconds
        is_mute = bool(pids) and view.kind == "endpoint" and self._pool.status is None
        run.used_nanoseconds = used_nanoseconds
        run.still_seconds = run.still_seconds + step_seconds if is_still else 0.0
        run.mute_seconds = run.mute_seconds + step_seconds if is_mute else 0.0

    def _pids_to_watch(self, view: UnitView) -> Collection[int]:
        """Returns the endpoint's pid or a holder's client pids; empty until the unit has started, or without an
        endpoint.
        """
        if not view.started or view.pid is None or self._pool.endpoint is None:
            return ()
        if view.kind == "endpoint":
            return (view.pid,)
        # A holder's main process may be docker's client or a wrapper, which only wait.
        client = self._pool.recovery.clients.get(view.id)
        return client.pids if client is not None and client.instance == view.instance else ()

    def _update_problem_and_restart(self, view: UnitView, run: _RunActivity) -> None:
        """Sets the problem and queues the restart of a frozen unit, and withdraws both once the unit runs again."""
        why = run.why_frozen()
        self._node.supervisor.set_problem(view.id, "frozen", why, outage=True)
        if why is not None and run.restart is None:
            run.restart = self._node.queue_restart(Restart(view.id, "watchdog", why, budgeted=True))
        elif why is None and run.restart is not None:
            self._node.restarts.withdraw(view.id, "watchdog", "it runs again")
            run.restart = None
