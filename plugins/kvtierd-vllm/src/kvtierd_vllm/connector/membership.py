"""Joins the pool in the background and leaves it within a timeout.

``init`` can fail at once (wrong configuration, world size reached) or hang (MetaService down, or an incomplete
handshake). A failure is retried. A hang cannot be: a process has one client, and a concurrent ``init`` does nothing.
The engine then serves without the pool and joins if ``init`` returns later.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Final

from .store import BlockStore, Span

_log = logging.getLogger(__name__)
_FIRST_RETRY_SECONDS: Final = 2.0
_MAX_RETRY_SECONDS: Final = 30.0


class State(str, enum.Enum):  # noqa: UP042 - the engine's Python may be 3.10, which lacks StrEnum
    """How far this process has come in joining the pool."""

    JOINING = "joining"
    JOINED = "joined"
    FAILED = "failed"
    HUNG = "hung"  # ``init`` has not returned in time
    LEFT = "left"


class Membership:
    """The connection state of one store. Thread-safe.

    Args:
        name: The prefix of log lines.
        store: Whose ``open``, ``register`` and ``close`` are called.
        spans: Memory to register.
        deadline_seconds: When ``open`` counts as hung.
        around_open: A context manager entered while ``open`` runs.
    """

    def __init__(
        self,
        name: str,
        store: BlockStore,
        spans: Sequence[Span],
        *,
        deadline_seconds: float,
        around_open: Callable[[], AbstractContextManager[None]] = contextlib.nullcontext,
        first_retry_seconds: float = _FIRST_RETRY_SECONDS,
    ) -> None:
        self._name = name
        self._store = store
        self._spans = spans
        self._deadline_seconds = deadline_seconds
        self._around_open = around_open
        self._first_retry_seconds = first_retry_seconds
        self._lock = threading.Lock()
        self._leaving = threading.Event()
        self._settled = threading.Event()
        self._state = State.JOINING

    @property
    def state(self) -> State:
        """The current state of joining the pool. ``hung`` may still become ``joined``."""
        with self._lock:
            return self._state

    def start(self) -> None:
        """Begins to join, in the background."""
        threading.Thread(
            target=self._join_with_retries, name=f"kvtierd-{self._name}-join", daemon=True
        ).start()
        threading.Thread(
            target=self._watch_join_deadline, name=f"kvtierd-{self._name}-join-watch", daemon=True
        ).start()

    def leave(self, timeout_seconds: float) -> bool:
        """Stops joining for good, and closes the store if it has joined.

        Returns False only if the close has not ended within the timeout.
        """
        self._leaving.set()
        self._settled.set()
        with self._lock:
            was = self._state
            self._state = State.LEFT
        if was != State.JOINED:
            return True
        thread = threading.Thread(target=self._close_store, name=f"kvtierd-{self._name}-leave", daemon=True)
        thread.start()
        thread.join(timeout_seconds)
        return not thread.is_alive()

    def _close_store(self) -> None:
        """Closes the store, and only logs a failure."""
        try:
            self._store.close()
        except Exception as error:  # noqa: BLE001 - leaving is best effort
            _log.warning("kvtierd: %s: MemCache close failed: %s", self._name, error)

    def _join_with_retries(self) -> None:
        """Tries to join with backoff, updating the state, until it succeeds, fails for good or ``leave`` is called."""
        delay = self._first_retry_seconds
        while not self._leaving.is_set():
            self._set_state(State.JOINING)
            started = time.monotonic()
            problem, may_retry = self._try_join()
            self._settled.set()
            if self._leaving.is_set():
                return
            if not problem:
                self._set_state(State.JOINED)
                _log.info("kvtierd: %s: joined the pool in %.2f s", self._name, time.monotonic() - started)
                return
            self._set_state(State.FAILED)
            after = f"trying again in {delay:.0f} s" if may_retry else "not trying again"
            _log.warning(
                "kvtierd: %s: not in the pool: %s. Serving without it; %s.", self._name, problem, after
            )
            if not may_retry or self._leaving.wait(delay):
                return
            delay = min(2 * delay, _MAX_RETRY_SECONDS)

    def _set_state(self, state: State) -> None:
        """Sets the state, unless the pool has been left."""
        with self._lock:
            if self._state != State.LEFT:
                self._state = state

    def _try_join(self) -> tuple[str, bool]:
        """Opens the store once and registers the spans. Returns the error ("" on success) and whether to retry.

        A missing library or a failed registration is not retried.
        """
        try:
            with self._around_open():
                code = self._store.open()
        except ImportError as error:
            return f"memcache_hybrid cannot be imported: {error}", False
        except Exception as error:  # noqa: BLE001 - the native client's errors have no common type
            return f"MemCache init failed: {error}", True
        if code != 0:
            return f"MemCache init answered {code}; its own lines above say why", True
        for span in self._spans:
            code = self._store.register(span)
            if code != 0:
                return f"MemCache register_buffer of {span.size_bytes} bytes answered {code}", False
        return "", False

    def _watch_join_deadline(self) -> None:
        """Sets the state to ``hung`` and warns if the first attempt to join passes its deadline."""
        if self._settled.wait(self._deadline_seconds):
            return
        with self._lock:
            if self._state != State.JOINING:
                return
            self._state = State.HUNG
        _log.warning(
            "kvtierd: %s: MemCache init has not returned for %.0f s. Serving without the pool; "
            "it is used if init still returns.",
            self._name,
            self._deadline_seconds,
        )
