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

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Any

import structlog

from kvtierd.base.backoff import backoff_seconds
from kvtierd.base.clock import boottime_seconds, kernel_boot_id
from kvtierd.base.tasks import spawn, suppress_and_log, survive_errors_endless, wait_for_event
from kvtierd.cluster.etcd.client import EtcdClient, EtcdError
from kvtierd.cluster.etcd.config import EtcdConfig
from kvtierd.cluster.etcd.keys import EtcdKeys, EtcdSnapshot, LeaderKeyHolder
from kvtierd.cluster.etcd.terms import Term, TermOperations, TermOverError
from kvtierd.cluster.leadership import LeadershipState, NodeRole, not_master_error
from kvtierd.errors import ClusterError
from kvtierd.settings import Settings
from kvtierd.settings.cluster import EtcdTlsSettings

_log = structlog.get_logger(__name__)
_MIN_PAUSE_SECONDS = 0.1


def make_etcd_coordinator(settings: Settings, node: str, **options: Any) -> EtcdCoordinator:
    """Builds the coordinator from the settings; further keyword arguments go to ``EtcdCoordinator``.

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
    return EtcdCoordinator(config, cluster.etcd.tls, **options)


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
        """Sets up the coordinator without connecting to etcd.

        Args:
            config: The nodes, etcd's endpoints and the timings.
            tls: For etcd; ``None``: plain.
            highest_epoch: The highest that this node has ever followed, of whatever mode; new terms begin above it.
            highest_master: The master of that epoch.
            held_epoch: Of a MetaService of this node that runs on under its guard, 0 when there is none. Its term goes
                on even if the node is not eligible.
            fence: The highest epoch followed and its master, as known now: the other nodes may know better than etcd.
            on_leadership: Called with every new leadership state, before whoever runs this.
            boot: Boot id of this host; by default the kernel's.
            client: For tests; by default one for the configured endpoints.
            clock: ``CLOCK_BOOTTIME``.
        """
        self.config = config
        self.client = client or EtcdClient(config.endpoints, tls, attempt_seconds=config.attempt_seconds)
        self._keys = EtcdKeys(config.prefix, config.cluster)
        self._terms = TermOperations(config, self.client, boot or kernel_boot_id(), clock)
        self._clock = clock
        self._highest_epoch = highest_epoch
        self._highest_master = highest_master
        self._held_epoch = held_epoch
        self._fence = fence
        self._on_leadership = on_leadership
        self._leadership = LeadershipState(NodeRole.UNKNOWN, highest_epoch, why="etcd has not answered yet")
        # The term held now; ``_step_down`` moves it to ``_former_term``. ``_step_down_if_expired`` does that without
        # the lock, so a term can end during any await. Check it again before publishing it.
        self._term: Term | None = None
        self._eligible = True
        self._why_ineligible = ""
        self._former_term: Term | None = None
        self._last_contact_seconds = float("-inf")
        self._out_of_touch = False
        self._failures = 0
        self._problem = ""
        self._on_change: Callable[[LeadershipState], None] = lambda leadership: None
        self._wake = asyncio.Event()
        self._lock = asyncio.Lock()  # one etcd operation at a time; the watch only wakes the loop
        self._expiry_timer: asyncio.TimerHandle | None = None

    # -- Coordinator

    @property
    def leadership(self) -> LeadershipState:
        """The current state. Reading it ends an expired term, even if the loop has not run yet."""
        self._step_down_if_expired()
        return self._leadership

    async def run(self, changed: Callable[[LeadershipState], None]) -> None:
        """Follows, campaigns and renews through etcd until cancelled; calls ``changed`` with each new state.

        Cancellation leaves the lease to run out, so that a restarted daemon can resume the term.
        """
        self._on_change = changed
        watch = spawn("watching etcd", self._watch_etcd_keys())
        try:
            while True:
                pause_seconds = await self._renew_or_poll()
                await wait_for_event(self._wake, pause_seconds)
                self._wake.clear()
        finally:
            watch.cancel()
            await asyncio.gather(watch, return_exceptions=True)

    def set_eligible(self, eligible: bool, why: str = "") -> None:
        """Sets whether this node may become the master, and wakes the loop. A current master keeps its role."""
        if (eligible, why) != (self._eligible, self._why_ineligible):
            self._eligible = eligible
            self._why_ineligible = why
            self._wake.set()

    async def hand_over(self, to: str) -> None:
        """Releases this node's term in favour of ``to``, or raises ``ClusterError`` as ``Coordinator`` describes.

        Other nodes wait for ``config.head_start_seconds``; then any node may campaign.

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
            self._step_down_if_expired()
            term = self._term
            if term is None:
                raise not_master_error(self.config.node)
            await self._release_term(term, to)

    async def promote(self) -> None:
        """Raises ``cluster.elects``."""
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

    async def _renew_or_poll(self) -> float:
        """Renews a held term or else polls etcd, records any failure, and returns the seconds until the next call.

        First steps down from a term that has expired or is fenced off. A poll may make this node the master.
        """
        async with self._lock:
            self._step_down_if_expired()
            self._apply_fence()
            sent = self._clock()
            try:
                if self._term is not None:
                    again = await self._renew_term(self._term, sent)
                else:
                    again = await self._poll()
            except EtcdError as error:
                return self._record_failure(str(error))
            except ClusterError as error:
                return self._record_failure(error.message)
            self._failures = 0
            self._problem = ""
            self._out_of_touch = False
            return 0.0 if again else max(0.0, sent + self.config.renew_seconds - self._clock())

    async def _poll(self) -> bool:
        """Reads etcd, then follows the master, campaigns, resumes this node's term or ends an outdated term.

        Returns whether to poll again at once.
        """
        key_state = await self._terms.read_snapshot()
        self._last_contact_seconds = self._clock()
        holder = key_state.holder
        if holder is None:
            return await self._on_no_leader(key_state)
        if self._is_outdated(holder):
            # etcd has gone back in time, or the cluster comes from another mode. Nobody who knows can follow this term.
            self._publish_follower_state(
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
            self._publish_follower_state(holder.node, f"{holder.node} holds the lease in etcd")
            return False
        if not self._terms.is_own(holder):
            self._publish_follower_state(
                "", "the lease is held by this node before its last boot, or by another host of its name"
            )
            return False
        if self._eligible or holder.epoch == self._held_epoch:
            return await self._resume_term(holder, key_state.last)
        self._publish_follower_state("", self._ineligible_reason())
        return False

    async def _on_no_leader(self, key_state: EtcdSnapshot) -> bool:
        """Campaigns if this node is eligible and no other node is the successor; otherwise publishes why not.

        Returns whether to poll again at once.
        """
        if not self._eligible:
            self._publish_follower_state("", self._ineligible_reason())
        elif key_state.successor not in {"", self.config.node}:
            self._publish_follower_state("", f"a switchover to {key_state.successor} is under way")
        else:
            if not key_state.successor:  # jitter, to avoid a thundering herd
                await asyncio.sleep(random.uniform(0, self.config.attempt_seconds / 20))
            return self._start_term(await self._terms.campaign(key_state, self._highest_epoch))
        return False

    def _is_outdated(self, holder: LeaderKeyHolder) -> bool:
        """Returns whether this node has followed a higher epoch than the holder's, or another master in that epoch."""
        if holder.epoch != self._highest_epoch:
            return holder.epoch < self._highest_epoch
        return bool(self._highest_master) and holder.node != self._highest_master

    async def _resume_term(self, holder: LeaderKeyHolder, last: str) -> bool:
        """Resumes the term that this node still has in etcd. Returns true, to poll again at once, if that fails."""
        # ``None`` makes ``resume`` wait for a predecessor anew. An equal create revision means the same term.
        serve_after = None
        if (
            self._former_term is not None
            and self._former_term.holder.create_revision == holder.create_revision
        ):
            serve_after = self._former_term.serve_after_seconds
        elif holder.epoch == self._held_epoch:
            serve_after = 0.0  # it serves, or has served until now
        return self._start_term(await self._terms.resume(holder, last, serve_after))

    async def _renew_term(self, term: Term, sent: float) -> bool:
        """Renews the term and publishes its new end.

        If the term is lost, steps down and returns true, to poll at once.
        """
        try:
            proof = await self._terms.renew(term, sent)
        except TermOverError as over:
            # The term may have expired during the await. A second ``_step_down`` would erase ``_former_term``.
            if self._term is term:
                self._step_down(str(over))
            return True
        self._last_contact_seconds = self._clock()
        self._step_down_if_expired()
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

    async def _release_term(self, term: Term, to: str) -> None:
        """Steps down and releases the term in etcd in favour of ``to``. Raises ``cluster.unreachable`` on failure."""
        try:
            head_start = await self._terms.prepare_release()
        except EtcdError as error:
            raise _hand_over_error(to, f"{error}; nothing has changed") from None
        self._step_down_if_expired()
        if self._term is not term:
            raise _hand_over_error(to, "the lease ran out meanwhile")
        # etcd may apply the release whatever it replies, so step down first.
        # If it is not applied, ``_held_epoch`` lets ``_poll`` resume the term even on a node that is not eligible.
        self._held_epoch = term.holder.epoch
        self._step_down(f"handing over to {to}")
        self._wake.set()
        try:
            released = await self._terms.release(term, to, head_start)
        except EtcdError as error:
            raise _hand_over_error(to, f"{error}; it may have happened all the same") from None
        if not released:
            raise _hand_over_error(to, "the lease in etcd has changed meanwhile")
        self._held_epoch = 0

    # -- state changes

    def _start_term(self, term: Term | None) -> bool:
        """Adopts and publishes the term and returns false; returns true, to poll again, for no term or an expired one.

        A term that arrives expired can be resumed from its etcd key.
        """
        if term is None or self._clock() >= term.until_seconds:
            return True
        self._highest_epoch = term.holder.epoch
        self._highest_master = self.config.node
        self._held_epoch = 0
        self._term = term
        self._publish_term(term)
        return False

    def _publish_term(self, term: Term) -> None:
        """Publishes this node locally as the master of the term, and sets the expiry timer. Writes nothing to etcd."""
        self._publish_leadership(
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
        """Steps down if the term has expired, or sets the timer again if it fired early."""
        self._step_down_if_expired()
        if self._term is not None:  # the loop's clock was ahead
            self._set_expiry_timer(self._term)

    def _step_down_if_expired(self) -> None:
        """Steps down if the term has run out.

        Runs before any input: a frozen process may wake to replies for an expired term.
        """
        if self._term is not None and self._clock() >= self._term.until_seconds:
            self._step_down(f"its lease was not renewed: {self._problem or 'no answer in time'}")

    def _apply_fence(self) -> None:
        """Adopts a higher epoch from the fence and steps down: nodes that know that epoch would reject this term."""
        epoch, master = self._fence()
        if epoch <= self._highest_epoch:
            return
        self._highest_epoch = epoch
        self._highest_master = master
        if self._term is not None:
            self._step_down(f"{master} was followed in epoch {epoch} already")

    def _step_down(self, why: str) -> None:
        """Ends the term locally, keeps it as the former term and publishes this node as a follower."""
        self._former_term = self._term
        self._term = None
        self._publish_leadership(LeadershipState(NodeRole.FOLLOWER, self._highest_epoch, why=why))

    def _ineligible_reason(self) -> str:
        return self._why_ineligible or "this node is not fit to be the master"

    def _publish_follower_state(self, master: str, why: str) -> None:
        """Publishes this node locally as a follower of ``master`` ("" for none), in the highest epoch known."""
        self._publish_leadership(LeadershipState(NodeRole.FOLLOWER, self._highest_epoch, master, why))

    def _record_failure(self, why: str) -> float:
        """Records a failed attempt and returns the seconds until the next.

        A follower that has not reached etcd for a whole lease publishes its role as unknown.
        """
        self._problem = why
        now = self._clock()
        out_of_touch = now - self._last_contact_seconds >= self.config.lease_seconds
        if self._term is None and out_of_touch and not self._out_of_touch:
            # What was known last stays: engines go on with that master's MetaService.
            last_leadership = self._leadership
            self._out_of_touch = True
            self._publish_leadership(
                LeadershipState(NodeRole.UNKNOWN, last_leadership.epoch, last_leadership.master, why)
            )
        self._failures += 1
        # A round is one failure per member; the settings require at least one member. The pause doubles per round.
        rounds = self._failures // len(self.config.endpoints)
        if self._failures % len(self.config.endpoints):
            return 0.0  # the next member may answer
        pause_seconds = backoff_seconds(rounds, _MIN_PAUSE_SECONDS, self.config.max_pause_seconds)
        return pause_seconds * random.uniform(0.5, 1.0)

    def _publish_leadership(self, leadership: LeadershipState) -> None:
        """Stores the state and calls both callbacks, if the state has changed."""
        if leadership != self._leadership:
            self._leadership = leadership
            self._on_leadership(leadership)
            self._on_change(leadership)

    async def _watch_etcd_keys(self) -> None:
        """Wakes the loop whenever an etcd key changes. The loop reads etcd itself, so this affects only latency."""
        while True:
            with survive_errors_endless("watching etcd"), suppress_and_log("watching etcd", EtcdError):
                async with contextlib.aclosing(self.client.watch(self._keys.watch_request())) as answers:
                    async for answer in answers:
                        self._wake.set()
                        if answer.canceled:
                            break
            await asyncio.sleep(random.uniform(0.5, 1.0))


def _hand_over_error(to: str, why: str) -> ClusterError:
    return ClusterError(
        f"mastership was not handed over to {to}",
        why=why,
        hint="etcdctl endpoint health says how its members are; kvtierctl status whether this node is still the master",
        code="cluster.unreachable",
    )
