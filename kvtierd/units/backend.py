"""The interface of the backends that run units: transient systemd services, or one shim process per unit.

A backend runs processes and records how they ended. It knows nothing of readiness, restarts or
states: that is the supervisor's. Units outlive the process that started them.
"""

import builtins
import dataclasses
import signal as signals
from collections.abc import AsyncIterator
from typing import Protocol

from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitSpec


@dataclasses.dataclass(frozen=True, slots=True)
class ProcessExit:
    """How a process ended: one of ``code`` and ``signal`` is set, or neither if the exit was not observed.

    The exit is not observed when the host restarts or the unit's shim was killed. ``requested``: we stopped it.
    """

    code: int | None
    signal: int | None
    at_unix_seconds: float
    requested: bool

    def describe(self) -> str:
        """Returns display text, such as ``exit 1`` or ``killed by SIGKILL``."""
        if self.signal is not None:
            has_name = self.signal in set(signals.Signals)  # most real-time signals have none
            return f"killed by {signals.Signals(self.signal).name if has_name else f'signal {self.signal}'}"
        if self.code is not None:
            return f"exit {self.code}"
        return "ended, exit status unknown"


@dataclasses.dataclass(frozen=True, slots=True)
class UnitProcess:
    """One run of one unit, alive or ended.

    Identity is ``instance``: a new random id for each start, so that a reused process id can never be mistaken.
    ``note`` is what the operator should know about this run (processes left behind, a lost supervisor), or empty.
    """

    unit_id: str
    instance: str
    pid: int
    started_unix_seconds: float
    spec_digest: str
    exit: ProcessExit | None = None
    note: str = ""

    @property
    def running(self) -> bool:
        """Whether the main process is alive as far as the backend knows."""
        return self.exit is None


class UnitBackend(Protocol):
    """Starts, stops and finds processes. Every call has a deadline inside and raises ``UnitError`` on failure."""

    name: str

    async def start(self, spec: UnitSpec) -> UnitProcess:
        """Starts the unit. Raises ``UnitError`` (code ``unit.exists``) if it is already running, whoever started it."""
        ...

    async def stop(
        self, unit_id: str, *, signal: str = "SIGTERM", timeout_seconds: float = 20.0
    ) -> UnitProcess:
        """Signals the main process, kills the whole tree after the timeout, and returns the ended run."""
        ...

    async def kill(self, unit_id: str, signal: str = "SIGKILL") -> None:
        """Sends the signal to every process of the unit, without waiting for an exit."""
        ...

    async def find(self, unit_id: str) -> UnitProcess | None:
        """Returns the unit's current or last run, even an earlier daemon's; ``None`` for an unknown unit."""
        ...

    async def list(self) -> list[UnitProcess]:
        """Returns the current or last run of every unit that the backend knows, for adoption."""
        ...

    async def forget(self, unit_id: str) -> None:
        """Deletes the record of an ended unit. Raises ``UnitError`` while the unit runs."""
        ...

    async def tail(self, unit_id: str, lines: int = 20) -> builtins.list[str]:
        """Returns the last output lines of the current or last run.

        Stdout and stderr are in order, and undecodable bytes are replaced.

        Here and in ``follow``, the rest of a line that the log has cut is a ``client_text.Continuation``.
        """
        ...

    async def has_logged(self, unit_id: str, text: str) -> bool:
        """Returns whether the current run has logged ``text``, which a ``LogProbe`` of the unit must name."""
        ...

    def follow(self, unit_id: str, lines: int = 20, *, instance: str | None = None) -> AsyncIterator[str]:
        """Yields the last output lines, then new lines as they come, across log rotations and restarts.

        With ``instance`` no line from before that run comes: the errors of one run are not attributed to the next.
        Raises ``UnitError`` (code ``unit.other-run``) when there is no such run.
        """
        ...

    async def wait_change(self, timeout_seconds: float) -> bool:
        """Waits until a unit starts or ends, and returns False on timeout. Spares the loop from polling fast."""
        ...

    async def close(self) -> None:
        """Releases the backend's own resources. Units keep running."""
        ...


def signal_number(name: str) -> int:
    """Converts a signal name to its number. Raises ``UnitError`` (``unit.signal``) for an unknown name."""
    try:
        return int(signals.Signals[name])
    except KeyError:
        raise UnitError(
            f"there is no signal {name!r}", hint="Write for example SIGTERM.", code="unit.signal"
        ) from None
