"""A purge lasts as long as it makes progress, and succeeds only if the pool is empty."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvtierd.errors import MemcacheError
from kvtierd.pool.removal import KeyRemoval

pytestmark = pytest.mark.usefixtures("virtual_time")


class SlowMetaService:
    """Removes a key a second. Like MemCache's client, a call fails after 60 s."""

    def __init__(self, keys, *, closed=True):
        self.keys = keys
        self.mounts = 0
        self.removal = KeyRemoval(
            self, lambda: self.remove_all(), AsyncMock(return_value=closed), lambda: self.instance
        )
        self.instance = "first"

    async def metrics_text(self):
        return f"memcache_stored_keys {self.keys}\nmemcache_mount_requests_total {self.mounts}\n"

    async def remove_all(self):
        for _ in range(60):
            if not self.keys:
                return
            await asyncio.sleep(1)
            self.keys -= 1
        raise MemcacheError("timed out")


async def test_a_long_purge_shows_its_progress_and_ends():
    meta = SlowMetaService(200)
    purge = asyncio.create_task(meta.removal.run(replays_may_go_on=False))
    await asyncio.sleep(100)
    assert meta.removal.keys_left == pytest.approx(100, abs=3)
    await purge
    assert (meta.keys, meta.removal.keys_left) == (0, None)


@pytest.mark.parametrize(
    ("remove_all", "message"),
    [(None, "did not end"), (lambda: asyncio.sleep(999), "no progress"), (AsyncMock(), "still has keys")],
)
async def test_a_purge_fails_if_the_pool_does_not_get_empty(remove_all, message):
    meta = SlowMetaService(10_000)
    meta.remove_all = remove_all or meta.remove_all
    with pytest.raises(MemcacheError, match=message):
        await meta.removal.run(replays_may_go_on=False)


async def test_keys_that_are_replayed_after_a_purge_are_purged_too():
    meta = SlowMetaService(0, closed=False)
    purge = asyncio.create_task(meta.removal.run(replays_may_go_on=True))
    await asyncio.sleep(0.5)
    meta.keys = 5
    meta.mounts += 1
    await purge
    assert meta.keys == 0


async def test_a_purge_does_not_wait_for_a_metaservice_that_has_died():
    meta = SlowMetaService(100)
    answering = meta.remove_all
    meta.remove_all = lambda: asyncio.sleep(999)
    purge = asyncio.create_task(meta.removal.run(replays_may_go_on=False))
    await asyncio.sleep(3)
    meta.instance, meta.keys, meta.remove_all = "second", 1, answering
    await asyncio.wait_for(purge, 5)
    assert meta.keys == 0
