"""Takes all that happens in a run, and checks the invariants at each stop and start of a unit."""

import collections
import dataclasses
import math

from tests.rollouts.judge.contact import DECISION_SECONDS, Contact
from tests.rollouts.judge.failures import Failures
from tests.rollouts.judge.models import Models
from tests.rollouts.judge.revisions import Revisions
from tests.rollouts.judge.service import CHECK_OUTAGE_SECONDS, check_outage
from tests.rollouts.judge.turns import Turns
from tests.rollouts.judge.wishes import NOTICE_SECONDS, Wish

POOL_RECOVERY_SECONDS = 120.0  # for so long after a unit of the pool has ended, its clients may be restarted


@dataclasses.dataclass(frozen=True)
class PlannedStop:
    """The circumstances in which a daemon has stopped a unit that served or loaded."""

    at_seconds: float
    was_asked_for: bool
    was_repair: bool


class Judge:
    """Attributes:
    edited_seconds: By host, when the operator last wrote anything there.
    linked_seconds: By host, when its links to the weights last changed.
    least_serving: By model, the fewest engines that have served at one time since the script began.
    stopped_runs: Those that the operator has stopped and then renamed.
    """

    def __init__(self, world):
        self.contact = Contact(world)
        self.failures = Failures(world)
        self.turns = Turns(world, self.contact)
        self.models = Models(world)
        self.revisions = Revisions(world)
        self.edited_seconds = collections.defaultdict(lambda: -1e9)
        self.linked_seconds = collections.defaultdict(lambda: -1e9)
        self.least_serving = {}
        self.stopped_runs = set()
        self.event_counts = collections.Counter()
        self._world = world
        self._wishes = collections.defaultdict(Wish)
        self._planned_stops = {}  # by run
        self._free_runs = set()
        self._pool_loss_seconds = -1e9
        world.network.on_message = self._message_arrived

    def wish(self, host, slot):
        return self._wishes[self._world.layout.hosts_of(host.name, slot)[0], slot]

    def count_serving(self, model):
        return sum(
            run.serves and run.is_head and run.service == model for run in self._world.running("engine")
        )

    # -- daemons

    def daemon_started(self, host):
        self.contact.end_outage(("daemon", host.name))
        self.revisions.note_fault()
        loop = self._world.loop
        loop.call_later(NOTICE_SECONDS, self._drop_edited_wishes, host, context=loop.context)

    def _drop_edited_wishes(self, host):
        """Lets a new daemon drop an apply's restart that would bring an edit which nobody has applied."""
        for slot, run in host.backend.last_runs.items():
            self.wish(host, slot).drop_if_edited(host, "XY" if run.kind == "engine" else "P")

    def daemon_ended(self, host):
        self.contact.begin_outage(("daemon", host.name), host.name, self._world.hosts.keys() - {host.name})
        self.revisions.note_fault()

    def file_replaced(self, host, old_engines):
        """Takes a daemon's replacement of its main file for an operator's edit and ``apply`` on that host."""
        now_seconds = self._world.now_seconds
        self.edited_seconds[host.name] = now_seconds
        for slot in {*old_engines, *host.settings.names, "pool", "meta"}:
            wish = self.wish(host, slot)
            wish.owe_nothing()  # invariant 11 asks for the file's values
            wish.asked_seconds = now_seconds
            wish.is_stopped = slot in old_engines and slot not in host.settings.names
            wish.starts_freely |= slot in host.settings.names and slot not in old_engines
            if wish.is_stopped:
                self.turns.end((host.name, slot))

    def event_logged(self, host, kind, message):
        self.event_counts[kind] += 1
        if kind == "revision.received":
            self.revisions.arrival_logged(host, message)
        if kind == "revision.failed":
            self.revisions.failure_logged(host, message)
        if kind == "clients.outage":
            world = self._world
            world.loop.call_later(CHECK_OUTAGE_SECONDS, check_outage, world, context=world.loop.context)

    def _message_arrived(self, sender, receiver, method, sent_seconds):
        hosts = self._world.hosts
        if method.endswith("/Hello") and sender in hosts[receiver].settings.peers:
            self.failures.heartbeat_arrived(hosts[sender], hosts[receiver], sent_seconds)

    # -- units

    def unit_stopping(self, run):
        """Is called just before the daemon's stop signal takes effect."""
        wish = self.wish(run.host, run.slot)
        if not run.values or wish.is_stopped or run in self.stopped_runs or self._is_lost_anyway(run):
            return
        is_healing = self._world.pool.is_quarantined(run.host)
        lost_pool = self._world.now_seconds - self._pool_loss_seconds < POOL_RECOVERY_SECONDS
        lacks_pool = run.kind == "engine" and "pool" in self._world.layout.features and not run.uses_pool
        is_repair = is_healing or lost_pool or lacks_pool
        self._planned_stops[run] = PlannedStop(
            self._world.now_seconds, wish.asked_seconds is not None, is_repair
        )
        if run.kind == "engine" and not wish.skips_turn and not self._is_down_by_change(run):
            self.turns.begin(run, is_healing=is_healing)

    def _is_down_by_change(self, run):
        """Whether the run is still loading a change that it has got without a planned stop, as after a reboot."""
        served = run.previous
        while served is not None and not self.failures.is_noticed(served):
            served = served.previous
        if self.failures.is_noticed(run) or served is None:
            return False
        if run.previous in self._planned_stops:
            return self._is_down_by_change(run.previous)  # then that stop has taken nothing away either
        return served.values != run.values or served.spec.digest != run.spec.digest

    def _is_lost_anyway(self, run):
        """Whether stopping the run takes nothing away, or must not wait."""
        previous = run.previous
        is_loading = run.loaded_seconds is None
        is_retry = is_loading and previous is not None and previous.ended_by == "exit"
        parts = [self._world.hosts[name].backend.last_runs.get(run.slot) for name in run.hosts]
        lacks_part = not all(part is not None and part.is_active for part in parts)
        # Such a run may store blocks under the keys of other weights.
        linked_seconds = max(self.linked_seconds[name] for name in run.hosts)
        may_mix_weights = run.started_seconds - DECISION_SECONDS <= linked_seconds and run.kind == "engine"
        if not is_loading and not lacks_part:
            may_mix_weights &= linked_seconds <= _proof_seconds(run, parts) or not self.failures.is_noticed(
                run
            )
        parts_differ = not lacks_part and len({part.values.get("W") for part in parts}) > 1
        return run.is_stuck or is_retry or lacks_part or may_mix_weights or parts_differ

    def unit_ended(self, run):
        self.failures.unit_ended(run)
        if run.kind in {"meta", "pool", "endpoint"}:
            self._pool_loss_seconds = self._world.now_seconds
        if run.ended_by not in {"stop", "kill"}:
            self.turns.end(run.identity)
        if run.service in self.least_serving:
            self.least_serving[run.service] = min(
                self.least_serving[run.service], self.count_serving(run.service)
            )

    def unit_serves(self, run):
        self.failures.unit_serves(run)
        self.revisions.unit_serves(run)
        self.turns.end(run.identity)
        self._world.loop.call_later(NOTICE_SECONDS, self._close_wish, run)

    def _close_wish(self, run):
        wish = self.wish(run.host, run.slot)
        if not run.serves or wish.asked_seconds is None or run.started_seconds < wish.asked_seconds:
            return
        wish.end_permissions()
        if all(map(_runs_as_written, (run, *run.partners))):
            wish.asked_seconds = None

    def unit_started(self, run):
        wish = self.wish(run.host, run.slot)
        is_forced = wish.ignores_halt and not wish.is_advised
        if wish.starts_freely or is_forced or self.failures.has_unrecorded_edit(run):
            self._free_runs.add(run)
        elif run.previous in self._planned_stops:
            self._check_planned_restart(run, self._planned_stops[run.previous], wish)
        elif run.previous is not None and run.previous.values != run.values:
            self._check_change_after_fault(run, wish)

    def _check_planned_restart(self, run, stop, wish):
        violate = self._world.violate
        changed_keys = {key for key, _ in run.values.items() - run.previous.values.items()}
        if changed_keys and (failure := self.failures.known_halt(run, stop.at_seconds)):
            violate("6" if wish.is_advised else "2", f"{run} was stopped to get {failure}")
        self.models.change_started(run, stop.at_seconds)
        if stop.was_asked_for or wish.asked_seconds is not None:
            return
        if not stop.was_repair:
            violate("7", f"{run} was restarted, although nobody had asked for that")
        elif changed_keys and self._has_other_engines(run):
            violate("3", f"an automatic restart has brought {run} another {', '.join(sorted(changed_keys))}")

    def _has_other_engines(self, run):
        return len(run.host.settings.peers) > 1 or len(run.host.settings.names) > 1 or run.kind != "engine"

    def _check_change_after_fault(self, run, wish):
        if any(map(self.failures.tries_change, self._last_ended_parts(run))):
            return  # its engine is down by a change, so it has nothing to lose
        if run.spec.id != run.previous.spec.id:
            return  # it was renamed while down, and like an added engine has no earlier settings to start with
        name = "6" if wish.is_advised else "3"
        decided_seconds = max(
            run.previous.ended_seconds or 0.0, run.started_seconds - run.host.weights_read_seconds * 4 - 1
        )
        if failure := self.failures.known_halt(run, decided_seconds):
            self._world.violate(name, f"{run} was down, and has got {failure}")
        if run.kind == "meta":
            return  # its start does not wait for the other nodes' answers
        new_values = run.values.items() - run.previous.values.items()
        untried = {item for item in new_values if not self.failures.has_served(run.service, dict([item]))}
        for rival in self._world.running(run.kind):
            is_rival = rival.service == run.service and rival.identity != run.identity
            is_trying = rival.is_active and rival not in self._free_runs and self._is_first_try(rival)
            if not (is_rival and is_trying and untried & rival.values.items()):
                continue
            if not self.contact.may_have_missed(run.host, rival.host, rival.started_seconds):
                self._world.violate(
                    name, f"{run} was down, and has got the untried change that {rival} tries"
                )

    def _last_ended_parts(self, run):
        """Returns the run before this one and, for a follower, the last run of its head that has ended."""
        head = None if run.is_head else self._world.hosts[run.hosts[0]].backend.last_runs.get(run.slot)
        if head is not None and head.is_active:
            head = head.previous
        return [run.previous, *filter(None, [head])]

    def _is_first_try(self, run):
        return self.failures.tries_change(run) and run.previous.values != run.values


def _runs_as_written(run):
    settings = run.host.settings
    has_old_name = run.spec.name != settings.names.get(run.slot, run.spec.name)
    return run.values.items() <= settings.values.items() and not has_old_name


def _proof_seconds(run, parts):
    """Returns by when a daemon has read the weights of a loaded run for the last time."""
    if run.is_head:
        return run.loaded_seconds + NOTICE_SECONDS
    # Only its head's readiness shows that a follower has loaded, and that must reach the follower's node first.
    if any(part.loaded_seconds is None for part in parts):
        return math.inf
    return max(part.loaded_seconds for part in parts) + 2 * NOTICE_SECONDS + run.host.weights_read_seconds
