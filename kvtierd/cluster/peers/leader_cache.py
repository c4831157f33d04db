"""Caches the newest cluster view: this node's own if it is the master, otherwise one from any peer.

Every node serves its cached view, so a node that cannot reach the master learns of it from others. Views are
ordered by epoch, then by the master's revision within the epoch; an older one never replaces a newer one.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from collections.abc import Set as AbstractSet

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.leadership import FOREVER, ClusterView
from kvtierd.cluster.peers.refusals import Refusals

UNCONFIRMED_SECONDS = 1e9  # the age of a view that no master has confirmed since this node was started
BARE = 0  # revision of a view of which only epoch and master are known


@dataclasses.dataclass(frozen=True, slots=True)
class CachedView:
    """A view (``None``: no master is known) and its revision within the epoch."""

    view: ClusterView | None = None
    revision: int = BARE

    @property
    def order(self) -> tuple[int, int]:
        """(epoch, revision), with epoch 0 for no view. Of two entries the higher is the newer."""
        return (self.view.epoch if self.view else 0), self.revision


class LeaderCache:
    """The newest view known to this node. All calls come from one asyncio loop.

    Args:
        node: This node.
        peers: All nodes of the cluster; a view that names another one as the master is refused.

    Attributes:
        entry: The cached view.
        listeners: Called when that changes, and when this node withdraws its own view.
        mine_until_seconds: This node's lease: its published view is valid until then.
        on_conflict: Called with a view of the same epoch that names another master, and who offered it.
    """

    def __init__(
        self,
        node: str,
        peers: AbstractSet[str],
        refusals: Refusals,
        *,
        now: Callable[[], float] = boottime_seconds,
    ) -> None:
        self._node = node
        self._peers = peers
        self._refusals = refusals
        self._now = now
        # This node has published the entry and not withdrawn it. ``mine`` also requires that its lease lasts.
        self._mine = False
        self._confirmed_seconds = now()
        # By peer, the highest epoch that it has offered. It only decides what is logged.
        self._highest_of: dict[str, int] = {}
        self._wake = asyncio.Event()
        self.entry = CachedView()
        self.mine_until_seconds = FOREVER
        self.listeners: list[Callable[[], None]] = []
        self.on_conflict: Callable[[ClusterView, str], None] = lambda view, source: None

    @property
    def newest(self) -> ClusterView | None:
        """The newest view, ``None`` while no master is known."""
        return self.entry.view

    @property
    def mine(self) -> bool:
        """This node is the master, and the view is its own."""
        return self._mine and self._now() < self.mine_until_seconds

    def age_seconds(self) -> float:
        """Time since the master last confirmed the view; 0 on the master."""
        # This node's own view begins to age when its lease ends.
        since = self.mine_until_seconds if self._mine else self._confirmed_seconds
        return max(0.0, self._now() - since)

    # -- on the master

    def publish(self, view: ClusterView) -> bool:
        """Stores this node's own view; idempotent. False if a higher epoch, or another master of this epoch, is known."""
        current = self.entry.view
        if current is not None and (
            view.epoch < current.epoch or (view.epoch == current.epoch and view.master != current.master)
        ):
            return False
        if self._mine and view == current:
            return True
        revision = self.entry.revision + 1 if current and current.epoch == view.epoch else BARE + 1
        self._mine = True
        self._post(view, revision)
        return True

    def withdraw(self) -> None:
        """This node is not the master any more. The view stays until a newer one comes, and grows old."""
        if self._mine:
            self._confirmed_seconds = min(self._now(), self.mine_until_seconds)
            self._mine = False
            self._notify()

    # -- from elsewhere

    def seed(self, epoch: int, master: str, why: str) -> None:
        """Stores an epoch and master that the master has not confirmed yet, such as those restored at start-up."""
        if epoch > self.entry.order[0]:
            self._confirmed_seconds = self._now() - UNCONFIRMED_SECONDS
            self._post(ClusterView(epoch, master, why=why), BARE)

    def offer(self, view: ClusterView | None, revision: int, age_seconds: float, source: str) -> bool:
        """Handles a peer's view and returns whether it is newer. An equal one refreshes the age."""
        if view is None:
            return False
        if view.master not in self._peers:
            self._refusals.note(source, "unknown-master", f"it names {view.master}, which is not listed")
            return False
        current = self.entry.view
        current_epoch = current.epoch if current is not None else 0
        if view.epoch < current_epoch:
            self._note_lower(view, revision, source, current_epoch)
            return False
        self._highest_of[source] = max(view.epoch, self._highest_of.get(source, 0))
        if current is None or view.epoch > current_epoch:
            self._mine = False
            self._confirmed_seconds = self._now() - age_seconds
            self._post(view, revision)
            return True
        if view.master != current.master:
            self._refusals.note(
                source,
                "epoch-conflict",
                f"it names {view.master} as the master in epoch {view.epoch}; here it is {current.master}",
            )
            self.on_conflict(view, source)
            return False
        if self._mine:
            if revision > self.entry.revision:
                # Published before this daemon restarted: peers accept only a higher revision.
                self._post(current, revision + 1)
            return False
        self._confirm(age_seconds)
        if revision <= self.entry.revision:
            return False
        self._post(view, revision)
        return True

    async def changed(self, since: CachedView, seconds: float) -> CachedView:
        """Waits until the entry differs from ``since``, for at most ``seconds``, and returns it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self.entry is since:
                    await self._wake.wait()
        return self.entry

    def _note_lower(self, view: ClusterView, revision: int, source: str, current_epoch: int) -> None:
        """Logs a stale view only if the peer claims to be the master or has reported a higher epoch before."""
        believes = view.master == source and revision > BARE
        if believes or view.epoch < self._highest_of.get(source, 0):
            why = f"it offers epoch {view.epoch} with {view.master} as the master; epoch {current_epoch} is known here"
            self._refusals.note(source, "lower-epoch", why)

    def _confirm(self, age_seconds: float) -> None:
        self._confirmed_seconds = max(self._confirmed_seconds, self._now() - age_seconds)

    def _post(self, view: ClusterView, revision: int) -> None:
        self.entry = CachedView(view, revision)
        # Each change sets its own event, so that none of the many waiters in ``changed`` has to clear it.
        wake = self._wake
        self._wake = asyncio.Event()
        wake.set()
        self._notify()

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()
