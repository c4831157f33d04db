"""The etcd operations that acquire, renew and release a term.

``coordinator`` decides when to call them. The keys are in ``keys``, the timings in ``config``.

A *term* is one node's time as the master. A *lease* is the object in etcd that keeps its key alive, and a term may
use several in turn. A *raft term* counts etcd's own elections.

A new lease for the key is revoked only if etcd answers that the transaction's condition failed. After an error or
a cancellation the key may depend on it, so it is left to expire.
"""

import dataclasses
from collections.abc import Callable

import structlog

from kvtierd.base.tasks import suppress_and_log
from kvtierd.cluster.etcd.client import EtcdClient, EtcdError
from kvtierd.cluster.etcd.config import EtcdConfig
from kvtierd.cluster.etcd.keys import EtcdKeys, EtcdSnapshot, LastTerm, LeaderKeyHolder

_log = structlog.get_logger(__name__)


@dataclasses.dataclass(slots=True)
class Term:
    """A term held by this node.

    Attributes:
        holder: The leader key in etcd, as this node knows it.
        raft_term: etcd's raft term when the leader key got its lease.
        until_seconds: When the term expires. A renewal that arrives later cannot revive it.
        serve_after_seconds: When the MetaService may start; 0: at once.
        why: How the term began.
        unsure: etcd says that there may have been a master it knows nothing of.
    """

    holder: LeaderKeyHolder
    raft_term: int
    until_seconds: float
    serve_after_seconds: float
    why: str
    unsure: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class TermRenewal:
    """A confirmed renewal, valid until ``until_seconds``."""

    until_seconds: float


class TermOverError(Exception):
    """etcd says that the term has ended; the text says why."""


