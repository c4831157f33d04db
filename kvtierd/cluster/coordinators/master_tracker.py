"""Tracks the master that this node follows: the newest view that passes the epoch fence."""

import asyncio
from collections.abc import Callable

from kvtierd.base.tasks import wait_for_event
from kvtierd.cluster.election.epoch_store import SeenEpochStore
from kvtierd.cluster.leadership import ClusterView
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.refusals import RefusalCounter
from kvtierd.errors import KvtierError

RETRY_SECONDS = 2.0


class MasterTracker:
    """Accepts views from the leader cache. A higher epoch is persisted before it takes effect.

    Args:
        store: The fence. A file that is damaged is a ``problem`` until it can be read.

    Attributes:
        view: The newest view that was accepted.
        problem: Why no view can be accepted, or "".
    """

    def __init__(self, leader_cache: LeaderCache, store: SeenEpochStore, refusals: RefusalCounter) -> None:
        self.view: ClusterView | None = None
        self.problem = ""
        self._leader_cache = leader_cache
        self._store = store
        self._refusals = refusals
        self._wake = asyncio.Event()
        leader_cache.listeners.append(self._wake.set)

    async def run(self, changed: Callable[[], None]) -> None:
        """Accepts new views until cancelled, and calls ``changed`` when ``view`` or ``problem`` changes."""
        loaded = False
        while True:
            # Cleared before the work, so that a view that comes during it causes another round.
            self._wake.clear()
            before = self.view, self.problem
            try:
                if not loaded:
                    await asyncio.to_thread(self._store.load)
                    loaded = True
                await self._accept_newest_view()
                self.problem = ""
            except KvtierError as error:
                self.problem = error.one_line()
            if (self.view, self.problem) != before:
                changed()
            await wait_for_event(self._wake, RETRY_SECONDS if self.problem else None)

    async def _accept_newest_view(self) -> None:
        """Adopts the newest cached view, persisting a higher epoch first; records a refusal if the fence rejects it."""
        view = self._leader_cache.newest
        if view is None or view == self.view:
            return
        if self.view is None or (view.epoch, view.master) != (self.view.epoch, self.view.master):
            admitted = await asyncio.to_thread(self._store.try_follow, view.epoch, view.master)
            if not admitted:
                why = (
                    f"{view.master} in epoch {view.epoch}; this node has followed {self._store.master} "
                    f"in epoch {self._store.epoch}"
                )
                self._refusals.record(view.master, "fenced", why)
                return
        self.view = view
