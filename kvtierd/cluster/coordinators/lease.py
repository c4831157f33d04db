"""Mode lease: runs the election state machine against the clock, the disk and the network.

One task feeds the elector a message or a tick and executes all effects before the next input, so state is persisted
before anything that depends on it. After a failed write the elector is discarded, because it assumes that the write
succeeded. The node then reports why it does not vote, and rejoins as a restarted voter when the disk works again.
"""

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import structlog

from kvtierd.base.clock import boottime_seconds, unix_seconds
from kvtierd.base.tasks import BackgroundTasks, spawn, suppress_and_log
from kvtierd.cluster.coordinators.master_tracker import MasterTracker
from kvtierd.cluster.coordinators.observer import cannot_promote_error
from kvtierd.cluster.coordinators.successor import check_successor, wait_for_minimum_uptime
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
from kvtierd.cluster.election.view import ElectionRole
from kvtierd.cluster.leadership import ClusterView, LeadershipState, NodeRole, not_master_error
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.settings import ClusterSettings

MAX_INBOX = 256  # messages that wait for the disk; more are refused
MAX_WAIT_SECONDS = 0.5  # bounds the delay in noticing that the host was suspended
RETRY_SECONDS = 2.0
HAND_OVER_SECONDS = 2.0
SLOW_DISK_SECONDS = 1.0


_log = structlog.get_logger(__name__)

MAX_SENDS = 8  # unanswered, per voter; further messages are dropped, which the protocol tolerates


@dataclasses.dataclass(frozen=True, slots=True)
class _Envelope:
    """A message, and the future for its replies if the sender waits for them."""

    message: AnyMessage
    answers: asyncio.Future[Sequence[AnyMessage]] | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class _ResignRequest:
    """A queued request to release the lease for an operator's switchover."""

    to: str
    done: asyncio.Future[None]


@dataclasses.dataclass(frozen=True, slots=True)
class _LeaseTerm:
    """The epoch and the times of the lease that this node holds."""

    epoch: int
    until_seconds: float
    serve_after_seconds: float


