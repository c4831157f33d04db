"""Caches the newest cluster view: this node's own if it is the master, otherwise one from any peer.

Every node serves its cached view, so a node that cannot reach the master learns of it from others. Views are
ordered by epoch, then by the master's revision within the epoch; an older one never replaces a newer one.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from collections.abc import Set as AbstractSet

from kvtierd.base.clock import UNCONFIRMED_SECONDS, boottime_seconds
from kvtierd.cluster.leadership import FOREVER, ClusterView
from kvtierd.cluster.peers.refusals import RefusalCounter

BARE_REVISION = 0  # revision of a view of which only epoch and master are known


@dataclasses.dataclass(frozen=True, slots=True)
class CachedView:
    """A view (``None``: no master is known) and its revision within the epoch."""

    view: ClusterView | None = None
    revision: int = BARE_REVISION

    @property
    def order(self) -> tuple[int, int]:
        """(epoch, revision), with epoch 0 for no view. Of two entries the higher is the newer."""
        return (self.view.epoch if self.view else 0), self.revision


class LeaderCache:
    """The newest view known to this node. All calls come from one asyncio loop.

    Args:
        peers: All nodes of the cluster; a view that names another one as the master is refused.

    Attributes:
        entry: The cached view.
        listeners: Called when that changes, and when this node withdraws its own view.
        own_view_until_seconds: This node's lease: its published view is valid until then.
        on_conflict: Called with a view of the same epoch that names another master, and who offered it.
    """

    def __init__(
        self,
        peers: AbstractSet[str],
        refusals: RefusalCounter,
        *,
        now: Callable[[], float] = boottime_seconds,
    ) -> None:
        self._peers = peers
        self._refusals = refusals
        self._now = now
        # This node has published the entry and not withdrawn it. ``is_own_view`` also requires that its lease lasts.
        self._published_here = False
        self._confirmed_seconds = now()
        # By peer, the highest epoch that it has offered. It only decides what is logged.
        self._highest_epoch_by_peer: dict[str, int] = {}
        self._wake = asyncio.Event()
        self.entry = CachedView()
        self.own_view_until_seconds = FOREVER
        self.listeners: list[Callable[[], None]] = []
        self.on_conflict: Callable[[ClusterView, str], None] = lambda view, source: None

    @property
    def newest(self) -> ClusterView | None:
        """The newest view, ``None`` while no master is known."""
        return self.entry.view

    @property
    def is_own_view(self) -> bool:
        """Whether this node has published the cached view, has not withdrawn it and still holds its lease."""
        return self._published_here and self._now() < self.own_view_until_seconds

    def age_seconds(self) -> float:
        """Returns the time since the master last confirmed the view; 0 on the master."""
        # This node's own view begins to age when its lease ends.
        since = self.own_view_until_seconds if self._published_here else self._confirmed_seconds
        return max(0.0, self._now() - since)

    # -- on the master

    def publish(self, view: ClusterView) -> bool:
        """Stores this node's own view and notifies the listeners; idempotent.

        Returns false, and stores nothing, if a higher epoch or another master of this epoch is known.
        """
        current = self.entry.view
        if current is not None and (
            view.epoch < current.epoch or (view.epoch == current.epoch and view.master != current.master)
        ):
            return False
        if self._published_here and view == current:
            return True
        revision = self.entry.revision + 1 if current and current.epoch == view.epoch else BARE_REVISION + 1
        self._published_here = True
        self._store_and_notify(view, revision)
        return True

    def withdraw(self) -> None:
        """Marks the view as no longer this node's own, and notifies the listeners if it was.

        The view stays cached, and ages, until a newer view comes.
        """
        if self._published_here:
            self._confirmed_seconds = min(self._now(), self.own_view_until_seconds)
            self._published_here = False
            self._notify_listeners()

    # -- from elsewhere

    def seed(self, epoch: int, master: str, why: str) -> None:
        """Stores an unconfirmed epoch and master, such as those restored at start-up, if the epoch is higher."""
        if epoch > self.entry.order[0]:
            self._confirmed_seconds = self._now() - UNCONFIRMED_SECONDS
            self._store_and_notify(ClusterView(epoch, master, why=why), BARE_REVISION)

    def offer(self, view: ClusterView | None, revision: int, age_seconds: float, source: str) -> bool:
        """Stores a peer's view and notifies the listeners if the view is newer, and returns whether it was stored.

        An equal view refreshes the age. Only a higher epoch replaces this node's own view; a higher revision makes this
        node publish its own view again.

        A view with an unlisted master is recorded as a refusal. So is a view with another master for the cached epoch,
        which also goes to ``on_conflict``.
        """
        if view is None:
            return False
        if view.master not in self._peers:
            self._refusals.record(source, "unknown-master", f"it names {view.master}, which is not listed")
            return False
        current = self.entry.view
        current_epoch = current.epoch if current is not None else 0
        if view.epoch < current_epoch:
            self._report_stale_view(view, revision, source, current_epoch)
            return False
        self._highest_epoch_by_peer[source] = max(view.epoch, self._highest_epoch_by_peer.get(source, 0))
        if current is None or view.epoch > current_epoch:
            self._published_here = False
            self._confirmed_seconds = self._now() - age_seconds
            self._store_and_notify(view, revision)
            return True
        if view.master != current.master:
            self._refusals.record(
                source,
                "epoch-conflict",
                f"it names {view.master} as the master in epoch {view.epoch}; here it is {current.master}",
            )
            self.on_conflict(view, source)
            return False
        if self._published_here:
            if revision > self.entry.revision:
                # Published before this daemon restarted: peers accept only a higher revision.
                self._store_and_notify(current, revision + 1)
            return False
        self._refresh_age(age_seconds)
        if revision <= self.entry.revision:
            return False
        self._store_and_notify(view, revision)
        return True

    async def wait_for_change(self, since: CachedView, seconds: float) -> CachedView:
        """Waits until the entry is no longer the object ``since``, and returns the current entry, also on timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self.entry is since:
                    await self._wake.wait()
        return self.entry

    def _report_stale_view(self, view: ClusterView, revision: int, source: str, current_epoch: int) -> None:
        """Records a refusal of a stale view, only if the peer claims to be the master or once reported a higher epoch."""
        claims_to_be_master = view.master == source and revision > BARE_REVISION
        if claims_to_be_master or view.epoch < self._highest_epoch_by_peer.get(source, 0):
            why = f"it offers epoch {view.epoch} with {view.master} as the master; epoch {current_epoch} is known here"
            self._refusals.record(source, "lower-epoch", why)

    def _refresh_age(self, age_seconds: float) -> None:
        """Records that the master confirmed the view ``age_seconds`` ago, unless a later confirmation is known."""
        self._confirmed_seconds = max(self._confirmed_seconds, self._now() - age_seconds)

    def _store_and_notify(self, view: ClusterView, revision: int) -> None:
        self.entry = CachedView(view, revision)
        # Each change sets its own event, so that none of the many waiters in ``wait_for_change`` has to clear it.
        wake = self._wake
        self._wake = asyncio.Event()
        wake.set()
        self._notify_listeners()

    def _notify_listeners(self) -> None:
        for listener in self.listeners:
            listener()
