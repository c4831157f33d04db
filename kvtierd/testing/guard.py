"""Detects I/O in plugin code and limits its run time."""

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any
from unittest import mock

_IO_EVENTS = (
    "open",
    "os.",
    "socket.",
    "subprocess.",
    "shutil.",
    "tempfile.",
    "glob.",
    "sqlite3.",
    "urllib.",
    "fcntl.",
)
_STAT_FUNCTIONS = ("stat", "lstat", "access")
_IMPORTING = "<frozen importlib"
_WALL_PER_CPU = 10  # a busy machine may take this many times longer than the processor time that is allowed
_REPEAT_SECONDS = 0.05

_accesses: list[str] | None = None
_watched_thread = 0
_hooked = False


class TookTooLongError(Exception):
    """The call used more processor time than it may, or did not come back."""


class _TimeIsUp(BaseException):
    """Raised inside the call by the alarm; ``except Exception`` does not catch it."""


@contextlib.contextmanager
def watched() -> Iterator[list[str]]:
    """Records and blocks (``PermissionError``) this thread's access to files, processes and the network.

    Yields the live list of the accesses inside the block.

    It covers Python's audit events, also from C code, plus ``stat`` and ``access``. Imports are allowed, so that a
    driver can load a library lazily.
    """
    global _accesses, _watched_thread, _hooked
    if not _hooked:
        sys.addaudithook(_audit_hook)  # permanent: audit hooks cannot be removed
        _hooked = True
    accesses: list[str] = []
    with contextlib.ExitStack() as stack:
        for name in _STAT_FUNCTIONS:
            stack.enter_context(mock.patch.object(os, name, _guard_os_function(name, getattr(os, name))))
        _watched_thread = threading.get_ident()
        _accesses = accesses
        try:
            yield accesses
        finally:
            _accesses = None


def _audit_hook(event: str, arguments: tuple[Any, ...]) -> None:
    """Records and blocks an I/O audit event inside ``watched``."""
    if _accesses is not None and event.startswith(_IO_EVENTS):
        _record_and_block(event, arguments)


def _guard_os_function(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a wrapper of an ``os`` function that records and blocks calls inside ``watched``."""

    def call_unless_watched(*arguments: Any, **options: Any) -> Any:
        if _accesses is not None:
            _record_and_block(f"os.{name}", arguments)
        return real(*arguments, **options)

    return call_unless_watched


def _record_and_block(event: str, arguments: tuple[Any, ...]) -> None:
    """Records the access and raises ``PermissionError``, if the watched thread makes it outside an import."""
    accesses = _accesses
    if accesses is None or threading.get_ident() != _watched_thread or _is_inside_import():
        return
    shown = repr(arguments[0])[:120] if arguments else ""
    accesses.append(f"{event}({shown})")
    raise PermissionError(f"{event}({shown}) is not allowed here: this method must be pure")


def _is_inside_import() -> bool:
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        if frame.f_code.co_filename.startswith(_IMPORTING):
            return True
        frame = frame.f_back
    return False


def timed[ResultT](call: Callable[[], ResultT], cpu_seconds: float) -> ResultT:
    """Runs the call under a time limit, and returns its result or raises its exception.

    Args:
        call: What to call.
        cpu_seconds: Processor time it may use. The wall-clock limit is ten times that, as a call that sleeps uses none.

    Raises:
        TookTooLongError: It took longer.
    """
    if threading.current_thread() is threading.main_thread():
        return _call_with_alarm(call, cpu_seconds)
    return _call_in_thread(call, cpu_seconds)


def _call_with_alarm[ResultT](call: Callable[[], ResultT], cpu_seconds: float) -> ResultT:
    """Runs the call under a SIGALRM deadline, and returns its result. Raises ``TookTooLongError``.

    The deadline is ten times ``cpu_seconds``; the processor time is checked only after the call. A signal also ends a
    regular expression that would run for hours with the interpreter's lock held.
    """
    armed = True
    wall_seconds = cpu_seconds * _WALL_PER_CPU

    def on_alarm(*_: object) -> None:
        if armed:
            raise _TimeIsUp

    handler = signal.signal(signal.SIGALRM, on_alarm)
    started = time.monotonic()
    started_cpu = time.thread_time()
    # The alarm repeats, since a bare "except" could swallow one.
    remaining_seconds, interval_seconds = signal.setitimer(signal.ITIMER_REAL, wall_seconds, _REPEAT_SECONDS)
    try:
        return call()
    except _TimeIsUp:
        raise TookTooLongError(f"it did not come back within {wall_seconds:g} s") from None
    finally:
        armed = False
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)
        if remaining_seconds:  # somebody else's alarm (pytest-timeout)
            left = max(remaining_seconds - (time.monotonic() - started), 0.001)
            signal.setitimer(signal.ITIMER_REAL, left, interval_seconds)
        _raise_if_over_cpu_limit(time.thread_time() - started_cpu, cpu_seconds)


def _call_in_thread[ResultT](call: Callable[[], ResultT], cpu_seconds: float) -> ResultT:
    """Runs the call in a new thread, and returns its result. Raises ``TookTooLongError``, and abandons a hung thread."""
    answers: list[ResultT] = []
    errors: list[BaseException] = []
    used: list[float] = []

    def run_and_record() -> None:
        started = time.thread_time()
        try:
            answers.append(call())
        except BaseException as error:  # noqa: BLE001 - handed to the caller
            errors.append(error)
        used.append(time.thread_time() - started)

    thread = threading.Thread(target=run_and_record, daemon=True, name="conformance call")
    thread.start()
    thread.join(cpu_seconds * _WALL_PER_CPU)
    if thread.is_alive():
        raise TookTooLongError(f"it did not come back within {cpu_seconds * _WALL_PER_CPU:g} s")
    _raise_if_over_cpu_limit(used[0], cpu_seconds)
    if errors:
        raise errors[0]
    return answers[0]


def _raise_if_over_cpu_limit(used_seconds: float, max_seconds: float) -> None:
    """Raises ``TookTooLongError`` if ``used_seconds`` exceeds ``max_seconds``."""
    if used_seconds > max_seconds:
        raise TookTooLongError(
            f"it used {used_seconds:.2f} s of processor time; the limit is {max_seconds:g} s"
        )