class TermOperations:
    """Operations on a term. All methods may raise ``EtcdError``, which leaves the outcome unknown."""

    def __init__(self, config: EtcdConfig, client: EtcdClient, boot: str, clock: Callable[[], float]) -> None:
        self._config = config
        self._client = client
        self._boot = boot
        self._clock = clock
        self._keys = EtcdKeys(config.prefix, config.cluster)

    async def read_snapshot(self) -> EtcdSnapshot:
        """Reads the cluster's etcd keys as a majority of the members has them. Raises ``ClusterError`` if damaged."""
        response = await self._client.read(self._keys.read_request())
        return self._keys.parse_snapshot(response.header, response)

    def is_own(self, holder: LeaderKeyHolder) -> bool:
        """Returns whether the holder is this node in its current boot."""
        return (holder.node, holder.boot) == (self._config.node, self._boot)

    async def campaign(self, key_state: EtcdSnapshot, highest_epoch: int) -> Term | None:
        """Acquires a term with an epoch above ``highest_epoch``; ``None`` if etcd has changed since ``key_state``."""
        config = self._config
        # The new epoch is ``base`` plus a revision above the present one. If etcd was emptied or restored, that could
        # repeat an epoch, so the base is raised.
        went_back = key_state.base + key_state.revision < highest_epoch
        base = highest_epoch if went_back else key_state.base
        if went_back or key_state.last in {"", LastTerm.UNSURE}:
            last = LastTerm.UNSURE
            wait_seconds = config.blind_wait_seconds
            why = "nobody had the lease in etcd; there may have been a master that it knows nothing of"
        elif key_state.last == LastTerm.RELEASED:
            last = LastTerm.HELD
            wait_seconds = 0.0
            why = "the last master has handed over"
        else:
            last = LastTerm.HELD
            wait_seconds = config.kill_wait_seconds
            why = "the lease of the last master has ended"
        # Taken before the request, so that the term ends here before the lease can end in etcd.
        sent = self._clock()
        lease = await self._client.grant(config.ttl_seconds)
        request = self._keys.acquire_txn(key_state, config.node, self._boot, lease.ID, base=base, last=last)
        answer = await self._client.transact(request)
        if not answer.succeeded:  # somebody was quicker
            await self._client.revoke(lease.ID)
            return None
        # The transaction has created the key, so this is both its create revision and its mod revision.
        revision = answer.header.revision
        return Term(
            holder=LeaderKeyHolder(config.node, self._boot, revision, revision, lease.ID, base + revision),
            raft_term=answer.header.raft_term,
            until_seconds=sent + config.term_seconds(lease.TTL),
            serve_after_seconds=self._clock() + wait_seconds if wait_seconds else 0.0,
            why=why,
            unsure=last == LastTerm.UNSURE,
        )

    async def resume(
        self, holder: LeaderKeyHolder, last: str, serve_after_seconds: float | None
    ) -> Term | None:
        """Resumes a term of this boot with a new lease. Returns ``None`` if the leader key has changed meanwhile.

        Args:
            holder: The leader key as last read.
            last: The value of the etcd key ``last`` in the same snapshot.
            serve_after_seconds: ``None`` when it is not known: the process before this one may have been still waiting.
        """
        wait_seconds = (
            self._config.kill_wait_seconds if last == LastTerm.HELD else self._config.blind_wait_seconds
        )
        term = Term(
            holder=holder,
            # ``_attach_new_lease`` fills in the raft term and the end.
            raft_term=0,
            until_seconds=float("-inf"),
            serve_after_seconds=0.0,
            why="its lease in etcd was still there",
            unsure=last == LastTerm.UNSURE,
        )
        if not await self._attach_new_lease(term):
            return None
        term.serve_after_seconds = (
            self._clock() + wait_seconds if serve_after_seconds is None else serve_after_seconds
        )
        return term

    async def renew(self, term: Term, sent_seconds: float) -> TermRenewal:
        """Renews the lease, verifies the renewal and returns the term's new end. May update ``term``'s lease.

        The new end counts from ``sent_seconds``, which the caller takes before the call.

        After a leader change in etcd a new lease is needed, because the old leader may revoke the old one at any
        time. A full etcd grants no leases to anyone; the old lease is then kept.

        Raises:
            TermOverError: The term has ended.
            EtcdError: The lease may or may not have been renewed.
        """
        renewal = await self._client.keep_alive(term.holder.lease)
        if renewal.TTL <= 0:
            raise TermOverError("its lease has ended in etcd")
        # A replaced etcd leader may still answer a keep-alive. This read needs a majority, so it must come second:
        # the same raft term in both replies shows that the current leader has renewed the lease.
        key_state = await self.read_snapshot()
        holder = key_state.holder
        if holder is None:
            raise TermOverError("its key in etcd is gone")
        if holder.create_revision != term.holder.create_revision:
            raise TermOverError(f"{holder.node} holds the lease in etcd")
        if holder.lease != term.holder.lease:  # a lease change that seemed to fail was applied
            term.holder = holder
            raise EtcdError("etcd has changed the lease after all; the new one is renewed next")
        if key_state.raft_term != renewal.header.raft_term:
            terms = f"{renewal.header.raft_term} and {key_state.raft_term}"
            raise EtcdError(f"etcd changes its leader, or a proxy is in between: raft terms {terms}")
        if key_state.raft_term != term.raft_term:
            try:
                attached = await self._attach_new_lease(term)
            except EtcdError as error:
                if not error.refused:
                    raise
                _log.warning("etcd.no-lease-from-new-leader", error=str(error))
            else:
                if not attached:
                    raise EtcdError("the key in etcd has changed meanwhile")
        return TermRenewal(sent_seconds + self._config.term_seconds(renewal.TTL))

    async def confirm_held(self, term: Term) -> None:
        """Changes ``last`` from ``unsure`` to ``held`` once the wait is over; does nothing before.

        A failure may raise ``EtcdError``, but is harmless: the next renewal calls this again.
        """
        if term.unsure and self._clock() >= term.serve_after_seconds:
            settled = await self._client.transact(self._keys.confirm_held_txn(term.holder))
            term.unsure = not settled.succeeded

    async def prepare_release(self) -> int:
        """Requests the lease for a successor's head start and returns its id.

        Tries every member, and the first one twice, since its connection may predate its restart.
        """
        for _ in self._config.endpoints:
            with suppress_and_log("preparing a switchover in etcd", EtcdError):
                return (await self._client.grant(self._config.head_start_seconds)).ID
        return (await self._client.grant(self._config.head_start_seconds)).ID

    async def release(self, term: Term, to: str, lease: int) -> bool:
        """Ends the term for a switchover. Returns false, with nothing done, if the leader key has changed.

        ``lease`` is not the term's: it comes from ``prepare_release``, and bounds the head start of ``to``.
        """
        served = self._clock() >= term.serve_after_seconds
        answer = await self._client.transact(self._keys.release_txn(term.holder, to, lease, served=served))
        return answer.succeeded

    async def depose(self, holder: LeaderKeyHolder) -> None:
        """Deletes the holder's leader key, unless it has changed, and sets ``last`` to ``unsure``.

        This is for a term whose epoch is older than one that was followed already.
        """
        await self._client.transact(self._keys.depose_txn(holder))

    async def _attach_new_lease(self, term: Term) -> bool:
        """Attaches a new lease to the leader key, and updates ``term`` in place. An expired term is not extended.

        Returns false, and revokes the new lease, if the leader key has changed.
        """
        sent = self._clock()
        lease = await self._client.grant(self._config.ttl_seconds)
        answer = await self._client.transact(self._keys.attach_lease_txn(term.holder, lease.ID))
        if not answer.succeeded:
            await self._client.revoke(lease.ID)
            return False
        term.holder = dataclasses.replace(term.holder, mod_revision=answer.header.revision, lease=lease.ID)
        term.raft_term = answer.header.raft_term
        is_resuming = term.until_seconds == float("-inf")
        # A frozen process may get the reply after the term's end, and before its expiry timer fires.
        if is_resuming or self._clock() < term.until_seconds:
            term.until_seconds = max(term.until_seconds, sent + self._config.term_seconds(lease.TTL))
        return True
