"""Streams the cluster view to a follower, from the master or else from any peer.

One stream is open at a time. When it ends, the cached view ages and the next peer is tried: the master, then
voters, then the rest, each with its own back-off.
"""

import asyncio
import math
import random
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence

from kvtierd.base.backoff import backoff_seconds
from kvtierd.base.clock import boottime_seconds
from kvtierd.base.tasks import wait_for_event
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.link import OfferedView, PeerLink
from kvtierd.cluster.peers.transport import SILENCE_SECONDS
from kvtierd.errors import ClusterError

STREAM_SECONDS = 600.0  # then it is reopened; every call has a deadline
FIRST_BACKOFF_SECONDS = 0.2
MAX_BACKOFF_SECONDS = 10.0
NO_MASTER_SECONDS = 2.0  # as long as no master is known no peer is watched for longer
IDLE_SECONDS = 5.0  # polling interval when nothing wakes the loop


class ViewStream:
    """Keeps ``leader_cache`` up to date.

    Args:
        links: By name, all peers.
        first: Peers to turn to when the master cannot be reached: voters hear of a new one first.
        hint: The node that is probably the master, before any view says so; "" for none.

    Attributes:
        source: The peer whose stream is open; "" for none. A ``target`` becomes the source with its first message.
    """

    def __init__(
        self,
        links: Mapping[str, PeerLink],
        leader_cache: LeaderCache,
        *,
        first: Sequence[str] = (),
        hint: Callable[[], str] = lambda: "",
        now: Callable[[], float] = boottime_seconds,
        silence_seconds: float = SILENCE_SECONDS,
    ) -> None:
        self._links = links
        self._leader_cache = leader_cache
        # These stay in ``links`` when a reload changes it, because the voters change only with a restart.
        self._preferred_peers = [name for name in first if name in links]
        self._hint = hint
        self._now = now
        self._silence_seconds = silence_seconds
        self._failures: dict[str, int] = {}
        # A peer in ``_failed_seconds`` is always in ``_retry_seconds`` too. Removing it here ends its back-off.
        self._failed_seconds: dict[str, float] = {}
        self._retry_seconds: dict[str, float] = {}
        self._last_master = ""
        self._wake = asyncio.Event()
        self.source = ""
        leader_cache.listeners.append(self._wake.set)

    def wake(self) -> None:
        """Makes the loop reconsider at once which peer to watch."""
        self._wake.set()

    async def run(self) -> None:
        """Watches one peer at a time until cancelled, and idles while this node is the master."""
        while True:
            target = "" if self._leader_cache.is_own_view else self._choose_peer()
            if target:
                await self._watch_peer(target)
            else:
                await self._sleep_until_woken(self._seconds_until_retry())

    # -- whom to watch

    def _likely_master(self) -> str:
        """Returns the peer that the hint, or else the newest view, names as the master; "" if neither names a peer."""
        for name in (self._hint(), self._leader_cache.newest.master if self._leader_cache.newest else ""):
            if name in self._links:
                return name
        return ""

    def _choose_peer(self) -> str:
        """Returns a peer that is not in back-off: the master, else a random voter, else any; "" if there is none."""
        master = self._likely_master()
        if master and self._is_due(master):
            return master
        for group in (self._preferred_peers, list(self._links)):
            due = [name for name in group if name != master and self._is_due(name)]
            if due:
                return random.choice(due)
        return ""

    def _is_due(self, name: str) -> bool:
        """Returns whether the peer's back-off is over, or the peer has been in contact since the failure."""
        failed = self._failed_seconds.get(name)
        if failed is None or self._now() >= self._retry_seconds[name]:
            return True
        contact = self._links[name].last_contact_seconds
        return contact is not None and contact > failed

    def _seconds_until_retry(self) -> float:
        """Returns how long to sleep while no peer is watched: until the first back-off ends, at most ``IDLE_SECONDS``."""
        if self._leader_cache.is_own_view or not self._retry_seconds:
            return IDLE_SECONDS
        # Past retry times are never removed, so the lower bound is what prevents a busy loop.
        return min(IDLE_SECONDS, max(0.05, min(self._retry_seconds.values()) - self._now()))

    def _read_timeout_seconds(self, target: str) -> float:
        """Returns the read timeout for ``target``, capped at the next retry of the master."""
        master = self._likely_master()
        if master in {"", target} or self._is_due(master):
            return self._silence_seconds
        # A master that is not due has failed, so it has a retry time.
        return min(self._silence_seconds, max(0.0, self._retry_seconds[master] - self._now()))

    def _should_close_stream(self, target: str) -> bool:
        """Returns whether this node is the master, ``target`` was removed, or the master may be reachable instead."""
        if self._leader_cache.is_own_view or target not in self._links:
            return True
        master = self._likely_master()
        return master not in {"", target} and self._is_due(master)

    # -- watching

    async def _watch_peer(self, target: str) -> None:
        """Feeds the peer's views to the leader cache until the stream fails or should be closed.

        A peer that fails, falls silent or knows of no master gets a back-off.
        """
        stream = self._links[target].watch(STREAM_SECONDS * random.uniform(0.8, 1.0))
        # The read is a task of its own, so that this loop can wake without cancelling it, which would end the stream.
        reading = self._start_read(stream)
        opened_seconds = heard_seconds = self._now()
        try:
            while True:
                no_master = self._leader_cache.newest is None
                await self._sleep_until_woken(
                    min(self._read_timeout_seconds(target), NO_MASTER_SECONDS if no_master else math.inf)
                )
                if reading.done():
                    offer = reading.result()
                    heard_seconds = self._now()
                    self._record_success(target)
                    self._leader_cache.offer(offer.view, offer.revision, offer.age_seconds, target)
                    reading = self._start_read(stream)
                elif self._now() - heard_seconds >= self._silence_seconds:
                    # Even a view on which nothing changes comes every few seconds.
                    self._record_failure(target)
                    return
                elif no_master and self._now() - opened_seconds >= NO_MASTER_SECONDS:
                    self._record_failure(target)  # it knows of no master either; somebody else may
                    return
                if self._should_close_stream(target):
                    return
        except ClusterError:
            # A server ends a stream in good order when it stops, or when this node has opened newer ones.
            self._record_failure(target)
        finally:
            self.source = ""
            # The read must end first: a generator cannot be closed while it runs.
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)
            await stream.aclose()

    def _start_read(self, stream: AsyncGenerator[OfferedView]) -> asyncio.Task[OfferedView]:
        """Starts and returns a task that reads the stream's next view and then wakes the loop."""

        async def read_next_view() -> OfferedView:
            """Returns the stream's next view, or raises ``cluster.unreachable`` if the stream has ended."""
            try:
                return await anext(stream)
            except StopAsyncIteration:
                raise ClusterError("the stream was ended", code="cluster.unreachable") from None

        reading = asyncio.create_task(read_next_view())
        reading.add_done_callback(lambda _: self._wake.set())
        return reading

    async def _sleep_until_woken(self, seconds: float) -> None:
        """Waits for a wake-up, for at most ``seconds``, then ends the back-off of a newly known master."""
        await wait_for_event(self._wake, seconds)
        self._wake.clear()
        master = self._likely_master()
        if master != self._last_master:
            self._last_master = master
            self._failed_seconds.pop(master, None)  # a new master is tried without back-off

    def _record_success(self, target: str) -> None:
        """Makes the peer the ``source`` and resets its back-off."""
        self.source = target
        self._failures.pop(target, None)
        self._failed_seconds.pop(target, None)

    def _record_failure(self, target: str) -> None:
        """Counts the peer's failure and schedules a retry with exponential back-off and jitter."""
        failures = self._failures[target] = self._failures.get(target, 0) + 1
        backoff = backoff_seconds(failures, FIRST_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        self._failed_seconds[target] = self._now()
        self._retry_seconds[target] = self._now() + backoff * random.uniform(0.5, 1.0)
