"""Mode lease: runs the election state machine against the clock, the disk and the network.

One task feeds the elector a message or a tick and executes all effects before the next input, so state is persisted
before anything that depends on it. After a failed write the elector is discarded, because it assumes that the write
succeeded. The node then reports why it does not vote, and rejoins as a restarted voter when the disk works again.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

import structlog

from kvtierd.base.clock import boottime_seconds, unix_seconds
from kvtierd.base.tasks import Background
from kvtierd.cluster.coordinators.following import Following
from kvtierd.cluster.coordinators.observer import cannot_promote_error
from kvtierd.cluster.coordinators.outbox import Outbox
from kvtierd.cluster.coordinators.successor import check_successor, wait_until_old_enough
from kvtierd.cluster.election.config import ElectorConfig
from kvtierd.cluster.election.elector import Elector
from kvtierd.cluster.election.epoch_store import EpochStore
from kvtierd.cluster.election.messages import (
    AnyMessage,
    Effect,
    EpochRaised,
    EpochState,
    HeldLease,
    LeaseGained,
    LeaseLost,
    LeaseRenewed,
    Persist,
    Send,
)
from kvtierd.cluster.election.view import Role
from kvtierd.cluster.leadership import ClusterView, LeadershipState, NodeRole, PeerContact
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.settings import ClusterSettings

MAX_INBOX = 256  # messages that wait for the disk; more are refused
MAX_WAIT_SECONDS = 0.5  # bounds the delay in noticing that the host was suspended
RETRY_SECONDS = 2.0
HAND_OVER_SECONDS = 2.0
SLOW_DISK_SECONDS = 1.0

T = TypeVar("T")

_log = structlog.get_logger(__name__)


@dataclasses.dataclass(frozen=True, slots=True)
class _Envelope:
    """A message, and the future for its replies if the sender waits for them."""

    message: AnyMessage
    answers: asyncio.Future[Sequence[AnyMessage]] | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class _Resign:
    """An operator's switchover."""

    to: str
    done: asyncio.Future[None]


@dataclasses.dataclass(frozen=True, slots=True)
class _Term:
    """A lease that is held."""

    epoch: int
    until_seconds: float
    serve_after_seconds: float


