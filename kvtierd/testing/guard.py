"""Detects I/O in plugin code and limits its run time."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, TypeVar
from unittest import mock

ResultT = TypeVar("ResultT")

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
_STATS = ("stat", "lstat", "access")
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
    """Records and blocks (``PermissionError``) access to files, processes and the network inside the block.

    It covers Python's audit events, also from C code, plus ``stat`` and ``access``. Imports are allowed, so that a
    driver can load a library lazily.
    """
    global _accesses, _watched_thread, _hooked
    if not _hooked:
        sys.addaudithook(_audit)  # permanent: audit hooks cannot be removed
        _hooked = True
    accesses: list[str] = []
    with contextlib.ExitStack() as stack:
        for name in _STATS:
            stack.enter_context(mock.patch.object(os, name, _recording(name, getattr(os, name))))
        _watched_thread = threading.get_ident()
        _accesses = accesses
        try:
            yield accesses
        finally:
            _accesses = None


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if _accesses is not None and event.startswith(_IO_EVENTS):
        _note(event, arguments)


def _recording(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
    def record(*arguments: Any, **options: Any) -> Any:
        if _accesses is not None:
            _note(f"os.{name}", arguments)
        return real(*arguments, **options)

    return record


def _note(event: str, arguments: tuple[Any, ...]) -> None:
    accesses = _accesses
    if accesses is None or threading.get_ident() != _watched_thread or _is_import():
        return
    shown = repr(arguments[0])[:120] if arguments else ""
    accesses.append(f"{event}({shown})")
    raise PermissionError(f"{event}({shown}) is not allowed here: this method must be pure")


def _is_import() -> bool:
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        if frame.f_code.co_filename.startswith(_IMPORTING):
            return True
        frame = frame.f_back
    return False


def timed(call: Callable[[], ResultT], cpu_seconds: float) -> ResultT:
    """The call's answer (or what it raises), unless it takes too long.

    Args:
        call: What to call.
        cpu_seconds: Processor time it may use. The wall-clock limit is ten times that, as a call that sleeps uses none.

    Raises:
        TookTooLongError: It took longer.
    """
    if threading.current_thread() is threading.main_thread():
        return _with_alarm(call, cpu_seconds)
    return _with_thread(call, cpu_seconds)


def _with_alarm(call: Callable[[], ResultT], cpu_seconds: float) -> ResultT:
    """By signal, which also ends a regular expression that would run for hours with the interpreter's lock held."""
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
        _check(time.thread_time() - started_cpu, cpu_seconds)


def _with_thread(call: Callable[[], ResultT], cpu_seconds: float) -> ResultT:
    answers: list[ResultT] = []
    errors: list[BaseException] = []
    used: list[float] = []

    def work() -> None:
        started = time.thread_time()
        try:
            answers.append(call())
        except BaseException as error:  # noqa: BLE001 - handed to the caller
            errors.append(error)
        used.append(time.thread_time() - started)

    thread = threading.Thread(target=work, daemon=True, name="conformance call")
    thread.start()
    thread.join(cpu_seconds * _WALL_PER_CPU)
    if thread.is_alive():
        raise TookTooLongError(f"it did not come back within {cpu_seconds * _WALL_PER_CPU:g} s")
    _check(used[0], cpu_seconds)
    if errors:
        raise errors[0]
    return answers[0]


def _check(used_seconds: float, max_seconds: float) -> None:
    if used_seconds > max_seconds:
        raise TookTooLongError(
            f"it used {used_seconds:.2f} s of processor time; the limit is {max_seconds:g} s"
        )
