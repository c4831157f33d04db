"""Has the MetaService remove all keys, follows its progress, and checks the result.

A million keys take it half a minute or more, during which it answers only every few seconds.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import KvtierError, MemcacheError
from kvtierd.memcache.rest import MetaClient

STALL_SECONDS = 30.0  # without a key removed
MAX_PURGE_SECONDS = 600.0
POLL_SECONDS = 1.0
MAX_PASSES = 3  # that leave keys although nobody adds any


class _KeyAndMountCounts(NamedTuple):
    """The MetaService's stored keys and mount requests; ``None`` if unknown.

    Each request of a replay counts as a mount.
    """

    keys: int | None
    mounts: int | None


class KeyRemoval:
    """Removes all keys from the MetaService.

    ``remove_all`` makes one call of MemCache, and ``is_closed`` says whether the endpoint keeps all writes out.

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
        """Removes all keys. Raises ``MemcacheError`` after a failure or timeout, or if a closed pool still has keys.

        ``replays_may_go_on``: providers are reconnecting, and no endpoint keeps their keys out.
        """
        try:
            async with asyncio.timeout(MAX_PURGE_SECONDS):
                await self._repeat_until_empty(replays_may_go_on=replays_may_go_on)
        except TimeoutError:
            raise _purge_error(f"the purge did not end within {MAX_PURGE_SECONDS:g} s") from None
        finally:
            self.keys_left = None

    async def _repeat_until_empty(self, *, replays_may_go_on: bool) -> None:
        """Repeats the removal until no old keys are left. Raises ``MemcacheError`` if ``MAX_PASSES`` leave some.

        Keys in an open pool count as new. A removal's own error is raised only if the removal made no progress. With
        ``replays_may_go_on``, a replay during a pass causes another pass.
        """
        passes = 0
        while passes < MAX_PASSES:
            before = await self._fetch_counts()
            try:
                await self._remove_with_progress(before.keys)
            except MemcacheError:
                has_progressed = self.keys_left is not None and self.keys_left < (before.keys or 0)
                if not has_progressed:
                    raise
                continue  # MemCache's client gives a call up after 60 s
            if replays_may_go_on:
                await asyncio.sleep(POLL_SECONDS)
            after = await self._fetch_counts()
            if replays_may_go_on and after.mounts != before.mounts:
                continue
            # In an open pool, keys that are there now were saved since.
            if not after.keys or not await self._is_closed():
                return
            passes += 1
        raise _purge_error(f"the pool still has keys after {MAX_PASSES} purges")

    async def _remove_with_progress(self, key_count: int | None) -> None:
        """Calls ``remove_all`` once, and keeps ``keys_left`` up to date, starting from the pool's ``key_count``.

        Raises ``MemcacheError`` if the removal fails or stalls, or the MetaService restarts.
        """
        loop = asyncio.get_running_loop()
        removing = asyncio.ensure_future(self._remove_all())
        progress_at = loop.time()
        instance = self._instance()
        try:
            while True:
                await asyncio.wait([removing], timeout=POLL_SECONDS)
                if removing.done():
                    return removing.result()
                self.keys_left = key_count
                left = (await self._fetch_counts()).keys
                if left is not None and (key_count is None or left < key_count):
                    self.keys_left = key_count = left
                    progress_at = loop.time()
                elif loop.time() >= progress_at + STALL_SECONDS:
                    raise _purge_error(f"the purge has made no progress for {STALL_SECONDS:g} s")
                # MemCache's client would wait a minute for the dead one's answer, and all lookups miss meanwhile.
                if self._instance() != instance:
                    raise _purge_error("the MetaService has restarted during the purge")
        finally:
            removing.cancel()
            await asyncio.gather(removing, return_exceptions=True)

    async def _fetch_counts(self) -> _KeyAndMountCounts:
        """Returns the counts of keys and mounts from the MetaService's metrics; both ``None`` without an answer."""
        text = ""
        with suppress_and_log("count the pool's keys", KvtierError):
            text = await self._client.metrics_text()
        return _KeyAndMountCounts(
            _parse_metric(text, "stored_keys"), _parse_metric(text, "mount_requests_total")
        )


def _parse_metric(text: str, name: str) -> int | None:
    """Returns the value of ``memcache_<name>`` in a metrics text, or ``None`` if it is absent."""
    line = re.search(rf"^memcache_{name} (\d+)", text, re.MULTILINE)
    return int(line[1]) if line else None


def _purge_error(message: str) -> MemcacheError:
    return MemcacheError(message, hint="see kvtierctl logs meta, and try again", code="memcache.purge")