class LeaseCoordinator:
    """The coordinator of a voter in mode lease.

    Args:
        config: What all voters agree on; ``elector_config`` makes it from the settings.
        network: This node's peer network; the caller runs it.
        store: The voter's file.
        following: Tracks the master while another node has that role, and applies the epoch fence.
        witness: This node votes and never becomes the master.
        held: A lease that the guard of this boot still enforces for a MetaService that runs on.
        random_source: Numbers from 0 to 1, for tests.
    """

    mode = "lease"

    def __init__(
        self,
        config: ElectorConfig,
        network: PeerNetwork,
        store: EpochStore,
        following: MasterTracker,
        *,
        witness: bool = False,
        held: HeldLease | None = None,
        now: Callable[[], float] = boottime_seconds,
        random_source: Iterator[float] | None = None,
    ) -> None:
        self._config = config
        self._network = network
        self._store = store
        self._master_tracker = following
        self._witness = witness
        self._held = held
        self._now = now
        # The iterator is endless, because ``random`` never returns its sentinel, -1.0.
        self._random_source = random_source or iter(random.SystemRandom().random, -1.0)
        self._eligible = not witness
        self._why_ineligible = "a witness only votes" if witness else ""
        self._elector: Elector | None = None
        self._problem = "this voter has not started yet"
        # After a failure, ``_create_elector`` proves that the disk is writable before it creates an elector.
        self._failed = False
        # Set by a tick, so that a waiting message goes next even if another tick is due.
        self._ticked = False
        self._extension_due = False
        # ``_term`` is the lease that ``leadership`` reports; it outlasts a discarded elector. ``_held`` only carries
        # a lease to the next elector: ``_drop_elector`` sets it, and ``_create_elector`` uses it up.
        self._term: _LeaseTerm | None = None
        self._why_lost = ""
        # A queued item's future is settled by ``_process_input``, or by ``_drop_elector`` if the elector goes first.
        self._inbox: asyncio.Queue[_Envelope | _ResignRequest] = asyncio.Queue(MAX_INBOX)
        self._outbox = Outbox(
            network, max(0.5, config.lease_seconds / 3), lambda answer: self._enqueue(_Envelope(answer))
        )
        self._heartbeats = BackgroundTasks()
        # One thread only: a write outlives a cancelled ``run``, and must end before the next elector reads the file.
        self._disk_executor = concurrent.futures.ThreadPoolExecutor(1, "epoch file")
        self._on_change: Callable[[LeadershipState], None] = lambda leadership: None
        self._last_notified: LeadershipState | None = None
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
        problem = problem or self._master_tracker.problem
        if problem or self._elector is None:
            return LeadershipState(NodeRole.UNKNOWN, why=problem)
        view = self._master_tracker.view
        if view is not None and view.master != self._config.node:
            return LeadershipState(NodeRole.FOLLOWER, view.epoch, view.master, view.why)
        why = self._why_lost or self._elector.view(self._now()).why or "no voter has won an election yet"
        return LeadershipState(NodeRole.FOLLOWER, view.epoch if view is not None else 0, "", why)

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        """Takes part in elections and follows the master until cancelled; calls ``changed`` with each new state."""
        self._on_change = changed
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._run_elector())
                tasks.create_task(self._master_tracker.run(self._notify_if_changed))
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

    async def hand_over(self, to: str) -> None:
        """Releases the lease in favour of another voter, and waits up to ``HAND_OVER_SECONDS`` to tell the voters.

        Does not wait for that voter's election.

        Raises:
            ClusterError: ``cluster.not-master``, ``cluster.no-such-node``, ``cluster.unreachable``; nothing was given up.
        """
        if self.leadership.role != NodeRole.MASTER:
            raise not_master_error(self._config.node)
        await check_successor(self._network, self._config.others, to, self._config.promise_seconds)
        resign = _ResignRequest(to, asyncio.get_running_loop().create_future())
        self._enqueue(resign)
        await resign.done
        await self._outbox.flush(HAND_OVER_SECONDS)

    async def wait_for_successor(self, to: str) -> None:
        """Checks that ``hand_over`` would accept this voter, and raises the ``ClusterError`` of a refusal.

        Waits only for a voter whose minimum uptime is a few seconds away.
        """
        await wait_for_minimum_uptime(self._network, to, self._config.promise_seconds)
        await check_successor(self._network, self._config.others, to, self._config.promise_seconds)

    def seconds_until_electable(self, master: str) -> float:
        """Returns the time until ``master`` can hand over to this node; 0 if that is possible now.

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
        """Schedules a request for the longest lease, before a planned stop.

        The leadership state shows when a majority has granted the request.
        """
        self._extension_due = True

    async def promote(self) -> None:
        """Raises ``cluster.elects``."""
        raise cannot_promote_error()

    async def close(self) -> None:
        """Stops the disk thread. Cancel ``run`` first."""
        self._disk_executor.shutdown(wait=False, cancel_futures=True)
        await asyncio.sleep(0)

    async def receive(self, message: AnyMessage) -> Sequence[AnyMessage]:
        """Queues a peer's message for the elector, and returns the replies once any vote is on disk.

        Raises:
            ClusterError: This node does not vote at present.
        """
        answers: asyncio.Future[Sequence[AnyMessage]] = asyncio.get_running_loop().create_future()
        self._enqueue(_Envelope(message, answers))
        return await answers

    # -- the task

    async def _run_elector(self) -> None:
        """Feeds the elector messages and ticks until cancelled, and replaces the elector after a ``KvtierError``.

        Any other exception discards the elector and is raised.

        Whatever keeps this node from voting is reported in the leadership state.
        """
        while True:
            if self._elector is None:
                await self._create_elector()
                continue
            item = await self._wait_for_input(self._elector)
            try:
                await self._process_input(self._elector, item)
            except KvtierError as error:
                self._on_elector_failure(error)
            except asyncio.CancelledError:
                # The effects may be partly applied, so the next run creates a new elector.
                self._drop_elector("it has been stopped")
                raise
            except Exception as error:
                self._on_elector_failure(ClusterError(f"internal error: {type(error).__name__}: {error}"))
                raise

    async def _create_elector(self) -> None:
        """Creates an elector from the persisted state, and resumes and announces a lease that is still held.

        If the epoch file is unusable, reports the problem and sleeps before the next attempt.
        """
        try:
            state = await self._run_in_disk_thread(
                self._load_and_rewrite_state if self._failed else self._store.load
            )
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
        if held is not None and elector.view(now).role == ElectionRole.MASTER:
            # The MetaService is already running, unless this process is still waiting out the kill margin.
            serve_after = self._term.serve_after_seconds if self._term is not None else 0.0
            self._term = _LeaseTerm(held.epoch, held.until_seconds, serve_after)
            self._arm_expiry_timer()
            self._notify_if_changed()
            self._announce_term("it resumed its lease after a restart of kvtierd")
        self._notify_if_changed()

    def _load_and_rewrite_state(self) -> EpochState | None:
        """Loads, rewrites and returns the state (``None``: no file), since a readable disk may not be writable."""
        state = self._store.load()
        if state is not None:
            self._store.save(state)
        return state

    async def _wait_for_input(self, elector: Elector) -> _Envelope | _ResignRequest | None:
        """Returns the next inbox item, or ``None`` when it is time for a tick. They alternate so that neither starves."""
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

    async def _process_input(self, elector: Elector, item: _Envelope | _ResignRequest | None) -> None:
        """Feeds one item (``None``: a tick) to the elector, executes the effects and resolves the item's future.

        Then requests a scheduled lease extension and tells the network the likely master.
        """
        now = self._now()
        if item is None:
            await self._execute_effects(elector.tick(now))
        elif isinstance(item, _ResignRequest):
            try:
                effects = elector.resign(now, item.to)
            except ClusterError as error:
                _resolve_future(item.done, error)
            else:
                try:
                    await self._execute_effects(effects)
                finally:
                    _resolve_future(item.done, None)
        elif item.answers is None:
            await self._execute_effects(elector.step(item.message, now))
        else:
            answers: list[AnyMessage] = []
            try:
                await self._execute_effects(elector.step(item.message, now), item.message.sender, answers)
            finally:
                # After a failed write the list lacks the vote, because ``Persist`` precedes its ``Send``.
                _resolve_future(item.answers, answers)
        if self._extension_due:
            self._extension_due = False
            await self._execute_effects(elector.extend_lease(self._now()))
        self._network.set_master_hint(elector.view(self._now()).master)

    async def _execute_effects(
        self, effects: Sequence[Effect], sender: str = "", answers: list[AnyMessage] | None = None
    ) -> None:
        """Sends messages, writes the epoch file, and records a gained or lost lease, in the order of the effects.

        Messages to the waiting ``sender`` are appended to ``answers`` instead.
        """
        for effect in effects:
            if isinstance(effect, Send):
                if answers is not None and effect.to == sender:
                    answers.append(effect.message)
                else:
                    self._outbox.send(effect.to, effect.message)
            elif isinstance(effect, Persist):
                await self._run_in_disk_thread(lambda state=effect.state: self._store.save(state))  # type: ignore[misc]
            elif isinstance(effect, LeaseLost):
                self._on_lease_lost(effect)
            else:
                self._record_lease(effect)

    def _record_lease(self, effect: LeaseGained | LeaseRenewed | EpochRaised) -> None:
        """Stores the term, arms its expiry and notifies the daemon; a new epoch is also announced to the voters."""
        before = self._term
        if isinstance(effect, LeaseGained):
            self._term = _LeaseTerm(effect.epoch, effect.until_seconds, effect.serve_after_seconds)
        else:
            serve_after = before.serve_after_seconds if before is not None else 0.0
            self._term = _LeaseTerm(effect.epoch, effect.until_seconds, serve_after)
        self._why_lost = ""
        self._arm_expiry_timer()
        # The daemon, which arms the guard, hears of the lease before the peers do.
        self._notify_if_changed()
        if not isinstance(effect, LeaseRenewed) and self._now() < effect.until_seconds:
            raised = isinstance(effect, EpochRaised)
            self._announce_term("elected" if not raised else "elected; it has moved on to a later epoch")

    def _on_lease_lost(self, effect: LeaseLost) -> None:
        """Clears the term, withdraws this node's view and notifies the daemon."""
        self._term = None
        self._why_lost = f"its term has ended: {effect.why}"
        self._network.leader_cache.withdraw()
        self._notify_if_changed()

    def _arm_expiry_timer(self) -> None:
        """Sets the lease expiry timer, and limits the validity of this node's published view to the lease."""
        if self._term is not None:
            self._network.leader_cache.own_view_until_seconds = self._term.until_seconds
        if self._expiry_timer is None and self._term is not None:
            left_seconds = max(0.0, self._term.until_seconds - self._now())
            self._expiry_timer = asyncio.get_running_loop().call_later(left_seconds, self._on_expiry_timer)

    def _on_expiry_timer(self) -> None:
        """Withdraws this node's view and notifies the daemon if the lease has expired; re-arms after a renewal.

        The timer detects expiry even while the main task waits for the disk.
        """
        self._expiry_timer = None
        if self._term is None:
            return
        if self._now() < self._term.until_seconds:
            self._arm_expiry_timer()
            return
        self._network.leader_cache.withdraw()
        self._notify_if_changed()

    def _on_elector_failure(self, error: KvtierError) -> None:
        """Discards an elector whose state was not persisted, and logs and reports the error.

        A held lease runs out without renewal.
        """
        _log.error("this voter stops voting", why=str(error))
        self._drop_elector(error.one_line())
        self._failed = True
        self._report_problem(f"this voter does not vote: {error.one_line()}")

    def _drop_elector(self, why: str) -> None:
        """Discards the elector, fails all queued requests and keeps a held lease for the next elector."""
        self._elector = None
        # Without an elector ``_enqueue`` refuses, so nobody is left waiting once the inbox is emptied.
        while not self._inbox.empty():
            item = self._inbox.get_nowait()
            _resolve_future(
                item.done if isinstance(item, _ResignRequest) else item.answers, _no_vote_error(why)
            )
        if self._term is not None:
            self._held = HeldLease(self._term.epoch, self._term.until_seconds)

    # -- helpers

    def _enqueue(self, item: _Envelope | _ResignRequest) -> None:
        """Puts the item into the inbox. Raises ``cluster.no-vote`` if there is no elector or the inbox is full."""
        if self._elector is None:
            raise _no_vote_error(self._problem)
        try:
            self._inbox.put_nowait(item)
        except asyncio.QueueFull:
            raise _no_vote_error("its disk is too slow for what it is asked") from None

    async def _run_in_disk_thread[T](self, work: Callable[[], T]) -> T:
        """Runs ``work`` in the single disk thread and returns its result; reports a problem while the disk is slow."""
        working = asyncio.get_running_loop().run_in_executor(self._disk_executor, work)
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

    def _announce_term(self, why: str) -> None:
        """Announces epoch and master to the voters at once; the daemon publishes the full view when it serves."""
        term = self._term
        network = self._network
        # Both callers have just set the term, with no await since.
        assert term is not None
        view = ClusterView(term.epoch, self._config.node, since_unix_seconds=unix_seconds(), why=why)
        current = network.leader_cache.newest
        if current is not None and network.leader_cache.is_own_view:
            view = dataclasses.replace(current, epoch=term.epoch)
        published = network.leader_cache.publish(view)
        if not published:
            _log.error("a later epoch than this node's own is known", known=current, own=view)
        self._heartbeats.start("announcing the new master", network.send_heartbeats(self._config.others))

    def _report_problem(self, problem: str) -> None:
        """Puts the problem into the leadership state and notifies the daemon."""
        self._problem = problem
        self._notify_if_changed()

    def _notify_if_changed(self) -> None:
        """Passes the leadership state to the network and to the daemon's callback, if it has changed."""
        leadership = self.leadership
        if leadership != self._last_notified:
            self._last_notified = self._network.leadership = leadership
            self._on_change(leadership)


