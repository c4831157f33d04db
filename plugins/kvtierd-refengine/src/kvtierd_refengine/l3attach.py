"""Joins the pool in the background, without blocking the engine.

``init`` can fail at once (wrong configuration: -1 or -3000) or hang (MetaService down, or an incomplete handshake). A
failure is retried. A hang cannot be: a process has one client, and a concurrent ``init`` does nothing. The engine
then serves from L1 and attaches if ``init`` returns later.

MemCache reads a configuration file that it can parse once in a process (1.3.0): another attempt helps against a missing
or broken file and against faults of the pool, not against wrong values. Those need a restart of the engine.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence

from kvtierd_refengine.l3store import BlockStore, Span
from kvtierd_refengine.str_enum import StrEnum

_log = logging.getLogger(__name__)
_FIRST_RETRY_SECONDS = 2.0
_MAX_RETRY_SECONDS = 30.0


class AttachState(StrEnum):
    """The state of the engine's MemCache client, as ``/health`` shows it."""

    ATTACHING = "attaching"
    ATTACHED = "attached"
    FAILED = "failed"
    HUNG = "hung"  # ``init`` has not returned in time
    CLOSED = "closed"


class Attachment:
    """The state of one store's membership. Thread-safe."""

    def __init__(
        self,
        store: BlockStore,
        spans: Sequence[Span],
        *,
        deadline_seconds: float,
        on_change: Callable[[AttachState], None] = lambda _state: None,
        first_retry_seconds: float = _FIRST_RETRY_SECONDS,
    ) -> None:
        self._store = store
        self._spans = spans
        self._deadline_seconds = deadline_seconds
        self._on_change = on_change
        self._first_retry_seconds = first_retry_seconds
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._settled = threading.Event()
        self._state = AttachState.ATTACHING
        self._attempt_started_at = time.monotonic()
        self._threads: list[threading.Thread] = []
        self.problem = ""

    @property
    def state(self) -> AttachState:
        """The client's current state. ``hung`` is an attempt past its deadline, and may still become ``attached``."""
        with self._lock:
            late = time.monotonic() - self._attempt_started_at > self._deadline_seconds
            return AttachState.HUNG if self._state == AttachState.ATTACHING and late else self._state

    def start(self) -> None:
        """Begins to join in the background."""
        self._start_tracked_thread(self._attach_with_retries, "l3-attach")
        threading.Thread(target=self._watch_attach_deadline, name="l3-attach-watch", daemon=True).start()

    def _start_tracked_thread(self, work: Callable[[], None], name: str) -> threading.Thread:
        thread = threading.Thread(target=work, name=name, daemon=True)
        self._threads.append(thread)
        thread.start()
        return thread

    @property
    def busy(self) -> bool:
        """Whether a call to join or to leave has not returned: nobody else may use the store until then."""
        return any(thread.is_alive() for thread in self._threads)

    @property
    def settled(self) -> bool:
        """Whether the first attempt has an outcome, or has passed its deadline."""
        return self._settled.is_set() or self.state == AttachState.HUNG

    def close(self, timeout_seconds: float) -> bool:
        """Stops joining and leaves the pool. True if the client closed within the timeout or never joined."""
        self._closing.set()
        with self._lock:
            previous_state = self._state
            self._state = AttachState.CLOSED
        if previous_state != AttachState.ATTACHED:
            return True
        thread = self._start_tracked_thread(self._close_store, "l3-close")
        thread.join(timeout_seconds)
        return not thread.is_alive()

    def _close_store(self) -> None:
        """Closes the store, and swallows any error."""
        try:
            self._store.close()
        except Exception as error:  # noqa: BLE001 - leaving is best effort
            _log.warning("MemCache close failed: %s", error)

    def _attach_with_retries(self) -> None:
        """Tries to join with backoff, reporting each outcome, until it succeeds, fails for good or is closed."""
        delay_seconds = self._first_retry_seconds
        while not self._closing.is_set():
            with self._lock:
                # close() may have run since the loop's test; its CLOSED must not be overwritten.
                if self._closing.is_set():
                    return
                self._attempt_started_at = time.monotonic()
                self._state = AttachState.ATTACHING
            problem, may_retry = self._try_attach()
            with self._lock:
                closed_meanwhile = self._closing.is_set()
                if closed_meanwhile:
                    self._state = AttachState.CLOSED
                elif problem:
                    self._state = AttachState.FAILED
                else:
                    self._state = AttachState.ATTACHED
                self.problem = problem
                took_seconds = time.monotonic() - self._attempt_started_at
            if closed_meanwhile:
                # close() ran during the attempt, saw no attached client and closed nothing, so that is done here.
                if not problem:
                    self._close_store()
                return
            self._settled.set()
            if not problem:
                _log.info("L3 attached in %.2f s", took_seconds)
                self._on_change(AttachState.ATTACHED)
                return
            retry = f"trying again in {delay_seconds:.0f} s" if may_retry else "not trying again"
            _log.warning("L3 not attached: %s. Serving from L1 only; %s.", problem, retry)
            self._on_change(AttachState.FAILED)
            if not may_retry or self._closing.wait(delay_seconds):
                return
            delay_seconds = min(2 * delay_seconds, _MAX_RETRY_SECONDS)

    def _try_attach(self) -> tuple[str, bool]:
        """Opens the store once and registers the spans. Returns the error ("" on success) and whether to retry.

        A missing library or a failed registration is not retried.
        """
        try:
            code = self._store.open()
        except ImportError as error:
            return f"memcache_hybrid cannot be imported: {error}", False
        except Exception as error:  # noqa: BLE001 - the native client's errors have no common type
            return f"MemCache init failed: {error}", True
        if code != 0:
            why = "its own lines above say why; new values in mmc-local.conf need a restart of the engine"
            return f"MemCache init answered {code}; {why}", True
        for span in self._spans:
            code = self._store.register(span)
            if code != 0:
                return f"MemCache register_buffer of {span.size_bytes} bytes answered {code}", False
        return "", False

    def _watch_attach_deadline(self) -> None:
        """Warns and reports ``hung`` if the first attempt to join passes its deadline."""
        if self._settled.wait(self._deadline_seconds) or self._closing.is_set():
            return
        _log.warning(
            "L3 not attached: MemCache init has not returned for %.0f s. Serving from L1 only; "
            "it will attach if init still returns.",
            self._deadline_seconds,
        )
        self._on_change(AttachState.HUNG)
