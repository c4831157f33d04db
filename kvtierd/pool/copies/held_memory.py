"""Tells for how long failed layer-wise saves hold the pool's memory. Pure.

MemCache frees the memory of a failed save only when its lease ends, or with its MetaService. Other saves lease it for 10 s.
"""

import math

LAYERWISE_LEASE_SECONDS = 300.0  # vllm-ascend's


class HeldMemory:
    """The lease of the latest failed save, and the MetaService that granted it."""

    def __init__(self) -> None:
        self._meta_instance: str | None = None
        self._failed_keys = 0
        self._until_seconds = -math.inf

    def record(self, failed_keys: int, meta_instance: str | None, now_seconds: float) -> None:
        """Starts a new lease if the total of failed keys has changed, among the clients whose saves keep failing."""
        if not failed_keys or failed_keys == self._failed_keys:
            return
        self._meta_instance = meta_instance
        self._failed_keys = failed_keys
        self._until_seconds = now_seconds + LAYERWISE_LEASE_SECONDS

    def is_held(self, meta_instance: str | None, now_seconds: float) -> bool:
        return meta_instance == self._meta_instance and now_seconds < self._until_seconds
