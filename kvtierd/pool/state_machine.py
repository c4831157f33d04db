"""The state machine that recovers the pool after a MetaService restart. Pure: samples in, actions out.

A survivor is a client process that was connected to the previous MetaService instance.

Why it is needed (measured on MemCache 1.3.0):

- Survivors replay their lists of keys, which may be outdated and point at other keys' bytes. So after any end that
  was not a quiesced stop, nothing may be read until the pool was purged, unless the reuse gate vouches for the lists.
- A purge before every survivor has replayed its blobs leaves what is replayed later. So survivors first.
- A client that joins before the survivors are back takes a survivor's rank and destroys the pool when it
  leaves. So new clients are admitted last.
- A survivor's role report can get lost; joiners then hang. Cutting the connections once brings it back. A rank
  that was cut off while it joined has no role either, and no cut helps until it has left (see ``joining``).
"""

import collections
import dataclasses
import enum
import math
from typing import Any, Literal, Self

from kvtierd.base.held_since import HeldSince
from kvtierd.memcache.health import (
    MAX_JOIN_SECONDS,
    ExpectedPool,
    PoolState,
    check_joinable,
    check_pool_ready,
    ranks_with_unknown_role,
)

SURVIVORS_SECONDS = (
    10.0  # survivors need 2.1 to 2.5 s; so long after the last replayed key they count as gone
)
MAX_REPLAY_SECONDS = 600.0  # however steady its progress
UNKNOWN_ROLE_SECONDS = 2.0  # a role report that has not come by then is lost
CUT_PAUSE_SECONDS = 5.0
MAX_CUTS = 5  # for one rank
CURED_SECONDS = 60.0  # without a cut; a rank that has its role then may be cut for again
FEW_KEYS = 10_000  # their purge is over before its progress could be shown
PURGE_PAUSE_SECONDS = 2.0
LOST_ROLE_REMEDY = (
    "running engines go on, new ones cannot join:"
    " kvtierctl restart meta makes all clients report their roles again"
)
LOST_MEMBER_REMEDY = (
    "before MemCache 1.3, clients that outlived a rank and the MetaService together let nobody join:"
    " kvtierctl stop --all, then kvtierctl start --all"
)


class PoolAction(enum.StrEnum):
    """What the controller is to do. All but the last two are commands to the endpoint."""

    RECOVER = "recover"
    SERVE = "serve"
    ADMIT_ALL = "admit-all"
    CUT = "cut"
    UNMOUNT = "unmount"  # the ranks with orphaned keys; if that fails, the actions behind it are left out
    PURGE = "purge"
    KEEP = "keep"  # only reported: the blocks have outlived a crash


State = Literal["down", "meta_up", "pool_ready", "joinable"]
Phase = Literal["fresh", "recovering", "serving"]
_DESCRIPTIONS: dict[State, str] = {
    "down": "the pool is down",
    "meta_up": "the pool is not ready",
    "pool_ready": "the pool is ready, but accepts no new clients",
    "joinable": "the pool accepts clients",
}


