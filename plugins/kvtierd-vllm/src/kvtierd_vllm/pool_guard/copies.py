"""Keeps each call of MemCache that copies within its lease, and notices those that outlast it.

MemCache leases the memory of a call's keys when the call begins. After the lease it may give that memory to other keys,
and nothing stops the copy. So a late load may have read another block, and a late save may have overwritten one.

SGLang's copy patch has this file too, with ``report`` and ``store_hook``, so it imports no other module of the guard.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from . import report

LOAD_METHOD: Final = re.compile(r"(batch_)?get_into.*")
SAVE_METHOD: Final = re.compile(r"(batch_)?put.*")
TERMS_NAME: Final = "lease.json"
DEFAULT_LEASE_SECONDS: Final = 10.0  # MemCache's own
FAILED: Final = -1  # MemCache's code for an error of no particular kind

_TERMS_MAX_AGE_SECONDS: Final = 1.0
# MemCache gives a call up after 60 s. One that takes much longer was frozen, and has not merely waited for a lost host.
_LONGEST_TIME_OUT_SECONDS: Final = 75.0
_SHARE_OF_LEASE: Final = 0.25  # that a piece is meant to take, so that the link may become four times slower
# Speeds at which a piece just fits into the lease, whatever was measured. With 10 s, the pieces have 64 MiB and 1 GiB.
_FIRST_SAVE_BYTES_PER_SECOND: Final = 64 * 2**20 / 10  # the link may have changed since the last call
_PIECE_BYTES_PER_SECOND: Final = 2**30 / 10  # the rest of a prompt may lie on an SSD


class _Terms(NamedTuple):
    """kvtierd's file. ``EnginePatch`` explains the fields."""

    lease_seconds: float = DEFAULT_LEASE_SECONDS
    since_unix_seconds: float | None = None
    earlier_lease_seconds: float = DEFAULT_LEASE_SECONDS
    touched_unix_seconds: float = 0.0


class Lease:
    """The lease of one call, as kvtierd states it. It can change while the engine runs. Times are monotonic."""

    def __init__(self) -> None:
        self._terms = _Terms()
        self._read_at = -math.inf

    def seconds_from(self, began: float) -> float:
        """Returns the length of the lease of a call that began then."""
        return min(self.limit_from(began), self._terms.lease_seconds)

    def limit_from(self, began: float) -> float:
        """Returns how long a call that began then may take, even if its keys have a longer lease of their own."""
        now = time.monotonic()
        if now > self._read_at + _TERMS_MAX_AGE_SECONDS:
            self._read_terms()
            self._read_at = now
        terms = self._terms
        began_unix_seconds = time.time() - (now - began)
        is_intact = terms.since_unix_seconds is not None and began_unix_seconds >= terms.since_unix_seconds
        # A daemon that is down cannot say that the pool has lost its leases. Their memory is safe for the usual lease.
        is_confirmed = time.time() < terms.touched_unix_seconds + DEFAULT_LEASE_SECONDS
        return math.inf if is_intact and is_confirmed else terms.earlier_lease_seconds

    def _read_terms(self) -> None:
        """A file that is missing or damaged leaves the last terms, which nothing then confirms."""
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            path = report.path.with_name(TERMS_NAME)
            # First, so that a later touch confirms no earlier terms.
            touched_unix_seconds = path.stat().st_mtime
            stored = json.loads(path.read_bytes())
            since = stored["since_unix_seconds"]
            self._terms = _Terms(
                lease_seconds=float(stored["lease_seconds"]),
                since_unix_seconds=None if since is None else float(since),
                earlier_lease_seconds=float(stored["earlier_lease_seconds"]),
                touched_unix_seconds=touched_unix_seconds,
            )


