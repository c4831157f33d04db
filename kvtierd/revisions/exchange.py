"""Passes revisions, failures and this host's report on to the peers, and collects theirs.

A node calls only once it holds a revision: each peer at once when it has news, and otherwise the more often the more it
depends on that peer.
"""

import asyncio
import dataclasses
import math
from collections.abc import Collection

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.tasks import BackgroundTasks, wait_for_event
from kvtierd.errors import ClusterError
from kvtierd.node.state import Node
from kvtierd.revisions.ledger import Ledger
from kvtierd.revisions.main_file import removes_peer
from kvtierd.revisions.model import HostReport, Offer

CALL_SECONDS = 5.0
AWAITED_SECONDS = 2.0  # between two calls to a peer that this host waits for
UNFINISHED_SECONDS = 5.0  # to one that has not finished, or does not answer
AT_REST_SECONDS = 10.0  # between two calls to any of the others
ABSENT_SECONDS = 15.0  # longer than a restart of a daemon takes


@dataclasses.dataclass(slots=True)
class _Peer:
    """What is known of one peer. The times are of CLOCK_BOOTTIME.

    Attributes:
        offer: Its last one.
        told: What it has last been told, without the revisions themselves.
        heard_seconds: When it last reported on the newest revision, or else was last heard of before that came.
        trouble: Why the last call has brought no such report.
    """

    heard_seconds: float
    offer: Offer | None = None
    told: Offer | None = None
    asked_seconds: float = -math.inf
    is_being_called: bool = False
    trouble: ClusterError | None = None


class RevisionExchange:
    """Keeps the ledgers of all nodes equal.

    Attributes:
        awaited: The peers that this host waits for; set by whoever waits.
        heard: Set whenever a peer has answered, called, or failed to answer.
    """

    def __init__(self, node: Node, ledger: Ledger) -> None:
        self.awaited: Collection[str] = ()
        self.heard = asyncio.Event()
        self.calls = BackgroundTasks()
        self._node = node
        self._ledger = ledger
        self._peers: dict[str, _Peer] = {}
        self._has_news = asyncio.Event()
        ledger.on_change(self._has_news.set)

    @property
    def names(self) -> list[str]:
        """All nodes, this one too."""
        return [peer.name for peer in self._node.membership.cluster.peers]

    def reports(self) -> dict[str, HostReport]:
        """Returns the last reports on the newest revision, or on the way back from it, by node."""
        own = self._ledger.report
        reports = {name: self._report_of(name) for name in self.names} | {self._node.name: own}
        return {name: r for name, r in reports.items() if r is not None and r.is_way_back == own.is_way_back}

    def absent(self) -> dict[str, ClusterError]:
        """Returns the peers that have not reported for long although they were asked, each with the cause."""
        oldest_seconds = boottime_seconds() - ABSENT_SECONDS
        causes = {}
        for name in self.names:
            peer = self._peers.get(name)
            if peer is None or peer.trouble is None:
                continue
            if peer.heard_seconds < oldest_seconds:
                causes[name] = peer.trouble
        return causes

    def settled_peers(self) -> list[str]:
        """Returns the peers that have seen the rollout of the newest revision end."""
        return [name for name in self._peers if (report := self._report_of(name)) and report.is_settled]

    def _report_of(self, name: str) -> HostReport | None:
        peer = self._peers.get(name)
        report = peer.offer.report if peer and peer.offer else None
        return report if report and report.revision_id == self._ledger.entry.signed.id else None

    async def answer(self, name: str, offer: Offer) -> Offer:
        """Takes a peer's offer, and returns this node's. Raises ``ClusterError``."""
        await self._accept(name, offer)
        self._record(name, offer)
        self._peer(name).told = self._ledger.offer(None)
        return self._ledger.offer(offer)

    async def run(self) -> None:
        """Calls each peer when it is due, until cancelled."""
        while True:
            self._has_news.clear()
            pause_seconds = AT_REST_SECONDS
            news = self._ledger.offer(None)
            for name in self._node.membership.network.links:
                peer = self._peer(name)
                if peer.is_being_called:
                    continue
                interval_seconds = self._interval_seconds(name) if peer.told == news else 0.0
                due_in_seconds = peer.asked_seconds + interval_seconds - boottime_seconds()
                if due_in_seconds <= 0:
                    peer.is_being_called = True
                    self.calls.start("exchange revisions", self._call(name, peer))
                else:
                    pause_seconds = min(pause_seconds, max(due_in_seconds, AWAITED_SECONDS / 4))
            await wait_for_event(self._has_news, pause_seconds)

    def _interval_seconds(self, name: str) -> float:
        peer = self._peer(name)
        if name in self.awaited:
            return AWAITED_SECONDS
        report = self._report_of(name)
        count = len(self._peers)
        if peer.trouble or report is None:
            return UNFINISHED_SECONDS
        # Each host tells its own news, so asking only finds one that has fallen silent or lost its state.
        return AT_REST_SECONDS * count if report.has_ended else max(UNFINISHED_SECONDS, count / 4)

    async def _call(self, name: str, peer: _Peer) -> None:
        """Exchanges offers with the peer, and once more if it turns out to lack the revision."""
        # Also if the call fails, which would else be repeated without a pause.
        peer.told = self._ledger.offer(None)
        try:
            offer = await self._exchange(name, self._ledger.offer(peer.offer))
            if self._ledger.offer(offer).signed:
                offer = await self._exchange(name, self._ledger.offer(offer))
            self._record(name, offer)
        except ClusterError as error:
            peer.trouble = error
        finally:
            peer.asked_seconds = boottime_seconds()
            peer.is_being_called = False
            self.heard.set()
            self._has_news.set()

    async def _exchange(self, name: str, own: Offer) -> Offer:
        link = self._node.membership.network.link(name)
        offer = Offer.decode(await link.exchange_revision(own.encode(), CALL_SECONDS))
        await self._accept(name, offer)
        return offer

    async def _accept(self, name: str, offer: Offer) -> None:
        """Takes no failure from a node that the revision removes, or a bad host could veto its own removal."""
        await self._ledger.accept(offer.model_copy(update={"failure": None}))
        revision = self._ledger.revision
        is_news = revision is not None and self._ledger.entry.failure is None
        if revision and offer.failure and is_news and not removes_peer(revision.content.text, name):
            await self._ledger.record_failure(offer.failure)

    def _record(self, name: str, offer: Offer) -> None:
        peer = self._peer(name)
        peer.offer = offer
        if self._ledger.revision is not None and self._report_of(name) is not None:
            peer.heard_seconds = boottime_seconds()
            peer.trouble = None
        else:
            peer.trouble = ClusterError(f"{name} holds another revision", code="revision.other")
        self.heard.set()

    def _peer(self, name: str) -> _Peer:
        if name not in self._peers:
            self._peers[name] = _Peer(self._last_contact_seconds(name))
        return self._peers[name]

    def _last_contact_seconds(self, name: str) -> float:
        """Returns when the peer last answered or called at all; the daemon's start if it never has."""
        network = self._node.membership.network
        link = network.links.get(name)
        if link is not None and link.last_contact_seconds is not None:
            return link.last_contact_seconds
        return boottime_seconds() - network.facts().uptime_seconds

    def restart_waiting(self) -> None:
        """Counts each peer's silence anew, for a revision that has just come."""
        for name, peer in self._peers.items():
            peer.heard_seconds = max(peer.heard_seconds, self._last_contact_seconds(name))
            peer.trouble = None
