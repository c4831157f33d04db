"""Mode static: the settings name the master, and an operator replaces it with ``promote --force``.

Without an election a dead master cannot be distinguished from an unreachable one, so the operator decides. Each
promotion gets a higher epoch, is persisted before it takes effect and is announced to all peers. A node that sees a
higher epoch follows it at once. A starting master first asks its peers whether it has been replaced.
"""

import asyncio
from collections.abc import Callable

import structlog

from kvtierd.base.backoff import backoff_seconds
from kvtierd.base.clock import boottime_seconds, unix_seconds
from kvtierd.base.tasks import Job, spawn, wait_for_event, write_in_thread
from kvtierd.cluster.coordinators.master_store import MasterRecord, MasterStore
from kvtierd.cluster.leadership import FOREVER, ClusterView, LeadershipState, NodeRole, not_master_error
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.errors import ClusterError, KvtierError

ASK_SECONDS = 3.0
RETRY_SECONDS = 5.0
HAND_OVER_SECONDS = 3.0
REPLACED_STOPS_SECONDS = 2.0  # a replaced master that was reached has killed its MetaService by then
MIN_ANNOUNCE_SECONDS = 1.0
MAX_ANNOUNCE_SECONDS = 10.0

_log = structlog.get_logger(__name__)


class StaticCoordinator:
    """The coordinator of mode static, in which the settings or an operator name the master.

    Args:
        network: This node's peer network; the caller runs it.
        store: The durable record.
        ask_seconds: How long a master that starts waits for the others' answers.
    """

    mode = "static"

    def __init__(
        self,
        network: PeerNetwork,
        store: MasterStore,
        *,
        ask_seconds: float = ASK_SECONDS,
        now: Callable[[], float] = boottime_seconds,
    ) -> None:
        # ``ClusterSettings`` refuses mode static without a master.
        assert network.settings.master is not None
        self._network = network
        self._node = network.node
        # ``_configured_master`` is the settings' master now, ``record.named`` that when the record was written.
        # ``record.master`` is the actual master, which differs after a promotion or a switchover.
        self._configured_master = network.settings.master
        self._store = store
        self._ask_seconds = ask_seconds
        self._now = now
        self._eligible = True
        self._why_ineligible = ""
        # ``_record`` names the master; with ``_unsaved`` it is not on disk yet. A record that names this node does
        # not make it the master: only ``_serving`` does.
        self._record: MasterRecord | None = None
        self._unsaved = False
        self._serving = False
        self._serve_after_seconds = 0.0
        self._why = ""
        self._problem = "it has not started yet"
        self._wake = asyncio.Event()
        self._lock = asyncio.Lock()  # serializes changes of master
        self._announce_task: asyncio.Task[None] | None = None
        self._conflict_job = Job("resolving two promotions")
        self._on_change: Callable[[LeadershipState], None] = lambda leadership: None
        self._last_notified: LeadershipState | None = None
        network.handlers.take_over = self.take_over
        network.leader_cache.listeners.append(self._wake.set)
        network.leader_cache.on_conflict = self._on_conflict

    # -- the coordinator

    @property
    def leadership(self) -> LeadershipState:
        """This node's current role, epoch and master."""
        record = self._record
        if record is None:
            return LeadershipState(NodeRole.UNKNOWN, why=self._problem)
        if self._serving:
            return LeadershipState(
                NodeRole.MASTER,
                record.epoch,
                self._node,
                "; ".join(filter(None, (self._why, self._problem))),
                FOREVER,
                self._serve_after_seconds,
            )
        if record.master == self._node:
            return LeadershipState(NodeRole.UNKNOWN, record.epoch, "", self._problem or self._why_ineligible)
        if not record.master:
            why = f"the settings name {self._configured_master} now, which has not announced itself yet"
            return LeadershipState(NodeRole.FOLLOWER, record.epoch, "", why)
        view = self._network.leader_cache.newest
        why = view.why if view is not None and view.epoch == record.epoch else ""
        return LeadershipState(
            NodeRole.FOLLOWER,
            record.epoch,
            record.master,
            "; ".join(filter(None, (why or "as last known", self._problem))),
        )

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        """Loads the master record and keeps it reconciled until cancelled; calls ``changed`` with each new state."""
        self._on_change = changed
        try:
            # From here on ``_record`` is never ``None``. Calls from outside can come earlier, and must test it or
            # call ``_check_may_serve``.
            await self._load_record()
            while True:
                # Cleared before the work, so that a change during it causes another round.
                self._wake.clear()
                await self._reconcile()
                self._notify_if_changed()
                await wait_for_event(self._wake, RETRY_SECONDS if self._problem else None)
        finally:
            for task in (self._announce_task, self._conflict_job):
                if task is not None:
                    task.cancel()

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """Sets whether this node may become the master, and wakes the loop. A current master keeps its role."""
        self._eligible = eligible
        self._why_ineligible = why
        self._wake.set()

    async def hand_over(self, to: str) -> None:
        """Makes another node the master, which has its new epoch on disk when this returns.

        Raises:
            ClusterError: ``cluster.not-master``, ``cluster.no-such-node``, ``cluster.unreachable``, or why the other
                node does not want to; this node is the master still.
        """
        async with self._lock:
            record = self._record
            if record is None or not self._serving:
                raise not_master_error(self._node)
            if to not in self._network.links:
                raise ClusterError(
                    f"{to} cannot become the master",
                    why="it is not another node of this cluster",
                    hint=f"choose one of {', '.join(self._network.links)}",
                    code="cluster.no-such-node",
                )
            epoch = await self._ask_to_take_over(to, record.epoch)
            # Before ``_adopt_record``, which would otherwise report this node as the master of the new epoch.
            self._serving = False
            self._network.leader_cache.withdraw()
            self._network.leader_cache.seed(epoch, to, f"{self._node} handed over to it")
            await self._adopt_record(MasterRecord(epoch, to, self._configured_master))

    async def promote(self) -> None:
        """Makes this node the master, by an epoch higher than any that this node and those it can reach have seen.

        Does nothing if this node is the master already.

        Raises:
            ClusterError: ``cluster.unfit``, ``cluster.superseded``.
            KvtierError: the record is damaged or cannot be written; nothing has changed.
        """
        async with self._lock:
            if self._serving:
                return
            self._check_may_serve()
            replaced = self._network.leader_cache.newest
            reached = await self._network.send_heartbeats(self._network.links, self._ask_seconds)
            assert self._record is not None
            # ``order[0]`` is the cached view's epoch. It is read after the heartbeats, whose replies may raise it.
            epoch = max(self._record.epoch, self._network.leader_cache.entry.order[0]) + 1
            # A reachable old master stops its MetaService when notified; an unreachable one is left to the
            # operator.
            stops = replaced is not None and replaced.master in reached
            unreached = sorted(set(self._network.links) - reached)
            why = "promoted by an operator"
            if unreached:
                why += f"; not reached at that time: {', '.join(unreached)}"
            await self._become_master(epoch, why, REPLACED_STOPS_SECONDS if stops else 0.0)

    async def close(self) -> None:
        """Does nothing: the network owns the connections."""
        await asyncio.sleep(0)

    async def take_over(self, sender: str, epoch: int) -> int:
        """Accepts a leadership transfer from the current master and returns the new, persisted epoch.

        Idempotent, because the first reply may have been lost.

        Raises:
            ClusterError: ``cluster.not-master``: it is not the master as far as is known here; ``cluster.unfit``.
            StateError: the record cannot be written.
        """
        async with self._lock:
            record = self._record
            if record is not None and self._serving and record.epoch == epoch + 1:
                return record.epoch
            self._check_may_serve()
            assert record is not None
            if epoch < record.epoch or (epoch == record.epoch and sender != record.master):
                raise ClusterError(
                    f"{sender} cannot hand over: the master is {record.master or 'not known'} in epoch {record.epoch}",
                    code="cluster.not-master",
                )
            await self._become_master(epoch + 1, f"{sender} handed over to it", 0.0)
            return epoch + 1

    # -- internals

    async def _load_record(self) -> None:
        """Loads the record, or creates it from the settings. Retries, without serving, while the file is unreadable."""
        while True:
            try:
                record = await asyncio.to_thread(self._store.load)
                if record is None:
                    record = MasterRecord(1, self._configured_master, self._configured_master)
                    await write_in_thread(self._store.save, record)
            except KvtierError as error:
                if self._problem != error.one_line():
                    _log.error(error.message, why=error.why, hint=error.hint)
                self._problem = error.one_line()
                self._notify_if_changed()
                await asyncio.sleep(RETRY_SECONDS)
            else:
                break
        self._problem = ""
        self._record = record
        if record.master and record.named == self._configured_master:
            self._network.leader_cache.seed(record.epoch, record.master, "as last known before a restart")

    async def _reconcile(self) -> None:
        """Updates the record from the settings and the leader cache, and steps down or resumes as master to match."""
        async with self._lock:
            assert self._record is not None
            if self._unsaved:
                await self._adopt_record(self._record)
            if self._record.named != self._configured_master:
                await self._apply_configured_master()
            view = self._network.leader_cache.newest
            record = self._record
            if view is not None and (
                view.epoch > record.epoch or (view.epoch == record.epoch and not record.master)
            ):
                if self._serving:
                    _log.warning("replaced as the master", by=view.master, epoch=view.epoch, why=view.why)
                # Before ``_adopt_record``, which would otherwise report this node as the master of the new epoch.
                self._serving = False
                await self._adopt_record(MasterRecord(view.epoch, view.master, self._configured_master))
            if self._record.master == self._node and not self._serving and self._eligible:
                await self._resume_as_master()

    async def _resume_as_master(self) -> None:
        """Asks the peers for a later master and follows it; resumes as the master if there is none."""
        assert self._record is not None
        self._problem = "asks the other nodes whether there is a later master"
        self._notify_if_changed()
        reached = await self._network.send_heartbeats(self._network.links, self._ask_seconds)
        self._problem = ""
        newest = self._network.leader_cache.newest
        if newest is not None and newest.epoch >= self._record.epoch and newest.master != self._node:
            await self._adopt_record(MasterRecord(newest.epoch, newest.master, self._configured_master))
            return
        self._why = "named in the settings" if self._record.epoch == 1 else "it was the master before"
        if not reached and self._network.links:
            self._why += "; no other node could be asked whether there is a later master"
        self._start_serving(0.0)

    async def _apply_configured_master(self) -> None:
        """Treats a changed ``master`` in the settings as a promotion.

        The named node, if eligible, becomes the master in a new epoch. Any other node records that no master is known.
        """
        record = self._record
        assert record is not None
        if self._configured_master != self._node:
            await self._adopt_record(MasterRecord(record.epoch, "", self._configured_master))
            return
        if not self._eligible:
            return
        self._problem = "newly named in the settings: asks the other nodes for the highest epoch"
        self._notify_if_changed()
        await self._network.send_heartbeats(self._network.links, self._ask_seconds)
        # ``order[0]`` is the cached view's epoch, which now takes the peers' replies into account.
        epoch = max(record.epoch, self._network.leader_cache.entry.order[0]) + 1
        self._problem = ""
        try:
            await self._become_master(epoch, "newly named in the settings", REPLACED_STOPS_SECONDS)
        except KvtierError as error:
            self._problem = error.one_line()

    async def _become_master(self, epoch: int, why: str, wait_seconds: float) -> None:
        """Persists the new epoch, then serves and announces it. Raises ``cluster.superseded`` if a rival was faster.

        ``wait_seconds`` delays the MetaService's start, not this call.
        """
        record = MasterRecord(epoch, self._node, self._configured_master)
        await write_in_thread(self._store.save, record)
        self._record = record
        self._unsaved = False
        self._problem = ""
        self._why = why
        self._start_serving(wait_seconds)
        # The lock does not cover the leader cache: another master's view may have arrived during the write.
        if not self._network.leader_cache.is_own_view:
            raise ClusterError(
                "a later master has been named at the same time",
                why=f"epoch {self._network.leader_cache.entry.order[0]} is known now, and this was to be {epoch}",
                hint="see kvtierctl status; try again if it is still wanted",
                code="cluster.superseded",
            )

    def _start_serving(self, wait_seconds: float) -> None:
        """Publishes this node as the master and starts announcing that, unless the leader cache rejects the view.

        The MetaService may start after ``wait_seconds``.
        """
        record = self._record
        assert record is not None
        view = ClusterView(record.epoch, self._node, since_unix_seconds=unix_seconds(), why=self._why)
        self._serve_after_seconds = self._now() + wait_seconds if wait_seconds else 0.0
        self._serving = self._network.leader_cache.publish(view)
        self._notify_if_changed()
        if self._serving:
            if self._announce_task is not None:
                self._announce_task.cancel()
            self._announce_task = spawn("announcing the new master", self._announce_epoch(record.epoch))
        else:
            self._wake.set()

    async def _announce_epoch(self, epoch: int) -> None:
        """Announces the epoch until every peer has received it, including a replaced master that returns later.

        Ends early once this node is no longer the master of that epoch.
        """
        pending = set(self._network.links)
        rounds = 0
        while pending and self._serving and self._record is not None and self._record.epoch == epoch:
            pending -= await self._network.send_heartbeats(pending)
            # A reload of the settings may have removed peers meanwhile.
            pending &= self._network.links.keys()
            await asyncio.sleep(backoff_seconds(rounds, MIN_ANNOUNCE_SECONDS, MAX_ANNOUNCE_SECONDS))
            rounds += 1

    async def _ask_to_take_over(self, to: str, epoch: int) -> int:
        """Asks the peer to succeed this master of ``epoch``, and returns the new epoch or raises ``ClusterError``.

        The reply may be lost, so this checks the peer's view and retries once.
        """
        network = self._network
        for last in (False, True):
            try:
                return await network.take_over(to, epoch, HAND_OVER_SECONDS)
            except ClusterError as error:
                if error.stable_code != "cluster.unreachable":
                    raise
                await network.reach(to, HAND_OVER_SECONDS)
                newest = network.leader_cache.newest
                if newest is not None and newest.epoch == epoch + 1 and newest.master == to:
                    return newest.epoch
                if last:
                    raise
        raise AssertionError

    async def _adopt_record(self, record: MasterRecord) -> None:
        """Applies the record, notifies the daemon and then persists the record. A write error becomes the problem.

        The order matters: a replaced master must step down even if the write fails.
        """
        self._record = record
        self._unsaved = True
        self._notify_if_changed()
        try:
            await write_in_thread(self._store.save, record)
        except KvtierError as error:
            self._problem = error.one_line()
        else:
            self._unsaved = False
            self._problem = ""

    def _check_may_serve(self) -> None:
        """Raises ``cluster.unfit`` if the record is not loaded yet or this node is ineligible."""
        if self._record is None:
            raise ClusterError(
                f"{self._node} cannot become the master", why=self._problem, code="cluster.unfit"
            )
        if not self._eligible:
            raise ClusterError(
                f"{self._node} cannot become the master", why=self._why_ineligible, code="cluster.unfit"
            )

    def _on_conflict(self, view: ClusterView, source: str) -> None:
        """Resolves two promotions that took the same epoch during a partition.

        The node whose name sorts first continues under a new epoch, which the other then follows.
        """
        record = self._record
        if record is None or not self._serving or view.epoch != record.epoch or view.master < self._node:
            return
        self._conflict_job.start(self._supersede_rival, view)

    async def _supersede_rival(self, rival: ClusterView) -> None:
        """Moves this master to the next epoch if it still serves in the same epoch as ``rival``."""
        async with self._lock:
            record = self._record
            # Checked again, because the master or the epoch may have changed while this waited for the lock.
            if not self._serving or record is None or record.epoch != rival.epoch:
                return
            why = f"{self._node} and {rival.master} were both promoted under epoch {rival.epoch}; {self._node} goes on"
            _log.warning(why)
            try:
                await self._become_master(record.epoch + 1, why, 0.0)
            except KvtierError as error:
                self._problem = error.one_line()

    def _notify_if_changed(self) -> None:
        """Passes the leadership state to the network and to the daemon's callback, if it has changed."""
        leadership = self.leadership
        if leadership != self._last_notified:
            self._last_notified = self._network.leadership = leadership
            self._on_change(leadership)
