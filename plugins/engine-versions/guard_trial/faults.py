"""Faults of the pool, placed between the real MemCache and all that uses it, the guard included."""

from __future__ import annotations

import contextlib
import enum
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import memcache_hybrid
import torch

DELAY_SECONDS = 0.2
POOL_TO_DEVICE = 1
FAILED = -1


class Fault(enum.Enum):
    """What goes wrong in the last rank."""

    KEY_GONE = "key-gone"  # once, between lookup and load
    FAILING_COPIES = "failing-copies"  # all loads, while the keys stay listed
    SLOW_LOADS = "slow-loads"
    SLOW_SAVES = "slow-saves"


class Faults:
    """Switches faults on and off. It uses files, since ranks are processes of their own."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._struck = directory / "struck"

    @contextlib.contextmanager
    def placed(self, fault: Fault) -> Iterator[None]:
        self._struck.unlink(missing_ok=True)
        switch = self._directory / fault.value
        switch.touch()
        try:
            yield
        finally:
            switch.unlink()

    def has_struck(self) -> bool:
        """Whether a call of MemCache has met the fault that was placed last."""
        return self._struck.exists()

    def strike(self, fault: Fault) -> bool:
        """Notes that the calling rank meets the fault, and returns whether it does."""
        is_last_rank = torch.distributed.get_rank() == torch.distributed.get_world_size() - 1
        is_spent = fault is Fault.KEY_GONE and self.has_struck()
        if not is_last_rank or is_spent or not (self._directory / fault.value).exists():
            return False
        self._struck.touch()
        return True


def install(faults: Faults) -> None:
    """Replaces MemCache's class. The guard then derives its own from this one."""

    class FaultyStore(memcache_hybrid.DistributedObjectStore):
        def init(self, device: int, init_bm: bool = True) -> int:
            self._is_of_worker = init_bm  # the scheduler's only looks keys up
            return super().init(device, init_bm)

        def _strike(self, fault: Fault) -> bool:
            return self._is_of_worker and faults.strike(fault)

        def _lose_key(self, keys: list[str]) -> None:
            if keys and self._strike(Fault.KEY_GONE):
                self.remove(keys[-1])

        def _delay(self, fault: Fault) -> None:
            if self._strike(fault):
                time.sleep(DELAY_SECONDS)

        def batch_get_into_layers(self, keys: list[str], *more: Any) -> list[int]:
            self._lose_key(keys)
            self._delay(Fault.SLOW_LOADS)
            if self._strike(Fault.FAILING_COPIES):
                return [FAILED] * len(keys)
            return super().batch_get_into_layers(keys, *more)

        def batch_put_from_layers(self, *arguments: Any, **named: Any) -> list[int]:
            self._delay(Fault.SLOW_SAVES)
            return super().batch_put_from_layers(*arguments, **named)

        # Layer-wise loads and saves use these two.

        def batch_get_key_info(self, keys: list[str], *more: Any) -> list[Any]:
            self._lose_key(keys)
            return super().batch_get_key_info(keys, *more)

        def batch_copy(self, in_pool: Any, on_device: Any, sizes: Any, direction: int, *more: Any) -> int:
            is_load = direction == POOL_TO_DEVICE
            self._delay(Fault.SLOW_LOADS if is_load else Fault.SLOW_SAVES)
            if is_load and self._strike(Fault.FAILING_COPIES):
                return FAILED
            return super().batch_copy(in_pool, on_device, sizes, direction, *more)

    memcache_hybrid.DistributedObjectStore = FaultyStore
