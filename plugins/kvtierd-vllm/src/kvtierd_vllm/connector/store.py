"""The connector's interface to MemCache, and its implementation on ``memcache_hybrid``.

Only calls that release the interpreter lock are used: ``get`` does not, and would freeze the engine when the
MetaService hangs. Measured on memcache_hybrid 1.3.0: a get answers -3007 for a key that is gone and -3012 when the size
differs from the stored one (nothing is written then).
"""

from __future__ import annotations

import ctypes
import dataclasses
import inspect
import os
from collections.abc import Sequence
from typing import Any, Final, Protocol

KEY_GONE: Final = -3007
SIZE_DIFFERS: Final = -3012


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """Memory that a call reads or writes: it must stay allocated and unshared until the call has returned."""

    address: int
    size_bytes: int


class BlockStore(Protocol):
    """Batch calls on the pool. Every method may block for a minute: run it in a thread, under a guard."""

    def open(self) -> int:
        """Joins the pool; 0 on success. May never return while the MetaService is down."""
        ...

    def register(self, span: Span) -> int:
        """Registers a buffer that later calls use; 0 on success."""
        ...

    def exists(self, keys: Sequence[str]) -> list[int]:
        """Returns for each key 1 (present), 0 (absent) or a negative error code."""
        ...

    def put(self, keys: Sequence[str], spans: Sequence[Span]) -> list[int]:
        """Stores the spans, and returns 0 or an error code per key. An existing key keeps its value and gives 0."""
        ...

    def get(self, keys: Sequence[str], spans: Sequence[Span]) -> list[int]:
        """Fills the spans, and returns 0 or an error code per key. A span's size must be the stored size."""
        ...

    def remove(self, keys: Sequence[str]) -> list[int]:
        """Removes the objects, and returns 0 or an error code per key."""
        ...

    def close(self) -> int:
        """Leaves the pool. Takes about 2.5 s, longer while the MetaService is down."""
        ...


class MemcacheStore:
    """``memcache_hybrid.DistributedObjectStore``. One per process: the native library keeps a single client.

    Args:
        lookups_only: Join without a rank and without memory; only ``exists`` works then.
    """

    def __init__(self, *, lookups_only: bool) -> None:
        self._lookups_only = lookups_only
        self._store: Any = None

    def open(self) -> int:
        """Joins the pool; 0 on success. ``MMC_LOCAL_CONFIG_PATH`` is read when the library is first imported."""
        from memcache_hybrid import DistributedObjectStore

        if self._store is None:
            self._store = DistributedObjectStore()
        elif self._lookups_only and self._store.init(0, False) == 0:
            # After one that found no MetaService, the next init succeeds without connecting. Only a close undoes that.
            self.close()
        code = int(self._store.init(0, not self._lookups_only))
        if code != 0 and not self._lookups_only:
            _release_reserved_addresses()
        return code

    def register(self, span: Span) -> int:
        return int(self._store.register_buffer(span.address, span.size_bytes))

    def exists(self, keys: Sequence[str]) -> list[int]:
        return list(self._store.batch_is_exist(list(keys)))

    def put(self, keys: Sequence[str], spans: Sequence[Span]) -> list[int]:
        addresses = [s.address for s in spans]
        sizes = [s.size_bytes for s in spans]
        return list(self._store.batch_put_from(list(keys), addresses, sizes))

    def get(self, keys: Sequence[str], spans: Sequence[Span]) -> list[int]:
        addresses = [s.address for s in spans]
        sizes = [s.size_bytes for s in spans]
        return list(self._store.batch_get_into(list(keys), addresses, sizes))

    def remove(self, keys: Sequence[str]) -> list[int]:
        return list(self._store.remove_batch(list(keys)))

    def close(self) -> int:
        """Leaves the pool and returns 0.

        Calls the C function behind the library's ``close``, which itself keeps the interpreter lock.
        """
        if self._store is None:
            return 0
        try:
            close = ctypes.CDLL(inspect.getfile(type(self._store))).mmc_uninit
        except (OSError, TypeError, AttributeError):
            close = self._store.close
        close()
        return 0


def _release_reserved_addresses() -> None:
    """Makes MemFabric forget the addresses that a failed ``init`` has reserved.

    Over ``host_shm`` it keeps them if it cannot map the rank's memory. The next ``init`` would then succeed at other
    addresses than the rest of the pool has, and every copy between the two would fail.
    """
    try:
        library = ctypes.CDLL("libmf_hybm_core.so", mode=os.RTLD_NOLOAD)
        get_address_manager = library["_ZN3ock2mf13HybmVaManager11GetInstanceEv"]
        clear_all = library["_ZN3ock2mf13HybmVaManager8ClearAllEv"]
    except (OSError, AttributeError):
        return  # MemFabric is not loaded, or is a version without that table
    get_address_manager.restype = ctypes.c_void_p
    clear_all(ctypes.c_void_p(get_address_manager()))
