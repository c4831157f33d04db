"""The etcd operations that acquire, renew and release a term.

``coordinator`` decides when to call them. The keys are in ``keys``, the timings in ``config``.

A *term* is one node's time as the master. A *lease* is the object in etcd that keeps its key alive, and a term may
use several in turn. A *raft term* counts etcd's own elections.

A new lease for the key is revoked only if etcd answers that the transaction's condition failed. After an error or
a cancellation the key may depend on it, so it is left to expire.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import structlog

from kvtierd.base.tasks import suppressed
from kvtierd.cluster.etcd.client import EtcdClient, EtcdError
from kvtierd.cluster.etcd.config import EtcdConfig
from kvtierd.cluster.etcd.keys import KeyHolder, Keys, KeyState, LastTerm

_log = structlog.get_logger(__name__)


@dataclasses.dataclass(slots=True)
class Term:
    """A term held by this node.

    Attributes:
        holder: Its key in etcd, as this node knows it.
        raft_term: Of etcd, when the key got its lease.
        until_seconds: It has ended then, whatever comes in later.
        serve_after_seconds: Its MetaService may start then; 0: at once.
        why: How it began.
        unsure: etcd says that there may have been a master it knows nothing of.
    """

    holder: KeyHolder
    raft_term: int
    until_seconds: float
    serve_after_seconds: float
    why: str
    unsure: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class TermProof:
    """A confirmed renewal, valid until ``until_seconds``."""

    until_seconds: float


class TermOverError(Exception):
    """etcd says that the term has ended; the text says why."""


class Terms:
    """Operations on a term. All methods may raise ``EtcdError``, which leaves the outcome unknown."""

    def __init__(self, config: EtcdConfig, client: EtcdClient, boot: str, clock: Callable[[], float]) -> None:
        self._config = config
        self._client = client
        self._boot = boot
        self._clock = clock
        self._keys = Keys(config.prefix, config.cluster)

    async def read(self) -> KeyState:
        """What a majority of etcd's members agree on now. Raises ``ClusterError`` when it makes no sense."""
        response = await self._client.read(self._keys.read())
        return self._keys.snapshot(response.header, response)

    def is_own(self, holder: KeyHolder) -> bool:
        """Whether it is this node, since it was booted."""
        return (holder.node, holder.boot) == (self._config.node, self._boot)

    async def campaign(self, key_state: KeyState, highest_epoch: int) -> Term | None:
        """A new term, if nothing has changed since ``key_state``. Its epoch is above ``highest_epoch``."""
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
        request = self._keys.gain(key_state, config.node, self._boot, lease.ID, base=base, last=last)
        answer = await self._client.change(request)
        if not answer.succeeded:  # somebody was quicker
            await self._client.revoke(lease.ID)
            return None
        # The transaction has created the key, so this is both its create revision and its mod revision.
        revision = answer.header.revision
        return Term(
            holder=KeyHolder(config.node, self._boot, revision, revision, lease.ID, base + revision),
            raft_term=answer.header.raft_term,
            until_seconds=sent + config.term_seconds(lease.TTL),
            serve_after_seconds=self._clock() + wait_seconds if wait_seconds else 0.0,
            why=why,
            unsure=last == LastTerm.UNSURE,
        )

    async def resume(self, holder: KeyHolder, last: str, serve_after_seconds: float | None) -> Term | None:
        """Resumes a term of this boot that nobody has ended. ``None``: somebody has, just now.

        Args:
            holder: The key.
            last: As the snapshot has it.
            serve_after_seconds: ``None`` when it is not known: the process before this one may have been still waiting.
        """
        wait_seconds = (
            self._config.kill_wait_seconds if last == LastTerm.HELD else self._config.blind_wait_seconds
        )
        term = Term(
            holder=holder,
            # ``_attach`` fills in the raft term and the end.
            raft_term=0,
            until_seconds=float("-inf"),
            serve_after_seconds=0.0,
            why="its lease in etcd was still there",
            unsure=last == LastTerm.UNSURE,
        )
        if not await self._attach(term):
            return None
        term.serve_after_seconds = (
            self._clock() + wait_seconds if serve_after_seconds is None else serve_after_seconds
        )
        return term

    async def prove(self, term: Term, sent_seconds: float) -> TermProof:
        """Renews the lease and verifies the renewal.

        After a leader change in etcd a new lease is needed, because the old leader may revoke the old one at any
        time. A full etcd grants no leases to anyone; the old lease is then kept.

        Raises:
            TermOverError: It has ended.
            EtcdError: It may or may not have been renewed.
        """
        renewal = await self._client.keep_alive(term.holder.lease)
        if renewal.TTL <= 0:
            raise TermOverError("its lease has ended in etcd")
        # A replaced etcd leader may still answer a keep-alive. This read needs a majority, so it must come second:
        # the same raft term in both replies shows that the current leader has renewed the lease.
        key_state = await self.read()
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
                attached = await self._attach(term)
            except EtcdError as error:
                if not error.refused:
                    raise
                _log.warning("etcd.no-lease-from-new-leader", error=str(error))
            else:
                if not attached:
                    raise EtcdError("the key in etcd has changed meanwhile")
        return TermProof(sent_seconds + self._config.term_seconds(renewal.TTL))

    async def confirm_held(self, term: Term) -> None:
        """Changes ``last`` from ``unsure`` to ``held`` after the wait. A failure is harmless and is retried."""
        if term.unsure and self._clock() >= term.serve_after_seconds:
            settled = await self._client.change(self._keys.settle(term.holder))
            term.unsure = not settled.succeeded

    async def prepare_release(self) -> int:
        """Grants the lease for a successor's head start.

        Tries every member, and the first one twice, since its connection may predate its restart.
        """
        for _ in self._config.endpoints:
            with suppressed("preparing a switchover in etcd", EtcdError):
                return (await self._client.grant(self._config.head_start_seconds)).ID
        return (await self._client.grant(self._config.head_start_seconds)).ID

    async def release(self, term: Term, to: str, lease: int) -> bool:
        """Ends the term for a switchover. False: it had changed, and nothing was done."""
        served = self._clock() >= term.serve_after_seconds
        answer = await self._client.change(self._keys.release(term.holder, to, lease, served=served))
        return answer.succeeded

    async def depose(self, holder: KeyHolder) -> None:
        """Ends somebody else's term whose epoch is older than one that was followed already."""
        await self._client.change(self._keys.depose(holder))

    async def _attach(self, term: Term) -> bool:
        """A new lease for the term's key; its end moves. False: the key has changed."""
        sent = self._clock()
        lease = await self._client.grant(self._config.ttl_seconds)
        answer = await self._client.change(self._keys.attach(term.holder, lease.ID))
        if not answer.succeeded:
            await self._client.revoke(lease.ID)
            return False
        term.holder = dataclasses.replace(term.holder, mod_revision=answer.header.revision, lease=lease.ID)
        term.raft_term = answer.header.raft_term
        term.until_seconds = max(term.until_seconds, sent + self._config.term_seconds(lease.TTL))
        return True