@dataclasses.dataclass(frozen=True, slots=True)
class PoolInputs:
    """One sample of the MetaService, the endpoint and the clients.

    Attributes:
        now_seconds: A monotonic clock.
        instance: The MetaService's instance id; ``None`` when it is not running.
        meta_up: It is up, hold-off included.
        meta_problem: Why it is not up.
        pool: The pool as it reports it; ``None`` when it does not answer.
        endpoint_mode: "serve", "quiesce", "recover"; ``None`` without an endpoint or when it does not answer.
        endpoint_admission: "all" or "survivors"; ``None`` likewise.
        has_quiesced: This daemon has asked for a quiesce; until then, any is left from its predecessor.
        clean_stop: The previous instance was quiesced before it stopped.
        handed_over: The previous master handed over with nothing in flight, so the endpoint is recovering from a
            switchover and not from a crash.
        first_start: The cluster's first MetaService: the endpoint is recovering only because it got its first
            target.
        survivors_missing: Survivors that have not reconnected, including those without a rank.
        joined_ranks: Those that the endpoint or a peer knows to have finished joining.
        many_nodes: The pool spans nodes, each of which counts its own survivors. A missing rank is not waited for
            then: its host may be lost.
        inherited: The previous MetaService ran on another node and no endpoint reports that; clients replay its
            data.
        survivors_seconds: How long survivors are waited for.
        clients_alive: Some process that may have a rank is running: without any there are no survivors to wait for.
        endpoint_is_due: There is an endpoint, but it does not answer or has not found the MetaService yet.
        doubt: Why the endpoint suspects wrong blocks in the pool, or "".
        replaying, replayed_keys: How many providers replay now, and how many keys they have sent since the endpoint's start.
        orphaned_ranks: Those that have no provider, but may have keys in the MetaService.
        why_purge: Why the blocks cannot be kept after a crash; ``None`` if they can.
        keys_to_purge: How many are left, while a long purge is making progress.
    """

    now_seconds: float
    instance: str | None
    meta_up: bool
    meta_problem: str
    pool: PoolState | None
    endpoint_mode: str | None
    endpoint_admission: str | None
    has_quiesced: bool = True
    clean_stop: bool = False
    handed_over: bool = False
    first_start: bool = False
    survivors_missing: int = 0
    joined_ranks: frozenset[int] = frozenset()
    many_nodes: bool = False
    inherited: bool = False
    survivors_seconds: float = SURVIVORS_SECONDS
    clients_alive: bool = True
    endpoint_is_due: bool = False
    doubt: str = ""
    replaying: int = 0
    replayed_keys: int = 0
    orphaned_ranks: tuple[int, ...] = ()
    why_purge: str | None = "there is no reuse gate"
    keys_to_purge: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class PoolView:
    """The pool's state, with the reasons why it has not reached the next state."""

    state: State = "down"
    reasons: tuple[str, ...] = ("not sampled yet",)
    phase: Phase = "fresh"
    purge_due: bool = False
    progress: str = ""  # of a replay or a long purge; it is the only reason then

    def describe(self) -> str:
        """Returns the state and its reasons as one line, for events and status."""
        return self.summary + (f": {'; '.join(self.reasons)}" if self.reasons else "")

    @property
    def summary(self) -> str:
        """The state in words."""
        return _DESCRIPTIONS.get(self.state, f"the pool is {self.state}")  # a newer master may publish others


NO_POOL = PoolView(reasons=("the settings have no [pool]",))


class _ReplayProgress:
    """Follows the count of replayed keys."""

    def __init__(self) -> None:
        self.keys = 0  # of the present replay, or the last one
        self.advanced_seconds = -math.inf
        self.is_under_way = False
        self._began_seconds = -math.inf
        self._total: int | None = None

    def update(self, sample: PoolInputs) -> None:
        """Counts the keys replayed since the last sample, and updates ``is_under_way``."""
        now = sample.now_seconds
        if not sample.endpoint_is_due:
            added = 0 if self._total is None else sample.replayed_keys - self._total
            self._total = sample.replayed_keys
            if added > 0:
                self._add_keys(added, now)
        is_recent = now < self.advanced_seconds + SURVIVORS_SECONDS
        self.is_under_way = (
            bool(sample.replaying) and is_recent and now < self._began_seconds + MAX_REPLAY_SECONDS
        )

    def _add_keys(self, keys: int, now: float) -> None:
        """Adds replayed keys to the count, which begins anew after ``SURVIVORS_SECONDS`` without any."""
        if now >= self.advanced_seconds + SURVIVORS_SECONDS:
            self.keys = 0
            self._began_seconds = now
        self.keys += keys
        self.advanced_seconds = now


