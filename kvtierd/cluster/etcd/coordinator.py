"""Mode etcd: elects the master through an etcd that the operator runs. ``keys`` describes the data.

Safety rests on the timings in ``config`` and on these rules:

- A term expires by this node's own clock. A frozen or partitioned etcd blocks a renewal without an error, so the
  expiry counts from when the request was *sent*, and a later reply does not revive the term.
- A renewal must come from etcd's current leader. A stalled leader (on its disk, say) keeps answering keep-alives
  after another has been elected (etcd issue 15247, fixed in 3.4.31 and 3.5.13). So each keep-alive is followed by a
  linearizable read, and both replies must carry the same raft term.
- When that stalled leader resumes, it may revoke leases that it considers expired. It does not know newer leases,
  so the master's key gets a new one, through consensus, after every leader change.
- A successor starts its MetaService after the kill margin, within which the old master's guard kills, or at once if
  the old master reported a clean stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Any

import structlog

from kvtierd.base.clock import boottime_seconds, kernel_boot_id
from kvtierd.base.tasks import spawn, suppressed, surviving_endless
from kvtierd.cluster.etcd.client import EtcdClient, EtcdError
from kvtierd.cluster.etcd.config import EtcdConfig
from kvtierd.cluster.etcd.keys import KeyHolder, Keys, KeyState
from kvtierd.cluster.etcd.terms import Term, TermOverError, Terms
from kvtierd.cluster.leadership import LeadershipState, NodeRole, PeerContact
from kvtierd.errors import ClusterError
from kvtierd.settings import Settings
from kvtierd.settings.cluster import EtcdTlsSettings

_log = structlog.get_logger(__name__)
_MIN_PAUSE_SECONDS = 0.1


def etcd_coordinator(settings: Settings, node: str, **more: Any) -> EtcdCoordinator:
    """The coordinator that the settings ask for; ``more`` as in ``EtcdCoordinator``.

    Raises:
        ClusterError: ``cluster.no-such-node``: this node is not among the peers.
    """
    cluster = settings.cluster
    config = EtcdConfig(
        cluster=cluster.name,
        node=node,
        nodes=tuple(peer.name for peer in cluster.nodes),
        endpoints=cluster.etcd.endpoints,
        prefix=cluster.etcd.prefix,
        lease_seconds=cluster.lease,
    )
    return EtcdCoordinator(config, cluster.etcd.tls, **more)


class EtcdCoordinator:
    """The ``Coordinator`` of mode etcd. ``client.contacts`` has the health of each member."""

    mode = "etcd"

    def __init__(
        self,
        config: EtcdConfig,
        tls: EtcdTlsSettings | None = None,
        *,
        highest_epoch: int = 0,
        highest_master: str = "",
        held_epoch: int = 0,
        fence: Callable[[], tuple[int, str]] = lambda: (0, ""),
        on_leadership: Callable[[LeadershipState], None] = lambda leadership: None,
        boot: str = "",
        client: EtcdClient | None = None,
        clock: Callable[[], float] = boottime_seconds,
    ) -> None:
        """Connects to nothing yet.

        Args:
            config: Who and where.
            tls: For etcd; ``None``: plain.
            highest_epoch: The highest that this node has ever followed, of whatever mode; new terms begin above it.
            highest_master: The master of that one.
            held_epoch: Of a MetaService of this node that runs on under its guard, 0 when there is none. Its term goes
                on even if the node is not eligible.
            fence: The highest epoch followed and its master, as known now: the other nodes may know better than etcd.
            on_leadership: Called with every new leadership state, before whoever runs this.
            boot: Boot id of this host; by default the kernel's.
            client: For tests; by default one for the configured endpoints.
            clock: ``CLOCK_BOOTTIME``.
        """
        self.config = config
        self.client = client or EtcdClient(
            config.endpoints, tls, attempt_seconds=config.attempt_seconds, clock=clock
        )
        self._keys = Keys(config.prefix, config.cluster)
        self._terms = Terms(config, self.client, boot or kernel_boot_id(), clock)
        self._clock = clock
        self._highest_epoch = highest_epoch
        self._highest_master = highest_master
        self._held_epoch = held_epoch
        self._fence = fence
        self._on_leadership = on_leadership
        self._leadership = LeadershipState(NodeRole.UNKNOWN, highest_epoch, why="etcd has not answered yet")
        # The term held now; ``_lose`` moves it to ``_former``. ``_expire`` does that without the lock, so a term can
        # end during any await. Check it again before publishing it.
        self._term: Term | None = None
        self._eligible = True
        self._why_ineligible = ""
        self._former: Term | None = None
        self._in_touch_seconds = float("-inf")
        self._out_of_touch = False
        self._failures = 0
        self._problem = ""
        self._changed: Callable[[LeadershipState], None] = lambda leadership: None
        self._wake = asyncio.Event()
        self._lock = asyncio.Lock()  # one etcd operation at a time; the watch only wakes the loop
        self._expiry_timer: asyncio.TimerHandle | None = None

    # -- Coordinator

    @property
    def leadership(self) -> LeadershipState:
        """The current state. An expired term counts as lost even if the loop has not run yet."""
        self._expire()
        return self._leadership

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        """See ``Coordinator``. Cancelling it leaves the lease to run out, so that a restart can resume it."""
        self._changed = changed
        watch = spawn("watching etcd", self._watch())
        try:
            while True:
                pause_seconds = await self._step()
                with contextlib.suppress(TimeoutError):
                    # wait_for of Python 3.11 may lose a cancellation.
                    async with asyncio.timeout(pause_seconds):
                        await self._wake.wait()
                self._wake.clear()
        finally:
            watch.cancel()
            await asyncio.gather(watch, return_exceptions=True)

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """See ``Coordinator``. A master that is no longer eligible stays the master."""
        if (eligible, why) != (self._eligible, self._why_ineligible):
            self._eligible = eligible
            self._why_ineligible = why
            self._wake.set()

    def peers(self) -> tuple[PeerContact, ...]:
        """The members of etcd, since they decide. Only one is asked at a time, so the others' last contact may be old."""
        now = self._clock()
        return tuple(
            PeerContact(
                endpoint, True, None if c.at_seconds is None else max(0.0, now - c.at_seconds), c.problem
            )
            for endpoint, c in self.client.contacts.items()
        )

    async def hand_over(self, to: str) -> None:
        """See ``Coordinator``. Others than ``to`` hold back for ``config.head_start_seconds``; then anybody may.

        When it raises ``cluster.unreachable`` after etcd was asked, etcd may still carry it out; this node then is not the
        master until etcd says that it still is.
        """
        if to == self.config.node or to not in self.config.nodes:
            raise ClusterError(
                f"{to} cannot become the master",
                why="it is not another peer",
                hint=f"choose one of {', '.join(n for n in self.config.nodes if n != self.config.node)}",
                code="cluster.no-such-node",
            )
        async with self._lock:
            self._expire()
            term = self._term
            if term is None:
                raise ClusterError(
                    f"{self.config.node} is not the master, so it has nothing to hand over",
                    code="cluster.not-master",
                )
            await self._release(term, to)

    async def promote(self) -> None:
        raise ClusterError(
            "mode etcd elects its master itself",
            hint="name the next one with kvtierctl switchover NODE; [cluster] mode static has promote",
            code="cluster.elects",
        )

    async def close(self) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        await self.client.close()

    # -- the main loop

    async def _step(self) -> float:
        """Does what is due; seconds until the next one."""
        async with self._lock:
            self._expire()
            self._check_fence()
            sent = self._clock()
            try:
                if self._term is not None:
                    again = await self._renew(self._term, sent)
                else:
                    again = await self._poll()
            except EtcdError as error:
                return self._failed(str(error))
            except ClusterError as error:
                return self._failed(error.message)
            self._failures = 0
            self._problem = ""
            self._out_of_touch = False
            return 0.0 if again else max(0.0, sent + self.config.renew_seconds - self._clock())

    async def _poll(self) -> bool:
        """Follows the master or campaigns. Returns whether to poll again at once."""
        key_state = await self._terms.read()
        self._in_touch_seconds = self._clock()
        holder = key_state.holder
        if holder is None:
            return await self._on_no_leader(key_state)
        if self._is_outdated(holder):
            # etcd has gone back in time, or the cluster comes from another mode. Nobody who knows can follow this term.
            self._follow(
                "",
                f"{holder.node} holds epoch {holder.epoch} in etcd, but {self._highest_epoch} was followed already:"
                " was etcd emptied, or restored from a backup?",
            )
            if self._eligible:
                await self._terms.depose(holder)
            return self._eligible
        if holder.node != self.config.node:
            self._highest_epoch = holder.epoch
            self._highest_master = holder.node
            self._follow(holder.node, f"{holder.node} holds the lease in etcd")
            return False
        if not self._terms.is_own(holder):
            self._follow(
                "", "the lease is held by this node before its last boot, or by another host of its name"
            )
            return False
        if self._eligible or holder.epoch == self._held_epoch:
            return await self._resume(holder, key_state.last)
        self._follow("", self._ineligible_reason())
        return False

    async def _on_no_leader(self, key_state: KeyState) -> bool:
        if not self._eligible:
            self._follow("", self._ineligible_reason())
        elif key_state.successor not in {"", self.config.node}:
            self._follow("", f"a switchover to {key_state.successor} is under way")
        else:
            if not key_state.successor:  # jitter, to avoid a thundering herd
                await asyncio.sleep(random.uniform(0, self.config.attempt_seconds / 20))
            return self._begin(await self._terms.campaign(key_state, self._highest_epoch))
        return False

    def _is_outdated(self, holder: KeyHolder) -> bool:
        if holder.epoch != self._highest_epoch:
            return holder.epoch < self._highest_epoch
        return bool(self._highest_master) and holder.node != self._highest_master

    async def _resume(self, holder: KeyHolder, last: str) -> bool:
        # ``None`` makes ``resume`` wait for a predecessor anew. An equal create revision means the same term.
        serve_after = None
        if self._former is not None and self._former.holder.create_revision == holder.create_revision:
            serve_after = self._former.serve_after_seconds
        elif holder.epoch == self._held_epoch:
            serve_after = 0.0  # it serves, or has served until now
        return self._begin(await self._terms.resume(holder, last, serve_after))

    async def _renew(self, term: Term, sent: float) -> bool:
        try:
            proof = await self._terms.prove(term, sent)
        except TermOverError as over:
            # The term may have expired during the await. A second ``_lose`` would erase ``_former``.
            if self._term is term:
                self._lose(str(over))
            return True
        self._in_touch_seconds = self._clock()
        self._expire()
        if self._term is not term:  # run out meanwhile; what came in does not revive it
            return True
        # No await between the check above and publishing, or a lost term could be published as held.
        term.until_seconds = max(term.until_seconds, proof.until_seconds)
        self._publish_term(term)
        try:
            await self._terms.confirm_held(term)
        except EtcdError as error:
            _log.warning("etcd.write-failed", error=str(error))
        return False

    async def _release(self, term: Term, to: str) -> None:
        try:
            head_start = await self._terms.prepare_release()
        except EtcdError as error:
            raise _unreachable(to, f"{error}; nothing has changed") from None
        self._expire()
        if self._term is not term:
            raise _unreachable(to, "the lease ran out meanwhile")
        # etcd may apply the release whatever it replies, so step down first.
        # If it is not applied, ``_held_epoch`` lets ``_poll`` resume the term even on a node that is not eligible.
        self._held_epoch = term.holder.epoch
        self._lose(f"handing over to {to}")
        self._wake.set()
        try:
            released = await self._terms.release(term, to, head_start)
        except EtcdError as error:
            raise _unreachable(to, f"{error}; it may have happened all the same") from None
        if not released:
            raise _unreachable(to, "the lease in etcd has changed meanwhile")
        self._held_epoch = 0

    # -- state changes

    def _begin(self, term: Term | None) -> bool:
        """Starts the term, or returns True to poll again. A term that arrives expired can be resumed from its key."""
        if term is None or self._clock() >= term.until_seconds:
            return True
        self._highest_epoch = term.holder.epoch
        self._highest_master = self.config.node
        self._held_epoch = 0
        self._term = term
        self._publish_term(term)
        return False

    def _publish_term(self, term: Term) -> None:
        self._publish(
            LeadershipState(
                NodeRole.MASTER,
                term.holder.epoch,
                self.config.node,
                term.why,
                until_seconds=term.until_seconds,
                serve_after_seconds=term.serve_after_seconds,
            )
        )
        self._set_expiry_timer(term)

    def _set_expiry_timer(self, term: Term) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        left = max(0.0, term.until_seconds - self._clock())
        self._expiry_timer = asyncio.get_running_loop().call_later(left, self._on_expiry_timer)

    def _on_expiry_timer(self) -> None:
        self._expire()
        if self._term is not None:  # the loop's clock was ahead
            self._set_expiry_timer(self._term)

    def _expire(self) -> None:
        """Expires the term. Runs before any input: a frozen process may wake to replies for an expired term."""
        if self._term is not None and self._clock() >= self._term.until_seconds:
            self._lose(f"its lease was not renewed: {self._problem or 'no answer in time'}")

    def _check_fence(self) -> None:
        """Steps down if a higher epoch has been followed: nodes that know of it would reject this node's term."""
        epoch, master = self._fence()
        if epoch <= self._highest_epoch:
            return
        self._highest_epoch = epoch
        self._highest_master = master
        if self._term is not None:
            self._lose(f"{master} was followed in epoch {epoch} already")

    def _lose(self, why: str) -> None:
        self._former = self._term
        self._term = None
        self._publish(LeadershipState(NodeRole.FOLLOWER, self._highest_epoch, why=why))

    def _ineligible_reason(self) -> str:
        return self._why_ineligible or "this node is not fit to be the master"

    def _follow(self, master: str, why: str) -> None:
        self._publish(LeadershipState(NodeRole.FOLLOWER, self._highest_epoch, master, why))

    def _failed(self, why: str) -> float:
        """One attempt has failed; seconds until the next one."""
        self._problem = why
        now = self._clock()
        out_of_touch = now - self._in_touch_seconds >= self.config.lease_seconds
        if self._term is None and out_of_touch and not self._out_of_touch:
            # What was known last stays: engines go on with that master's MetaService.
            last_leadership = self._leadership
            self._out_of_touch = True
            self._publish(
                LeadershipState(NodeRole.UNKNOWN, last_leadership.epoch, last_leadership.master, why)
            )
        self._failures += 1
        # A round is one failure per member; the settings require at least one member. The pause doubles per round.
        rounds = self._failures // len(self.config.endpoints)
        if self._failures % len(self.config.endpoints):
            return 0.0  # the next member may answer
        pause_seconds: float = min(self.config.max_pause_seconds, _MIN_PAUSE_SECONDS * 2 ** min(rounds, 8))
        return pause_seconds * random.uniform(0.5, 1.0)

    def _publish(self, leadership: LeadershipState) -> None:
        if leadership != self._leadership:
            self._leadership = leadership
            self._on_leadership(leadership)
            self._changed(leadership)

    async def _watch(self) -> None:
        """Wakes the loop when a key changes. The loop reads the keys itself, so this affects only latency."""
        while True:
            with surviving_endless("watching etcd"), suppressed("watching etcd", EtcdError):
                async with contextlib.aclosing(self.client.watch(self._keys.watch())) as answers:
                    async for answer in answers:
                        self._wake.set()
                        if answer.canceled:
                            break
            await asyncio.sleep(random.uniform(0.5, 1.0))


def _unreachable(to: str, why: str) -> ClusterError:
    return ClusterError(
        f"mastership was not handed over to {to}",
        why=why,
        hint="etcdctl endpoint health says how its members are; kvtierctl status whether this node is still the master",
        code="cluster.unreachable",
    )