def _resolve_future(future: asyncio.Future[Any] | None, result: object) -> None:
    """Completes a pending future with ``result``, or fails it if ``result`` is an exception."""
    # A future is done already if the caller that waited for it was cancelled.
    if future is None or future.done():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)


def _no_vote_error(why: str) -> ClusterError:
    return ClusterError(f"this voter does not vote at present: {why}", code="cluster.no-vote")


def elector_config(settings: ClusterSettings, node: str) -> ElectorConfig:
    """Returns this node's election parameters from the settings.

    Raises:
        ClusterError: They are not safe, or this node is no voter.
    """
    return ElectorConfig(settings.name, node, settings.voters, settings.lease)


# -- Sends election messages, one task each, with a bounded number in flight per voter.


class Outbox:
    """Sends messages to voters and passes their replies to a callback.

    Args:
        answered: Takes each answer; may raise ``ClusterError`` when it is not wanted any more.
    """

    def __init__(
        self, network: PeerNetwork, timeout_seconds: float, answered: Callable[[AnyMessage], None]
    ) -> None:
        self._network = network
        self._timeout_seconds = timeout_seconds
        self._on_answer = answered
        # The receiver of each task in flight. A task is removed by a callback of the loop, never during ``cancel``.
        self._sends: dict[asyncio.Task[None], str] = {}

    def send(self, to: str, message: AnyMessage) -> None:
        """Sends the message in the background, or drops it if ``MAX_SENDS`` to that voter are in flight.

        The caller does not learn whether the message arrives.
        """
        if sum(receiver == to for receiver in self._sends.values()) >= MAX_SENDS:
            return
        task = spawn(f"sending an election message to {to}", self._send_and_forward_answers(to, message))
        self._sends[task] = to
        task.add_done_callback(lambda done: self._sends.pop(done, None))

    async def flush(self, seconds: float) -> None:
        """Waits for the messages in flight, for at most ``seconds``."""
        if self._sends:
            await asyncio.wait(list(self._sends), timeout=seconds)

    def cancel(self) -> None:
        """Cancels all sends in flight."""
        for task in self._sends:
            task.cancel()

    async def _send_and_forward_answers(self, to: str, message: AnyMessage) -> None:
        """Sends the message and passes each answer to the callback. A ``ClusterError`` is suppressed."""
        # The link records the error, and the elector retries.
        with suppress_and_log(f"sending an election message to {to}", ClusterError):
            for answer in await self._network.elect(to, message, self._timeout_seconds):
                self._on_answer(answer)
