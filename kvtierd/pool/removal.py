"""Has the MetaService remove all keys, follows its progress, and checks the result.

A million keys take it half a minute or more, during which it answers only every few seconds.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from kvtierd.base.tasks import suppressed
from kvtierd.errors import KvtierError, MemcacheError
from kvtierd.memcache.rest import MetaClient

STALL_SECONDS = 30.0  # without a key removed
MAX_PURGE_SECONDS = 600.0
POLL_SECONDS = 1.0
MAX_PASSES = 3  # that leave keys although nobody adds any


class _Counts(NamedTuple):
    """``None`` for what the MetaService has not said. Each request of a replay counts as a mount."""

    keys: int | None
    mounts: int | None


class KeyRemoval:
    """``remove_all`` makes one call of MemCache, and ``is_closed`` says whether all writes are held back.

    ``instance`` returns the id of the MetaService that runs now.

    Attributes:
        keys_left: While a removal is under way that has taken more than a moment.
    """

    def __init__(
        self,
        client: MetaClient,
        remove_all: Callable[[], Awaitable[None]],
        is_closed: Callable[[], Awaitable[bool]],
        instance: Callable[[], str | None],
    ) -> None:
        self._instance = instance
        self._client = client
        self._remove_all = remove_all
        self._is_closed = is_closed
        self.keys_left: int | None = None

    async def run(self, *, replays_may_go_on: bool) -> None:
        """Returns when the pool is empty. Raises ``MemcacheError``.

        ``replays_may_go_on``: providers are reconnecting, and no endpoint keeps their keys out.
        """
        try:
            async with asyncio.timeout(MAX_PURGE_SECONDS):
                await self._repeat_until_empty(replays_may_go_on=replays_may_go_on)
        except TimeoutError:
            raise _failure(f"the purge did not end within {MAX_PURGE_SECONDS:g} s") from None
        finally:
            self.keys_left = None

    async def _repeat_until_empty(self, *, replays_may_go_on: bool) -> None:
        passes = 0
        while passes < MAX_PASSES:
            before = await self._counts()
            try:
                await self._remove_with_progress(before.keys)
            except MemcacheError:
                has_progressed = self.keys_left is not None and self.keys_left < (before.keys or 0)
                if not has_progressed:
                    raise
                continue  # MemCache's client gives a call up after 60 s
            if replays_may_go_on:
                await asyncio.sleep(POLL_SECONDS)
            after = await self._counts()
            if replays_may_go_on and after.mounts != before.mounts:
                continue
            # In an open pool, keys that are there now were saved since.
            if not after.keys or not await self._is_closed():
                return
            passes += 1
        raise _failure(f"the pool still has keys after {MAX_PASSES} purges")

    async def _remove_with_progress(self, keys: int | None) -> None:
        loop = asyncio.get_running_loop()
        removing = asyncio.ensure_future(self._remove_all())
        progress_at = loop.time()
        instance = self._instance()
        try:
            while True:
                await asyncio.wait([removing], timeout=POLL_SECONDS)
                if removing.done():
                    return removing.result()
                self.keys_left = keys
                left = (await self._counts()).keys
                if left is not None and (keys is None or left < keys):
                    self.keys_left = keys = left
                    progress_at = loop.time()
                elif loop.time() >= progress_at + STALL_SECONDS:
                    raise _failure(f"the purge has made no progress for {STALL_SECONDS:g} s")
                # MemCache's client would wait a minute for the dead one's answer, and all lookups miss meanwhile.
                if self._instance() != instance:
                    raise _failure("the MetaService has restarted during the purge")
        finally:
            removing.cancel()
            await asyncio.gather(removing, return_exceptions=True)

    async def _counts(self) -> _Counts:
        text = ""
        with suppressed("count the pool's keys", KvtierError):
            text = await self._client.metrics_text()
        return _Counts(_metric(text, "stored_keys"), _metric(text, "mount_requests_total"))


def _metric(text: str, name: str) -> int | None:
    line = re.search(rf"^memcache_{name} (\d+)", text, re.MULTILINE)
    return int(line[1]) if line else None


def _failure(message: str) -> MemcacheError:
    return MemcacheError(message, hint="see kvtierctl logs meta, and try again", code="memcache.purge")
