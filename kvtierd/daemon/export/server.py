"""Serves the node's metrics and status page. A failure here affects nothing else."""

from collections.abc import Callable, Mapping
from typing import Any

import structlog

from kvtierd import __version__
from kvtierd.base.clock import boottime_seconds, monotonic_seconds, unix_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job, next_tick
from kvtierd.daemon.export.exporter import Exporter, ListenAddress
from kvtierd.daemon.export.metric_table import ExporterState
from kvtierd.daemon.export.status import ClusterOverview
from kvtierd.daemon.export.tls import ServerFiles
from kvtierd.daemon.report import NodeState, status_message
from kvtierd.errors import KvtierError
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import Snapshot

log = structlog.get_logger(__name__)

SHOWN_EVENTS = 50
RETRY_SECONDS = 30.0
REFRESH_SECONDS = 5.0  # the charts have a sample every 15 s

NOT_LISTENING = ProblemKind("exporter.failed", "Metrics and the status page are not served.")
OLD_CERTIFICATES = ProblemKind("exporter.tls", "The exporter cannot read its renewed certificates.")


class MetricsServer:
    """Listens at the address in ``[observe]``, and rebinds when that changes.

    Args:
        status: Returns the node's status.
        snapshot: Returns the newest snapshot.
        actions: Returns how many actions the policy has taken, by rule and outcome.
        get_overview: Returns the other nodes.

    Attributes:
        problem: Why it does not listen, or keeps its old certificates.
    """

    def __init__(
        self,
        node: Node,
        status: Callable[[], NodeState],
        snapshot: Callable[[], Snapshot | None],
        actions: Callable[[], Mapping[tuple[str, str], int]],
        get_overview: Callable[[], ClusterOverview] = ClusterOverview,
    ) -> None:
        self._get_overview = get_overview
        self._node = node
        self._status = status
        self._snapshot = snapshot
        self._actions = actions
        self.problem: Problem | None = None
        # Set only while it listens. ``_rebind`` closes the one that it replaces, and ``close`` the last one.
        self._exporter: Exporter | None = None
        # The address and TLS settings of the last attempt to listen, whether or not it succeeded.
        self._tried_settings: Any = None
        self._rebind_job = Job("metrics server")
        self._next_try_seconds = 0.0
        self._next_refresh_seconds = 0.0

    def run_round(self) -> None:
        """Refreshes chart samples and certificates when due, and starts a rebind for new settings or a retry."""
        if self._exporter is not None and monotonic_seconds() >= self._next_refresh_seconds:
            self._next_refresh_seconds = next_tick(monotonic_seconds(), REFRESH_SECONDS)
            self._exporter.refresh(self._snapshot())
            self.problem = None
            if cause := self._exporter.tls_problem:
                message = "the exporter keeps its old certificates"
                self.problem = OLD_CERTIFICATES(message, cause=cause, hint="check the files in [observe] tls")
        observe = self._node.settings.observe
        wanted = (observe.exporter, observe.tls)
        retry_due = self._exporter is None and monotonic_seconds() >= self._next_try_seconds
        if (wanted != self._tried_settings or retry_due) and not self._rebind_job.busy:
            # A retry with the same settings adds no second event if it fails.
            is_retry = wanted == self._tried_settings
            self._tried_settings = wanted
            self._next_try_seconds = monotonic_seconds() + RETRY_SECONDS
            self._rebind_job.start(self._rebind, is_retry=is_retry)

    async def _rebind(self, *, is_retry: bool) -> None:
        """Closes the exporter, and starts a new one by the settings, with an event, unless it is turned off.

        A failure sets ``problem``, and adds an event unless this is a retry.
        """
        node = self._node
        observe = self._node.settings.observe
        before = self._exporter
        self._exporter = None
        if before is not None:
            await before.close()
        tls = observe.tls
        files = ServerFiles(tls.ca, tls.cert, tls.key) if tls is not None else None
        try:
            address = ListenAddress.parse(observe.exporter, tls=tls is not None)
            if address is None:
                self.problem = None
                # The exporter is off, so only changed settings lead to another attempt.
                self._next_try_seconds = float("inf")
                return
            exporter = Exporter(self.collect, get_overview=self._get_overview, tls=files)
            await exporter.start(address)
        except Exception as raised:
            if isinstance(raised, KvtierError):
                error = raised
            else:
                log.exception("exporter.failed")
                message = f"internal error: {type(raised).__name__}: {raised}"
                error = KvtierError(message, hint="report it with kvtierctl support-bundle")
            self.problem = NOT_LISTENING(error.message, cause=error.why, hint=error.hint)
            if not is_retry:
                node.events.add("error", "exporter.failed", str(error))
            return
        self._exporter = exporter
        self.problem = None
        scheme = "https" if files is not None else "http"
        node.events.add(
            "info", "exporter.listens", f"metrics and status page at {scheme}://{observe.exporter}/"
        )

    def collect(self) -> ExporterState:
        """Collects the values for the metrics and the status page."""
        node = self._node
        state = self._status()
        return ExporterState(
            now_seconds=boottime_seconds(),
            now_unix_seconds=unix_seconds(),
            version=__version__,
            snapshot=self._snapshot(),
            units=state.views,
            tier=state.tier,
            endpoint=state.endpoint,
            copies_fail=state.copies_fail,
            cluster=state.cluster,
            problems=state.problems,
            models=state.models,
            events=node.events.last(SHOWN_EVENTS),
            actions=dict(self._actions()),
            status=lambda: status_message(state),
            emulated=state.plan.emulated if state.plan else None,
        )

    def problems(self) -> list[Problem]:
        return [self.problem] if self.problem else []

    async def close(self) -> None:
        # First, or a rebind in progress could open a listener that nobody closes.
        await self._rebind_job.close()
        if self._exporter is not None:
            await self._exporter.close()