class _Splitter:
    """Makes a long call as several, each of which gets a lease of its own. It serves one direction."""

    def __init__(self, lease: Lease, first_piece_bytes_per_second: float) -> None:
        self._lease = lease
        self._first_piece_bytes_per_second = first_piece_bytes_per_second
        self._bytes_per_second = 0.0  # of the last piece; until there is one, a piece has one key

    def call(self, copy: Callable[..., Any], keys: Any, *arguments: Any, **named: Any) -> Any:
        """Returns MemCache's codes. A call that is not of the form (keys, buffers, sizes, ...) is made whole."""
        columns = (keys, *arguments[:2])
        is_batch = len(columns) == 3 and all(isinstance(each, list) for each in columns)
        if not is_batch or not keys or any(len(each) != len(keys) for each in columns):
            return copy(keys, *arguments, **named)
        buffers, sizes, *options = arguments
        bytes_by_key = [sum(size) if hasattr(size, "__len__") else size for size in sizes]
        codes: list[int] = []
        while len(codes) < len(keys):
            began = time.monotonic()
            piece = self._choose_piece(bytes_by_key, len(codes), self._lease.seconds_from(began))
            count = piece.stop - piece.start
            if count == len(keys):
                answer = copy(keys, *arguments, **named)
            else:
                own_options = [_option_for_piece(each, piece) for each in options]
                own_named = {name: _option_for_piece(each, piece) for name, each in named.items()}
                answer = copy(keys[piece], buffers[piece], sizes[piece], *own_options, **own_named)
            self._bytes_per_second = sum(bytes_by_key[piece]) / max(time.monotonic() - began, 1e-6)
            if count == len(keys):
                return answer
            codes += answer if answer is not None and len(answer) == count else [FAILED] * count
        return codes

    def _choose_piece(self, bytes_by_key: list[int], start: int, lease_seconds: float) -> slice:
        """Returns the keys of the next call. It has at least one."""
        ceiling = _PIECE_BYTES_PER_SECOND if start else self._first_piece_bytes_per_second
        room_bytes = lease_seconds * min(ceiling, self._bytes_per_second * _SHARE_OF_LEASE)
        room_bytes -= bytes_by_key[start]
        stop = start + 1
        while stop < len(bytes_by_key) and bytes_by_key[stop] <= room_bytes:
            room_bytes -= bytes_by_key[stop]
            stop += 1
        return slice(start, stop)


def _option_for_piece(option: Any, piece: slice) -> Any:
    """A later MemCache's ``ReplicateConfig`` can name a session for each key. Any other option is for all keys."""
    if not getattr(option, "sessionIds", None):
        return option
    own = type(option)()
    own.replicaNum = option.replicaNum
    own.preferredLocalServiceIDs = option.preferredLocalServiceIDs
    own.sessionIds = option.sessionIds[piece]
    return own


class Copies:
    """Makes the loads and saves of whole blocks in one process. Each method gets MemCache's own first."""

    def __init__(self) -> None:
        self.lease = Lease()
        # A request waits for each piece of a load, and a late one only has its prompt computed. A late save purges.
        self._loads = _Splitter(self.lease, _PIECE_BYTES_PER_SECOND)
        self._saves = _Splitter(self.lease, _FIRST_SAVE_BYTES_PER_SECOND)

    def load(self, load: Callable[..., Any], keys: Any, *arguments: Any, **named: Any) -> tuple[Any, bool]:
        """Returns MemCache's codes, and whether the load was late. What a late load has read must not be used."""
        is_late = False

        def load_piece(*arguments: Any, **named: Any) -> Any:
            nonlocal is_late
            began = time.monotonic()
            codes = load(*arguments, **named)
            is_late |= time.monotonic() - began > self.lease.seconds_from(began)
            return codes

        codes = self._loads.call(load_piece, keys, *arguments, **named)
        return codes, is_late

    def save(self, save: Callable[..., Any], keys: Any, *arguments: Any, **named: Any) -> Any:
        """Returns MemCache's codes, and reports a late save."""

        def save_piece(keys: Any, *arguments: Any, **named: Any) -> Any:
            began = time.monotonic()
            has_failed = True
            try:
                codes = save(keys, *arguments, **named)
                has_failed = codes != codes_for(keys, 0)
                return codes
            finally:
                seconds = time.monotonic() - began
                if seconds > self.lease.seconds_from(began):
                    report_late_save(seconds, has_failed=has_failed)

        return self._saves.call(save_piece, keys, *arguments, **named)


def codes_for(keys: str | Sequence[str], code: int) -> int | list[int]:
    """Returns MemCache's answer if every key has this code."""
    return code if isinstance(keys, str) else [code] * len(keys)


def report_late_save(seconds: float, *, has_failed: bool) -> None:
    """A failed one counts too, and only kvtierd can excuse it.

    MemCache has the same code, -3102, for a key whose provider was lost and for one whose memory it has given away.
    """
    report.log.error("A save to the pool has taken %.0f s, and so has outlasted its lease", seconds)
    report.count_late_save(may_be_time_out=has_failed and seconds < _LONGEST_TIME_OUT_SECONDS)