class LeaseCoordinator:
    """Mode lease, for voters.

    Args:
        config: What all voters agree on; ``elector_config`` makes it from the settings.
        network: This node's; the caller runs it.
        store: The voter's file.
        following: Whom to follow while somebody else is the master, and the fence.
        witness: It votes and never becomes the master.
        held: A lease that the guard of this boot still enforces for a MetaService that runs on.
        random_source: Numbers from 0 to 1, for tests.
    """

    mode = "lease"

    def __init__(
        self,
        config: ElectorConfig,
        network: PeerNetwork,
        store: EpochStore,
        following: Following,
        *,
        witness: bool = False,
        held: HeldLease | None = None,
        now: Callable[[], float] = boottime_seconds,
        random_source: Iterator[float] | None = None,
    ) -> None:
        self._config = config
        self._network = network
        self._store = store
        self._following = following
        self._witness = witness
        self._held = held
        self._now = now
        # The iterator is endless, because ``random`` never returns its sentinel, -1.0.
        self._random_source = random_source or iter(random.SystemRandom().random, -1.0)
        self._eligible = not witness
        self._why_ineligible = "a witness only votes" if witness else ""
        self._elector: Elector | None = None
        self._problem = "this voter has not started yet"
        # After a failure, ``_begin`` proves that the disk is writable before it creates an elector.
        self._failed = False
        # Set by a tick, so that a waiting message goes next even if another tick is due.
        self._ticked = False
        self._extension_due = False
        # ``_term`` is the lease that ``leadership`` reports; it outlasts a discarded elector. ``_held`` only carries
        # a lease to the next elector: ``_drop`` sets it, and ``_begin`` uses it up.
        self._term: _Term | None = None
        self._why_lost = ""
        # A queued item's future is settled by ``_do``, or by ``_drop`` if the elector goes first.
        self._inbox: asyncio.Queue[_Envelope | _Resign] = asyncio.Queue(MAX_INBOX)
        self._outbox = Outbox(
            network, max(0.5, config.lease_seconds / 3), lambda answer: self._post(_Envelope(answer))
        )
        self._heartbeats = Background()
        # One thread only: a write outlives a cancelled ``run``, and must end before the next elector reads the file.
        self._disk = concurrent.futures.ThreadPoolExecutor(1, "epoch file")
        self._changed: Callable[[LeadershipState], None] = lambda leadership: None
        self._notified: LeadershipState | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None
        network.handlers.elect = self.receive

    # -- the coordinator

    @property
    def leadership(self) -> LeadershipState:
        """The current state. An expired lease counts as lost even before the elector notices."""
        term = self._term
        problem = self._problem
        if term is not None and self._now() < term.until_seconds:
            if self._elector is None:
                return LeadershipState(NodeRole.UNKNOWN, term.epoch, "", problem, term.until_seconds)
            return LeadershipState(
                NodeRole.MASTER,
                term.epoch,
                self._config.node,
                problem or "a majority of the voters has granted the lease",
                term.until_seconds,
                term.serve_after_seconds,
            )
        if term is not None:  # always report the expiry, whatever else is wrong
            why = "the lease has run out" + (f"; {problem}" if problem else "")
            return LeadershipState(NodeRole.FOLLOWER, term.epoch, "", why)
        problem = problem or self._following.problem
        if problem or self._elector is None:
            return LeadershipState(NodeRole.UNKNOWN, why=problem)
        view = self._following.view
        if view is not None and view.master != self._config.node:
            return LeadershipState(
                NodeRole.FOLLOWER, view.epoch, view.master, f"{view.master} is the master: {view.why}"
            )
        why = self._why_lost or self._elector.view(self._now()).why or "no voter has won an election yet"
        return LeadershipState(NodeRole.FOLLOWER, view.epoch if view is not None else 0, "", why)

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        self._changed = changed
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._drive())
                tasks.create_task(self._following.run(self._notify))
        finally:
            if self._expiry_timer is not None:
                self._expiry_timer.cancel()
                self._expiry_timer = None
            self._outbox.cancel()
            self._heartbeats.cancel()

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """Sets whether this node may become the master (a witness never may). A held lease is kept."""
        if self._witness:
            return
        self._eligible = eligible
        self._why_ineligible = why
        if self._elector is not None:
            self._elector.set_eligible(eligible, why)

    def peers(self) -> tuple[PeerContact, ...]:
        refusals: dict[str, str] = {}
        if (
            self._elector is not None and not self.leadership.master
        ):  # otherwise the refusals are from an earlier campaign
            refusals = self._elector.view(self._now()).refusals
        contacts = (self._network.contact(name) for name in self._config.others)
        return tuple(
            dataclasses.replace(contact, problem=contact.problem or refusals.get(contact.name, ""))
            for contact in contacts
        )

    async def hand_over(self, to: str) -> None:
        """Releases the lease in favour of another voter; returns when the voters have been told.

        Raises:
            ClusterError: ``cluster.not-master``, ``cluster.no-such-node``, ``cluster.unreachable``; nothing was given up.
        """
        if self.leadership.role != NodeRole.MASTER:
            raise ClusterError(
                f"{self._config.node} is not the master, so it has nothing to hand over",
                code="cluster.not-master",
            )
        await check_successor(self._network, self._config.others, to, self._config.promise_seconds)
        resign = _Resign(to, asyncio.get_running_loop().create_future())
        self._post(resign)
        await resign.done
        await self._outbox.settle(HAND_OVER_SECONDS)

    async def wait_for_successor(self, to: str) -> None:
        """Returns when ``hand_over`` would accept this voter, or raises the ``ClusterError`` of its refusal."""
        await wait_until_old_enough(self._network, to, self._config.promise_seconds)
        await check_successor(self._network, self._config.others, to, self._config.promise_seconds)

    def seconds_until_electable(self, master: str) -> float:
        """How long it takes until ``master`` can hand over to this node; 0 if it can now.

        A voter that has just started stays silent for as long as its last promise may run. That is up to a minute if
        a master had extended its lease. And only a voter that backs ``master`` acts on the release of its lease.
        """
        config = self._config
        # The master refuses a younger node, in ``check_successor``.
        young_seconds = max(0.0, config.promise_seconds - self._network.facts().uptime_seconds)
        if self._elector is None:
            return young_seconds
        voter = self._elector.voter
        if voter.state is not None and voter.state.granted_to == master:
            return young_seconds
        silent_seconds = max(young_seconds, voter.promise_until_seconds - self._now())
        return silent_seconds + config.renew_seconds

    def extend_lease(self) -> None:
        """Asks for the longest lease, before a planned stop; the leadership state shows when a majority has granted it."""
        self._extension_due = True

    async def promote(self) -> None:
        """Raises ``cluster.elects``."""
        raise cannot_promote_error()

    async def close(self) -> None:
        """Stops the disk thread. Cancel ``run`` first."""
        self._disk.shutdown(wait=False, cancel_futures=True)
        await asyncio.sleep(0)

    async def receive(self, message: AnyMessage) -> Sequence[AnyMessage]:
        """Handles a peer's message and returns the replies.

        Raises:
            ClusterError: This node does not vote at present.
        """
        answers: asyncio.Future[Sequence[AnyMessage]] = asyncio.get_running_loop().create_future()
        self._post(_Envelope(message, answers))
        return await answers

    # -- the task

    async def _drive(self) -> None:
        """Ends only when it is cancelled: whatever keeps this node from voting is in the leadership state."""
        while True:
            if self._elector is None:
                await self._begin()
                continue
            item = await self._next(self._elector)
            try:
                await self._do(self._elector, item)
            except KvtierError as error:
                self._discard_elector(error)
            except asyncio.CancelledError:
                # The effects may be partly applied, so the next run creates a new elector.
                self._drop("it has been stopped")
                raise
            except Exception as error:
                self._discard_elector(ClusterError(f"internal error: {type(error).__name__}: {error}"))
                raise

    async def _begin(self) -> None:
        """Creates an elector from the persisted state, or waits before the next attempt."""
        try:
            state = await self._on_disk(self._read_back if self._failed else self._store.load)
        except KvtierError as error:
            self._report_problem(f"this voter does not vote: {error.one_line()}")
            await asyncio.sleep(RETRY_SECONDS)
            return
        now = self._now()
        held = self._held
        self._held = None
        elector = Elector(
            self._config, state, booted_at_seconds=now, random_source=self._random_source, held=held
        )
        elector.set_eligible(self._eligible, self._why_ineligible)
        self._elector = elector
        self._failed = False
        self._problem = ""
        if held is not None and elector.view(now).role == Role.MASTER:
            # The MetaService is already running, unless this process is still waiting out the kill margin.
            serve_after = self._term.serve_after_seconds if self._term is not None else 0.0
            self._term = _Term(held.epoch, held.until_seconds, serve_after)
            self._arm()
            self._notify()
            self._publish("it resumed its lease after a restart of kvtierd")
        self._notify()

    def _read_back(self) -> EpochState | None:
        """Loads and rewrites the state: a readable disk may still not be writable."""
        state = self._store.load()
        if state is not None:
            self._store.save(state)
        return state

    async def _next(self, elector: Elector) -> _Envelope | _Resign | None:
        """The next message, or ``None`` for a tick. They alternate so that neither starves."""
        wait_seconds = min(elector.next_wake_seconds() - self._now(), MAX_WAIT_SECONDS)
        if not self._inbox.empty() and (wait_seconds > 0 or self._ticked):
            self._ticked = False
            return self._inbox.get_nowait()
        if wait_seconds > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_seconds):
                    return await self._inbox.get()
        self._ticked = True
        return None

    async def _do(self, elector: Elector, item: _Envelope | _Resign | None) -> None:
        now = self._now()
        if item is None:
            await self._execute(elector.tick(now))
        elif isinstance(item, _Resign):
            try:
                effects = elector.resign(now, item.to)
            except ClusterError as error:
                _settle(item.done, error)
            else:
                try:
                    await self._execute(effects)
                finally:
                    _settle(item.done, None)
        elif item.answers is None:
            await self._execute(elector.step(item.message, now))
        else:
            answers: list[AnyMessage] = []
            try:
                await self._execute(elector.step(item.message, now), item.message.sender, answers)
            finally:
                # After a failed write the list lacks the vote, because ``Persist`` precedes its ``Send``.
                _settle(item.answers, answers)
        if self._extension_due:
            self._extension_due = False
            await self._execute(elector.extend_lease(self._now()))
        self._network.set_hint(elector.view(self._now()).master)

    async def _execute(
        self, effects: Sequence[Effect], sender: str = "", answers: list[AnyMessage] | None = None
    ) -> None:
        """Executes the effects in order. Messages to the waiting ``sender`` are appended to ``answers``."""
        for effect in effects:
            if isinstance(effect, Send):
                if answers is not None and effect.to == sender:
                    answers.append(effect.message)
                else:
                    self._outbox.send(effect.to, effect.message)
            elif isinstance(effect, Persist):
                await self._on_disk(lambda state=effect.state: self._store.save(state))  # type: ignore[misc]
            elif isinstance(effect, LeaseLost):
                self._lost(effect)
            else:
                self._record_lease(effect)

    def _record_lease(self, effect: LeaseGained | LeaseRenewed | EpochRaised) -> None:
        before = self._term
        if isinstance(effect, LeaseGained):
            self._term = _Term(effect.epoch, effect.until_seconds, effect.serve_after_seconds)
        else:
            serve_after = before.serve_after_seconds if before is not None else 0.0
            self._term = _Term(effect.epoch, effect.until_seconds, serve_after)
        self._why_lost = ""
        self._arm()
        # The daemon, which arms the guard, hears of the lease before the peers do.
        self._notify()
        if not isinstance(effect, LeaseRenewed) and self._now() < effect.until_seconds:
            raised = isinstance(effect, EpochRaised)
            self._publish("elected" if not raised else "elected; it has moved on to a later epoch")

    def _lost(self, effect: LeaseLost) -> None:
        self._term = None
        self._why_lost = f"its term has ended: {effect.why}"
        self._network.leader_cache.withdraw()
        self._notify()

    def _arm(self) -> None:
        """Sets the lease expiry timer, and limits the validity of this node's published view to the lease."""
        if self._term is not None:
            self._network.leader_cache.mine_until_seconds = self._term.until_seconds
        if self._expiry_timer is None and self._term is not None:
            left_seconds = max(0.0, self._term.until_seconds - self._now())
            self._expiry_timer = asyncio.get_running_loop().call_later(left_seconds, self._on_expiry_timer)

    def _on_expiry_timer(self) -> None:
        """Detects expiry even while the main task waits for the disk; re-arms after a renewal."""
        self._expiry_timer = None
        if self._term is None:
            return
        if self._now() < self._term.until_seconds:
            self._arm()
            return
        self._network.leader_cache.withdraw()
        self._notify()

    def _discard_elector(self, error: KvtierError) -> None:
        """Discards an elector whose state was not persisted. A held lease runs out without renewal."""
        _log.error("this voter stops voting", why=str(error))
        self._drop(error.one_line())
        self._failed = True
        self._report_problem(f"this voter does not vote: {error.one_line()}")

    def _drop(self, why: str) -> None:
        self._elector = None
        # Without an elector ``_post`` refuses, so nobody is left waiting once the inbox is emptied.
        while not self._inbox.empty():
            item = self._inbox.get_nowait()
            _settle(item.done if isinstance(item, _Resign) else item.answers, _no_vote(why))
        if self._term is not None:
            self._held = HeldLease(self._term.epoch, self._term.until_seconds)

    # -- helpers

    def _post(self, item: _Envelope | _Resign) -> None:
        if self._elector is None:
            raise _no_vote(self._problem)
        try:
            self._inbox.put_nowait(item)
        except asyncio.QueueFull:
            raise _no_vote("its disk is too slow for what it is asked") from None

    async def _on_disk(self, work: Callable[[], T]) -> T:
        """Runs ``work`` in the single disk thread."""
        working = asyncio.get_running_loop().run_in_executor(self._disk, work)
        started = self._now()
        while not working.done():
            await asyncio.wait((working,), timeout=SLOW_DISK_SECONDS)
            if not working.done():
                slow = self._now() - started
                self._report_problem(
                    f"this voter does not vote: {self._store.path} takes {slow:.0f} s to be written"
                )
        if self._elector is not None:
            self._problem = ""
        return working.result()

    def _publish(self, why: str) -> None:
        """Announces epoch and master at once; the daemon publishes the full view when it serves."""
        term = self._term
        network = self._network
        # Both callers have just set the term, with no await since.
        assert term is not None
        view = ClusterView(term.epoch, self._config.node, since_unix_seconds=unix_seconds(), why=why)
        current = network.leader_cache.newest
        if current is not None and network.leader_cache.mine:
            view = dataclasses.replace(current, epoch=term.epoch)
        published = network.leader_cache.publish(view)
        if not published:
            _log.error("a later epoch than this node's own is known", known=current, own=view)
        self._heartbeats.start("announcing the new master", network.send_heartbeats(self._config.others))

    def _report_problem(self, problem: str) -> None:
        self._problem = problem
        self._notify()

    def _notify(self) -> None:
        leadership = self.leadership
        if leadership != self._notified:
            self._notified = self._network.leadership = leadership
            self._changed(leadership)


def _settle(future: asyncio.Future[Any] | None, result: object) -> None:
    # A future is done already if the caller that waited for it was cancelled.
    if future is None or future.done():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)


def _no_vote(why: str) -> ClusterError:
    return ClusterError(f"this voter does not vote at present: {why}", code="cluster.no-vote")


def elector_config(settings: ClusterSettings, node: str) -> ElectorConfig:
    """What the settings say about elections.

    Raises:
        ClusterError: They are not safe, or this node is no voter.
    """
    return ElectorConfig(settings.name, node, settings.voters, settings.lease)
