#!/usr/bin/env python3
"""Takes an engine's place in a trial: one MemCache rank for each card, which writes a block and reads all ranks' blocks.

It prints ``kvtierd-trial passed``, and stays in the pool until SIGTERM. Exit status: 0 after a stop, 1 when a rank
has failed. The trial sets the deadline.

It is run by path in the inference engine's interpreter: standard library and memcache_hybrid only, nothing of
kvtierd. MMC_LOCAL_CONFIG_PATH in the environment names the configuration. The library keeps one client in a process,
and its signal handlers hang. So each rank is a child with blocked signals, and the parent never loads the library.
"""

from __future__ import annotations

import argparse
import ctypes
import hashlib
import mmap
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Any, NoReturn

PASSED = "kvtierd-trial passed"
BLOCK_BYTES = 64 * 1024
BUFFER_BYTES = 2 * 1024 * 1024
POOL_TO_HOST = 2  # MemCache's copy directions
HOST_TO_POOL = 3
COPY_SECONDS = 5.0  # ranks map a new provider's memory a moment after it has joined
CLOSE_SECONDS = 8.0
POLL_SECONDS = 0.05
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
NEXT_PHASE = signal.SIGUSR1
PHASES = ("join", "write", "read")


class RankError(Exception):
    """Says why a rank has failed."""


def log(text: str) -> None:
    print(f"kvtierd-trial: {text}", file=sys.stderr, flush=True)


def make_block(key: str) -> bytes:
    """Returns the key's content, which every rank can compute."""
    return hashlib.shake_128(key.encode()).digest(BLOCK_BYTES)


class BlockCopier:
    """Copies blocks between the pool and a buffer in host memory."""

    def __init__(self, store: Any) -> None:
        self._store = store
        self._buffer = mmap.mmap(-1, BUFFER_BYTES, flags=mmap.MAP_PRIVATE)
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        # Only RDMA needs this. Where it is needed and fails, the copy fails too.
        store.register_buffer(self._address, BUFFER_BYTES)

    def write(self, key: str) -> None:
        """Puts the key's own content into the pool, with retries. Raises ``RankError`` if that fails."""
        self._buffer[:BLOCK_BYTES] = make_block(key)
        code = self._copy_with_retries(self._store.batch_put_from, key, HOST_TO_POOL)
        if code != 0:
            raise RankError(f"the block {key} could not be written ({code})")

    def read_and_compare(self, key: str) -> None:
        """Reads the block, with retries. Raises ``RankError`` if that fails, or the bytes are not the key's."""
        self._buffer[:BLOCK_BYTES] = bytes(BLOCK_BYTES)
        code = self._copy_with_retries(self._store.batch_get_into, key, POOL_TO_HOST)
        if code != 0:
            raise RankError(f"the block {key} could not be read ({code})")
        if self._buffer[:BLOCK_BYTES] != make_block(key):
            raise RankError(f"the block {key} came back with other bytes than were written")

    def _copy_with_retries(self, call: Callable[..., list[int]], key: str, direction: int) -> int:
        """Repeats ``call`` for one block until it succeeds or ``COPY_SECONDS`` pass, and returns its last code."""
        deadline = time.monotonic() + COPY_SECONDS
        while True:
            (code,) = call([key], [self._address], [BLOCK_BYTES], direction)
            if code == 0 or time.monotonic() > deadline:
                return code
            time.sleep(0.5)


def join_pool(device: int) -> Any:
    """Returns an initialised MemCache store. Raises ``RankError`` if the import or ``init`` fails."""
    try:
        from memcache_hybrid import DistributedObjectStore
    except Exception as error:  # some releases import torch, which raises all kinds
        raise RankError(f"{sys.executable} has no usable memcache_hybrid: {error}") from error
    store = DistributedObjectStore()
    code = store.init(device)
    if code != 0:
        raise RankError(f"init was refused ({code})")
    return store


def run_rank(device: int, own_key: str, all_keys: list[str], done_pipe: int) -> NoReturn:
    """Joins the pool, writes one block and reads all blocks, in step with the other ranks; then exits the process."""

    def report_and_await_next_phase() -> None:
        os.write(done_pipe, b".")
        signal.sigwait([NEXT_PHASE])

    status = 1
    try:
        store = join_pool(device)
        copier = BlockCopier(store)
        report_and_await_next_phase()
        copier.write(own_key)
        report_and_await_next_phase()
        for key in all_keys:
            copier.read_and_compare(key)
        report_and_await_next_phase()
        store.close()
        status = 0
    except Exception as error:  # noqa: BLE001 - whatever the extension module raises
        ctypes.CDLL(None).fflush(None)  # MemCache's own errors come first
        log(f"{error} (rank {device} of this engine)")
    finally:
        os._exit(status)  # the library's static destructors crash while its threads run


class RankProcesses:
    """Starts a child for each key to write, and keeps the children in step."""

    def __init__(self, own_keys: list[str], other_keys: list[str]) -> None:
        self._done_pipe, writing_end = os.pipe()
        os.set_blocking(self._done_pipe, False)
        self._pids: set[int] = set()
        for device, key in enumerate(own_keys):
            pid = os.fork()
            if pid == 0:
                run_rank(device, key, [*own_keys, *other_keys], writing_end)
            self._pids.add(pid)

    def signal_all(self, number: int) -> None:
        for pid in self._pids:
            os.kill(pid, number)

    def wait_for_phase(self) -> bool:
        """Waits until all ranks have ended their phase. Returns False if one has died, or a stop signal has come."""
        missing = len(self._pids)
        while missing:
            if signal.sigtimedwait(STOP_SIGNALS, POLL_SECONDS) is not None or self._reap_one_child():
                return False
            try:
                missing -= len(os.read(self._done_pipe, missing))
            except BlockingIOError:
                continue
        return True

    def wait_for_exits(self) -> None:
        """Reaps the children until none is left or ``CLOSE_SECONDS`` have passed."""
        deadline = time.monotonic() + CLOSE_SECONDS
        while self._pids and time.monotonic() < deadline:
            if not self._reap_one_child():
                time.sleep(POLL_SECONDS)

    def _reap_one_child(self) -> bool:
        """Reaps one ended child without blocking, logs a death by signal, and returns whether a child had ended."""
        pid, status = os.waitpid(-1, os.WNOHANG)
        self._pids.discard(pid)
        if pid and os.WIFSIGNALED(status):
            log(f"a rank was killed by {signal.Signals(os.WTERMSIG(status)).name}")
        return pid != 0


def main() -> int:
    """Runs the ranks, prints ``PASSED``, and returns 0 after a stop signal. No rank is left running.

    Returns 1 if a rank dies, or a stop signal comes, before all blocks have been read.
    """
    parser = argparse.ArgumentParser(description="Write blocks to the MemCache pool and read them back.")
    parser.add_argument("--write", nargs="+", required=True, metavar="KEY", help="one for each rank")
    parser.add_argument("--read", nargs="*", default=[], metavar="KEY", help="what others have written")
    arguments = parser.parse_args()
    signal.pthread_sigmask(signal.SIG_BLOCK, (*STOP_SIGNALS, NEXT_PHASE))
    ranks = RankProcesses(arguments.write, arguments.read)
    try:
        for phase in PHASES:
            if not ranks.wait_for_phase():
                return 1
            if phase == PHASES[-1]:
                print(PASSED, flush=True)
                signal.sigwait(STOP_SIGNALS)
            ranks.signal_all(NEXT_PHASE)
        ranks.wait_for_exits()
        return 0
    finally:
        ranks.signal_all(signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main())
