"""Counts the keys that the pool evicts during a run, by asking a daemon of the cluster."""

import asyncio
import time
from typing import Final

from kvtierd.base.tasks import suppress_and_log
from kvtierd.base.wording import pluralize
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import KvtierError

FRESH_SECONDS: Final = 6.0  # the master reads the MetaService every 2 s
PAUSE_SECONDS: Final = 0.25


class EvictionCounter:
    """The pool's evictions from DRAM since ``start``, whoever caused them. A daemon that cannot tell fails no run."""

    def __init__(self, client: ControlClient) -> None:
        self._client = client
        self._first: pb.ClusterStatusReply | None = None

    async def start(self) -> None:
        """Reads the count that later ones are compared with."""
        self._first = await self._read()

    async def count_since_start(self, stop: asyncio.Event) -> int | None:
        """Waits for a count that is newer than this call, and returns its rise; ``None`` if that is unknown.

        Once ``stop`` is set or the wait is over, an older count serves, but only to show that there were evictions.
        """
        first = self._first
        if first is None:
            return None
        began = time.monotonic()
        while True:
            waited_seconds = time.monotonic() - began
            last = await self._read()
            # Another master, or one that has restarted, counts from the beginning.
            if last is None or last.epoch != first.epoch or last.pool_evicted_keys < first.pool_evicted_keys:
                return None
            keys = last.pool_evicted_keys - first.pool_evicted_keys
            if last.pool_evicted_keys_age_seconds <= waited_seconds:
                return keys
            if stop.is_set() or waited_seconds >= FRESH_SECONDS:
                return keys or None
            await asyncio.sleep(PAUSE_SECONDS)

    async def _read(self) -> pb.ClusterStatusReply | None:
        """Returns the cluster's status; ``None`` without an answer or without a count of evictions in it."""
        reply = pb.ClusterStatusReply()
        with suppress_and_log("asking for the pool's evictions", KvtierError):
            reply = await asyncio.to_thread(self._client.cluster_status)
        return reply if reply.HasField("pool_evicted_keys") else None


def describe_run_evictions(keys: int) -> str:
    return (
        f"the pool evicted {pluralize(keys, 'key')} from DRAM during the run, which can lower the hit rate;"
        " kvtierctl size --trace says which pool this dataset needs"
    )
