"""Lets one trial at a time use a node's workspace, and gives that trial a watchdog."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvtierd.base.files import try_lock
from kvtierd.errors import StateError
from kvtierd.settings.model import PathsSettings

WATCHDOG_SECONDS: Final = 180.0  # for a killed trial's watchdog to finish


@contextlib.contextmanager
def lock_workspace(paths: PathsSettings) -> Iterator[None]:
    """Holds the workspace's locks during the block, with a watchdog process that cleans up if the trial is killed.

    Raises ``StateError`` if another trial has the workspace, or it cannot be made.
    """
    runtime = Path(paths.runtime)
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(_make_missing_directories(Path(paths.state)))
            stack.enter_context(_make_missing_directories(runtime))
            stack.enter_context(_hold_lock_file(runtime / "trial.lock", wait_seconds=0))
            shared_lock = stack.enter_context(
                _hold_lock_file(runtime / "trial-workspace.lock", WATCHDOG_SECONDS)
            )
        except OSError as error:
            raise StateError(
                f"the trial cannot write to {error.filename}: {error.strerror}",
                hint="run it as root, or correct [paths] in the settings",
                code="trial.directory",
            ) from error
        watchdog = subprocess.Popen(
            [sys.executable, "-P", "-m", "kvtierd.trial.watchdog", paths.state, paths.runtime],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[shared_lock],
            start_new_session=True,
        )
        stack.enter_context(watchdog)
        stack.callback(watchdog.kill)
        yield


@contextlib.contextmanager
def _make_missing_directories(directory: Path) -> Iterator[None]:
    """Makes a directory and its parents, and afterwards removes those that are new and empty."""
    missing = [path for path in (directory, *directory.parents) if not path.exists()]
    directory.mkdir(parents=True, exist_ok=True)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # a daemon has moved in
            for path in missing:
                path.rmdir()


@contextlib.contextmanager
def _hold_lock_file(file: Path, wait_seconds: float) -> Iterator[int]:
    """Yields the locked file's descriptor, then deletes the file. Raises ``StateError`` after ``wait_seconds``."""
    deadline = time.monotonic() + wait_seconds
    while (descriptor := try_lock(file)) < 0:
        if time.monotonic() >= deadline:
            raise StateError(
                "another trial runs on this host",
                why=f"it holds {file}",
                hint="wait for its end",
                code="trial.busy",
            )
        time.sleep(0.1)
    try:
        yield descriptor
    finally:
        file.unlink(missing_ok=True)
        os.close(descriptor)
