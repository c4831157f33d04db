"""Says what ``kvtierctl restart`` waits for, while the daemon has yet to answer the request."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from kvtierd.cli.common import warn
from kvtierd.cli.progress import ProgressLine
from kvtierd.errors import KvtierError
from kvtierd.plan.units import resolve_unit
from kvtierd.rollout.verdict.readiness import describe_wait

if TYPE_CHECKING:
    from kvtierd.control.client import ControlClient
    from kvtierd.control.v1 import control_pb2 as pb

POLL_SECONDS = 1.0


@contextlib.contextmanager
def show_restart_progress(client: ControlClient, name: str, *, quiet: bool) -> Iterator[None]:
    """Polls the status during the block. Shows what the unit's restart waits for, and warns of each new error."""
    if quiet:
        yield
        return
    has_ended = threading.Event()
    with ProgressLine(quiet=False) as say:
        reporter = _RestartReporter(client, name, say)

        def poll() -> None:
            while not has_ended.wait(POLL_SECONDS):
                reporter.report()

        thread = threading.Thread(target=poll, name="restart progress", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()  # or a late message could follow the result
        reporter.report(is_last=True)


class _RestartReporter:
    """Turns the status into a progress message, and into one warning for each error of a start."""

    def __init__(self, client: ControlClient, name: str, say: Callable[[str], None]) -> None:
        self._client = client
        self._name = name
        self._say = say
        self._reported_error = ""
        before = self._fetch()
        self._failed_starts_before = before[1].failed_starts.count if before else 0

    def report(self, *, is_last: bool = False) -> None:
        """Reads the status once. The last report shows no progress, since the unit's state is printed next."""
        if (found := self._fetch()) is None:
            return
        status, unit = found
        failed = unit.failed_starts
        if failed.count != self._failed_starts_before and failed.error not in {"", self._reported_error}:
            self._reported_error = failed.error
            self._say("")  # removes the progress line from a terminal
            warn(f"a start of {unit.id} has failed: {failed.error}; {failed.advice}")
        if not is_last and (unit.state != "ready" or unit.id in status.pending_restarts):
            self._say(describe_wait(status, unit))

    def _fetch(self) -> tuple[pb.StatusReply, pb.Unit] | None:
        """Returns the status and the unit in it, or ``None``. The request itself reports a daemon or unit that is gone."""
        with contextlib.suppress(KvtierError):
            status = self._client.status()
            units = {unit.id: unit for unit in status.units}
            return status, units[resolve_unit(self._name, list(units))]
        return None