class PoolStateMachine:
    """Decides when the pool is closed, purged and opened.

    Call ``step`` with each sample, execute the actions that it returns, and call ``record_purge_end`` after a purge.
    """

    def __init__(self, expected: ExpectedPool) -> None:
        self.expected = expected
        self.view = PoolView()
        self._instance: str | None = None
        # Role by rank, as last seen with all roles known: the ranks that a recovery waits for.
        self._members: dict[int, str] = {}
        self._phase: Phase = "fresh"
        # When the wait for survivors began. It is not saved, so a new daemon waits the full time again.
        self._waiting_since_seconds: float | None = None
        self._replay = _ReplayProgress()
        self._may_keep_blocks = False  # the purge that is due will be left out, as things stand
        self._purge_due = False
        # Kept until a purge has succeeded: the endpoint forgets its doubt when one begins, and when it restarts.
        self.doubt = ""
        self._purging_instance: str | None = None  # the instance that is being purged
        self._next_purge_seconds = 0.0
        self._role_unknown_since: HeldSince[int] = HeldSince()  # by rank
        self._next_cut_seconds = 0.0
        self._cuts: collections.Counter[int] = collections.Counter()  # by the rank that they were made for
        # The ranks that had not come back when that wait ended.
        self._given_up_ranks: tuple[int, ...] = ()

    # -- saved state

    def dump_state(self) -> dict[str, Any]:
        """Returns the instance, the members, any doubt, and whether a purge or recovery is due, as JSON values.

        The next daemon restores them. Timers and counts of cuts are left out.
        """
        saved = {
            "instance": self._instance,
            "purge_due": self._purge_due,
            "members": {str(rank): role for rank, role in self._members.items()},
            "recovering": self._phase == "recovering",
        }
        return saved | {"doubt": self.doubt} if self.doubt else saved

    def restore(self, saved: dict[str, Any]) -> Self:
        """Restores what ``dump_state`` returned, and returns ``self``. Invalid values count as an unclean stop."""
        try:
            self._instance = saved["instance"]
            self._purge_due = bool(saved["purge_due"])
            self.doubt = str(saved.get("doubt", ""))
            self._members = {int(rank): str(role) for rank, role in saved["members"].items()}
            if saved["recovering"]:
                self._phase = "recovering"
        except KeyError, TypeError, ValueError, AttributeError:
            self._instance = None
            self._members = {}
            self._purge_due = True
            self._phase = "recovering"
        return self

    # -- transitions

    def step(self, sample: PoolInputs) -> tuple[PoolAction, ...]:
        """Begins or advances a recovery from one sample, updates ``view``, and returns the actions, in order.

        A new MetaService, a doubt or a recovering endpoint begins a recovery. There are no actions while the
        MetaService is down or silent, or during a long purge.
        """
        self._replay.update(sample)
        self.doubt = sample.doubt or self.doubt
        self._purge_due |= bool(self.doubt)
        self._may_keep_blocks = sample.why_purge is None and self._purging_instance is None and not self.doubt
        if sample.instance is None:
            self.view = self._make_view("down", (sample.meta_problem or "the MetaService is not running",))
            return ()
        if sample.instance != self._instance:
            self._handle_new_instance(sample)
        elif self._phase == "serving" and (
            self.doubt or sample.endpoint_mode == "recover" or sample.endpoint_admission == "survivors"
        ):
            # The instance is the same, but its clients were cut off (a hang, a restarted endpoint): survivors first.
            self._begin_recovery(sample, unclean=False)
        is_long_purge = sample.keys_to_purge is not None and (
            sample.pool is None or sample.keys_to_purge > FEW_KEYS
        )
        if is_long_purge:
            self.view = self._busy_view(sample, f"it is being purged: {sample.keys_to_purge:,} keys are left")
            return ()
        if sample.pool is None and self._replay.is_under_way:
            self.view = self._replay_view(sample)  # a MetaService that takes keys is busy, not down
            return ()
        if sample.pool is None:
            reason = "the MetaService does not answer"
            if not sample.meta_up and sample.meta_problem:
                reason = sample.meta_problem
            self.view = self._make_view("down", (reason,))
            return ()
        actions = (
            self._step_recovering(sample, sample.pool)
            if self._phase != "serving"
            else self._step_serving(sample, sample.pool)
        )
        self._update_view(sample, sample.pool)
        return actions

    def record_purge_end(self, *, ok: bool, now_seconds: float) -> None:
        """Records the outcome of the purge that ``step`` asked for. A failed purge is asked for again after a pause.

        A success clears the due purge and the doubt, unless the MetaService was replaced meanwhile.
        """
        purged = self._purging_instance
        self._purging_instance = None
        # If the MetaService was replaced during the purge, its survivors may replay wrong keys after it.
        # So a purge counts only for the instance for which it began.
        if ok and purged == self._instance:
            self._purge_due = False
            self.doubt = ""
        elif not ok:
            self._next_purge_seconds = now_seconds + PURGE_PAUSE_SECONDS

    def _handle_new_instance(self, sample: PoolInputs) -> None:
        """Records a new instance of the MetaService, and begins a recovery unless this is a plain first start.

        The recovery is unclean except after a quiesced stop, a clean switchover or the cluster's first start.
        """
        first = self._instance is None and self._phase == "fresh"
        # Only now: ``first`` depends on the previous instance.
        self._instance = sample.instance
        self._cuts.clear()
        if first and sample.endpoint_mode != "recover" and not (sample.inherited or sample.handed_over):
            return
        # A recovering endpoint saw a crash: the quiesce had expired before the stop.
        died = not sample.clean_stop or sample.endpoint_mode == "recover" or sample.inherited
        first_in_cluster = first and sample.first_start
        self._begin_recovery(sample, unclean=died and not sample.handed_over and not first_in_cluster)

    def _begin_recovery(self, sample: PoolInputs, *, unclean: bool) -> None:
        """Enters the phase "recovering" and restarts the wait for survivors.

        With ``unclean`` a purge becomes due. The members are forgotten if no client is alive or the pool spans nodes.
        """
        self._phase = "recovering"
        self._waiting_since_seconds = sample.now_seconds
        self._replay.keys = 0
        self._given_up_ranks = ()
        self._role_unknown_since.clear()
        if not sample.clients_alive or sample.many_nodes:
            self._members = {}
        if unclean:
            self._purge_due = True

    def _step_recovering(self, sample: PoolInputs, pool: PoolState) -> tuple[PoolAction, ...]:
        """Advances a recovery and returns its actions: wait for survivors, purge or keep the blocks, then open."""
        actions: list[PoolAction] = []
        if self._purge_due and sample.endpoint_mode == "serve":
            actions.append(PoolAction.RECOVER)
        actions += self._plan_cut_for_lost_roles(sample, pool)
        if self._waiting_since_seconds is None:
            self._waiting_since_seconds = sample.now_seconds
        waited_seconds = sample.now_seconds - self._waiting_since_seconds
        members_are_back, _ = check_joinable(pool, self._members)
        survivors_missing = sample.survivors_missing if sample.clients_alive else 0
        ranks_missing = bool(self._members) and not members_are_back
        is_incomplete = ranks_missing or survivors_missing or sample.replaying or sample.endpoint_is_due
        idle_seconds = min(waited_seconds, sample.now_seconds - self._replay.advanced_seconds)
        if is_incomplete and idle_seconds < sample.survivors_seconds and waited_seconds < MAX_REPLAY_SECONDS:
            return tuple(actions)
        # The wait is over. The purge must stay below it, since it would miss what a survivor replays later.
        if not members_are_back:
            self._given_up_ranks = tuple(sorted(set(self._members) - {r.rank for r in pool.cluster.ranks}))
            self._members = {r: role for r, role in self._members.items() if r not in self._given_up_ranks}
        if self._purge_due and self._may_keep_blocks:
            self._purge_due = False
            actions.append(PoolAction.KEEP)
        if self._purge_due:
            if self._purging_instance is None and sample.now_seconds >= self._next_purge_seconds:
                self._purging_instance = self._instance
                actions.append(PoolAction.PURGE)
            return tuple(actions)
        self._phase = "serving"
        self._record_members(pool)
        return (*actions, *self._actions_to_open(sample, restarted=True))

    def _step_serving(self, sample: PoolInputs, pool: PoolState) -> tuple[PoolAction, ...]:
        """Updates the members of a serving pool, and returns the actions that mend lost roles and open the endpoint."""
        cuts = self._plan_cut_for_lost_roles(sample, pool)
        self._record_members(pool)
        return (*cuts, *self._actions_to_open(sample))

    def _record_members(self, pool: PoolState) -> None:
        """Records the ranks and roles that the next recovery waits for, unless a role is unknown."""
        if not ranks_with_unknown_role(pool.cluster):
            self._members = pool.cluster.roles()

    def _actions_to_open(self, sample: PoolInputs, *, restarted: bool = False) -> tuple[PoolAction, ...]:
        """Returns the actions that open the endpoint to all clients and requests, after unmounting orphaned ranks.

        A quiesce is deliberate, so it is ended only after the restart that it prepared, or if its daemon is gone.
        """
        actions: list[PoolAction] = []
        # A quiesce first waits for loads, so that of a killed daemon can take effect after this one's first sample.
        is_quiesce_over = restarted or not sample.has_quiesced
        if sample.endpoint_mode == "recover" or (is_quiesce_over and sample.endpoint_mode == "quiesce"):
            actions.append(PoolAction.SERVE)
        if sample.endpoint_admission == "survivors":
            actions.append(PoolAction.ADMIT_ALL)
        if actions and sample.orphaned_ranks:
            # Such keys would point into the memory of the next provider with that rank.
            actions.insert(0, PoolAction.UNMOUNT)
        return tuple(actions)

    def _plan_cut_for_lost_roles(self, sample: PoolInputs, pool: PoolState) -> list[PoolAction]:
        """Updates the timers of unknown roles, and counts and returns a ``CUT`` if one is due for a lost role."""
        now = sample.now_seconds
        unknown = ranks_with_unknown_role(pool.cluster)
        # A replay can delay the reports, and a cut would make it begin again.
        timed = () if self._replay.is_under_way else unknown
        self._role_unknown_since.observe(timed, now)
        # Not sooner: after a cut a rank is absent for a moment, and the cut that cures one may cost another its role.
        if now >= self._next_cut_seconds + CURED_SECONDS:
            for rank in pool.cluster.roles().keys() - unknown:
                del self._cuts[rank]
        lost = self._ranks_with_lost_role(sample, pool)
        curable = [rank for rank in lost if self._cuts[rank] < MAX_CUTS]
        # A rank that is still joining would erase the role of rank 0 again when it reconnects.
        may_be_joining = len(lost) < len(unknown)
        if not curable or may_be_joining or sample.endpoint_mode is None or now < self._next_cut_seconds:
            return []
        self._cuts.update(curable)
        self._next_cut_seconds = sample.now_seconds + CUT_PAUSE_SECONDS
        return [PoolAction.CUT]

    def _ranks_with_overdue_role(
        self, sample: PoolInputs, seconds: float = UNKNOWN_ROLE_SECONDS
    ) -> list[int]:
        """Returns the ranks whose role has been unknown for at least ``seconds``."""
        return self._role_unknown_since.lasting(seconds, sample.now_seconds)

    def _ranks_with_lost_role(self, sample: PoolInputs, pool: PoolState) -> list[int]:
        """Returns the ranks that had a role, and whose role report is overdue; all overdue ranks if no endpoint
        answers.
        """
        overdue = self._ranks_with_overdue_role(sample)
        if sample.endpoint_mode is None:
            return overdue  # nothing tells which had joined, and nothing can be cut
        with_memory = {segment.rank for segment in pool.segments if segment.total_bytes}
        # Nobody may know of a client that kvtierd does not run, but one that was joining has given up by then.
        outlasting = self._ranks_with_overdue_role(sample, MAX_JOIN_SECONDS)
        had_role = {*self._members, *sample.joined_ranks, *with_memory, *outlasting}
        return [rank for rank in overdue if rank in had_role]

    # -- the reported state

    def _update_view(self, sample: PoolInputs, pool: PoolState) -> None:
        """Sets ``view`` to the state that the pool has reached, with the reasons why it is not further."""
        if self._replay.is_under_way:
            self.view = self._replay_view(sample)
            return
        if not sample.meta_up:
            self.view = self._make_view("down", (sample.meta_problem,))
            return
        ready, why_not_ready = check_pool_ready(
            pool, self.expected, purge_due=self._will_purge, doubt=self.doubt
        )
        if not ready:
            blocked = pool.cluster.providers_only and self._given_up_ranks
            self.view = self._make_view("meta_up", why_not_ready + ((LOST_MEMBER_REMEDY,) if blocked else ()))
            return
        can_join, why_not_join = check_joinable(pool, self._members)
        reasons = list(why_not_join)
        if self._phase == "recovering":
            reasons.append("survivors of the MetaService's restart are still coming back")
        reasons += self._explain_unknown_roles(sample, pool)
        if can_join and not reasons:
            # Said once, in the event: the pool is whole without them, or it would not be ready.
            gone = "" if self.view.state == "joinable" else ", ".join(map(str, self._given_up_ranks))
            self.view = self._make_view(
                "joinable",
                (f"these ranks did not come back after the MetaService's restart: {gone}",) if gone else (),
            )
        else:
            self.view = self._make_view("pool_ready", tuple(reasons))

    def _explain_unknown_roles(self, sample: PoolInputs, pool: PoolState) -> list[str]:
        """Returns the view's reasons for overdue roles: broken joins, failed cuts, and the operator's remedy."""
        lost = self._ranks_with_lost_role(sample, pool)
        cuts_have_failed = any(self._cuts[rank] >= MAX_CUTS for rank in lost)
        reasons = [
            f"rank {rank} seems to have been cut off while it joined, and has to begin again"
            for rank in self._ranks_with_overdue_role(sample)
            if rank not in lost
        ]
        if cuts_have_failed:
            reasons.append(f"cutting the connections {MAX_CUTS} times did not bring the roles back")
        cannot_cut = sample.endpoint_mode is None or cuts_have_failed
        if lost and cannot_cut and self._phase == "serving":
            reasons.append(LOST_ROLE_REMEDY)
        return reasons

    @property
    def instance(self) -> str | None:
        """The id of the last MetaService that was seen running."""
        return self._instance

    @property
    def is_replaying(self) -> bool:
        """Whether providers are replaying their keys, with progress."""
        return self._replay.is_under_way

    @property
    def _will_purge(self) -> bool:
        return self._purge_due and not self._may_keep_blocks

    def _replay_view(self, sample: PoolInputs) -> PoolView:
        """Returns a view that says how many keys the providers have replayed so far."""
        return self._busy_view(
            sample, f"its providers are replaying their keys: {self._replay.keys:,} so far"
        )

    def _busy_view(self, sample: PoolInputs, progress: str) -> PoolView:
        """Returns a view with ``progress`` as its reason: "meta_up", or "down" while the MetaService is starting."""
        # A MetaService that is still starting stays down, or the state would go back when the work ends.
        is_starting = self.view.state == "down" and not sample.meta_up
        view = self._make_view("down" if is_starting else "meta_up", (progress,))
        return dataclasses.replace(view, progress=progress)

    def _make_view(self, state: State, reasons: tuple[str, ...]) -> PoolView:
        return PoolView(state, reasons, self._phase, self._will_purge)
