"""The results of earlier actions that rules take into account. Saved across restarts of the daemon."""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any

from kvtierd.base.state_file import from_stored
from kvtierd.observe.snapshot import EngineSnapshot
from kvtierd.policy.proposals import (
    HANDOVER_FAILING,
    AddHolder,
    AttachL3,
    DetachL3,
    Direction,
    Proposal,
    Rebalance,
    RemoveHolder,
    ResizeEngine,
    SetThresholds,
)
from kvtierd.quantities import HOUR_SECONDS
from kvtierd.settings.policy import PolicySettings

MAX_FUTILE_IN_A_ROW = 2
RETENTION_SECONDS = 86400.0
# A trial waits this multiple of the estimated time to fill the new memory.
FILL_MARGIN = 1.25
TRIAL_TIMEOUT_FACTOR = 4  # of its wait: a trial that still has no hit rate by then is dropped


@dataclasses.dataclass(frozen=True, slots=True)
class L3Detachment:
    """An engine whose L3 a rule detached. ``times``: how often recently; ``attached``: it has been attached again."""

    at_seconds: float
    times: int
    attached: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class GrowthTrial:
    """A growth of the pool whose effect on the hit rate is measured after ``wait_seconds``."""

    at_seconds: float
    # The fields are saved by position, so their order is part of the stored format.
    hit_rate_before: float
    wait_seconds: float


@dataclasses.dataclass(slots=True)
class ActionHistory:
    """Results of earlier actions. The decider updates it; rules only read it.

    Attributes:
        detached: Engines whose L3 was detached, by unit.
        trial: The last growth, while its effect is unknown.
        futile_in_a_row: Consecutive growths that did not raise the hit rate.
        futile_until_seconds: The pool does not grow before this time.
        refused_high_percent: The ``evict_high`` at which allocations failed recently.
        refused_at_seconds: When it was lowered for that reason.
        short_nodes: When each host gave memory back because it was short of memory.
        restarted_for_handovers: The decode engines to which no handover has succeeded since a rule restarted them.
    """

    detached: dict[str, L3Detachment] = dataclasses.field(default_factory=dict)
    trial: GrowthTrial | None = None
    futile_in_a_row: int = 0
    futile_until_seconds: float = 0.0
    refused_high_percent: int | None = None
    refused_at_seconds: float = 0.0
    short_nodes: dict[str, float] = dataclasses.field(default_factory=dict)
    restarted_for_handovers: set[str] = dataclasses.field(default_factory=set)

    def record_success(self, proposal: Proposal, policy: PolicySettings, now: float) -> None:
        """Records what rules must later know of a successful action, such as a detached L3 or a growth's trial."""
        action = proposal.action
        hit_rate = proposal.numbers.get("hit_rate")  # a rule leaves it out when the growth needs no trial
        if isinstance(action, DetachL3):
            before = self.detached.get(action.engine)
            self.detached[action.engine] = L3Detachment(now, (before.times if before else 0) + 1)
        elif isinstance(action, AttachL3) and action.engine in self.detached:
            self.detached[action.engine] = L3Detachment(
                now, self.detached[action.engine].times, attached=True
            )
        elif isinstance(action, SetThresholds) and proposal.direction == Direction.LOWER:
            # ``rules.thresholds._evaluate_lowering`` always gives this number: the threshold before it was lowered.
            self.refused_high_percent = int(proposal.numbers["high_percent"])
            self.refused_at_seconds = now
        elif isinstance(action, AddHolder | ResizeEngine) and hit_rate is not None:
            self.trial = GrowthTrial(now, float(hit_rate), _trial_seconds(proposal, action, policy))
        elif isinstance(action, RemoveHolder | Rebalance | ResizeEngine) and proposal.rule == "host-short":
            removed = action.remove if isinstance(action, Rebalance) else action
            self.short_nodes[removed.node] = now
        elif proposal.rule == HANDOVER_FAILING:
            self.restarted_for_handovers.add(proposal.target)

    def record_handovers(self, engines: Iterable[EngineSnapshot]) -> None:
        """Allows a further restart of the decode engines whose handovers succeed again."""
        self.restarted_for_handovers -= {engine.unit for engine in engines if engine.handovers == "working"}

    def evaluate_trial(self, hit_rate: float | None, policy: PolicySettings, now: float) -> None:
        """Ends the growth trial once it is due. Repeated futile growths suspend growth for ``[policy] futile``.

        Without a hit rate, the trial stays open until it times out, and is then dropped unjudged.
        """
        trial = self.trial
        if trial is None or now - trial.at_seconds < trial.wait_seconds:
            return
        if hit_rate is None:
            if now - trial.at_seconds > trial.wait_seconds * TRIAL_TIMEOUT_FACTOR:
                self.trial = None
            return
        self.trial = None
        helped = hit_rate - trial.hit_rate_before >= policy.grow_gain
        self.futile_in_a_row = 0 if helped else self.futile_in_a_row + 1
        if self.futile_in_a_row >= MAX_FUTILE_IN_A_ROW:
            self.futile_in_a_row = 0
            self.futile_until_seconds = now + policy.futile

    def prune(self, policy: PolicySettings, now: float) -> None:
        """Forgets expired records: futile growth, a refused threshold, hosts short of memory, and reattached engines."""
        if now >= self.futile_until_seconds:
            self.futile_until_seconds = 0.0  # after a reboot, any other value suspends growth again
        if now - self.refused_at_seconds >= RETENTION_SECONDS:
            self.refused_high_percent = None
        self.short_nodes = {node: at for node, at in self.short_nodes.items() if now - at < policy.futile}
        self.detached = {
            unit: entry
            for unit, entry in self.detached.items()
            if not entry.attached or now - entry.at_seconds < RETENTION_SECONDS
        }

    def clamp_times(self, policy: PolicySettings, now: float, *, rebooted: bool = False) -> None:
        """Sets future timestamps to ``now``; after a reboot all of them, since the clock has restarted.

        A growth trial with such a timestamp is dropped. After a reboot, a suspension of growth begins anew.
        """

        def clamp_time(at: float) -> float:
            return now if rebooted else min(at, now)

        self.detached = {
            unit: dataclasses.replace(entry, at_seconds=clamp_time(entry.at_seconds))
            for unit, entry in self.detached.items()
        }
        self.short_nodes = {node: clamp_time(at) for node, at in self.short_nodes.items()}
        self.refused_at_seconds = clamp_time(self.refused_at_seconds)
        if self.trial is not None and (rebooted or self.trial.at_seconds > now):
            self.trial = None
        latest = now + policy.futile
        if self.futile_until_seconds > latest or (rebooted and self.futile_until_seconds):
            self.futile_until_seconds = latest

    def dump_state(self) -> dict[str, Any]:
        """Returns the action history as JSON values."""
        refused = self.refused_high_percent
        return {
            "detached": {unit: dataclasses.asdict(entry) for unit, entry in self.detached.items()},
            "trial": None if self.trial is None else dataclasses.astuple(self.trial),
            "short": dict(self.short_nodes),
            "refused": None if refused is None else [refused, self.refused_at_seconds],
            "futile": [self.futile_in_a_row, self.futile_until_seconds],
            **({"handovers": sorted(self.restarted_for_handovers)} if self.restarted_for_handovers else {}),
        }

    @classmethod
    def restore(cls, stored: Mapping[str, Any]) -> ActionHistory:
        """Builds an action history from the result of ``dump_state``. Malformed values raise built-in errors."""
        in_a_row, until = stored["futile"]
        history = cls(
            detached={unit: from_stored(L3Detachment, entry) for unit, entry in stored["detached"].items()},
            trial=None if stored["trial"] is None else GrowthTrial(*map(float, stored["trial"])),
            futile_in_a_row=int(in_a_row),
            futile_until_seconds=float(until),
            short_nodes={str(node): float(at) for node, at in stored["short"].items()},
            restarted_for_handovers=set(map(str, stored.get("handovers", ()))),
        )
        if stored["refused"] is not None:
            high, at = stored["refused"]
            history.refused_high_percent = int(high)
            history.refused_at_seconds = float(at)
        return history


def _trial_seconds(proposal: Proposal, action: AddHolder | ResizeEngine, policy: PolicySettings) -> float:
    """Returns how long to wait before a growth's effect on the hit rate is measured.

    New memory helps only once it is filled; the pool's turnover rate gives the time for that, up to an hour. The wait
    is at least ``[policy] settle``, and one window is added.
    """
    turnovers = float(proposal.numbers.get("turnovers_per_hour", 0.0))
    capacity = float(proposal.numbers.get("capacity_bytes", 0))
    # The pool takes in ``capacity * turnovers`` bytes an hour.
    fill = action.bytes / capacity / turnovers * HOUR_SECONDS if capacity and turnovers else 0.0
    # One more window passes, so that the hit rate is measured entirely after the wait.
    return max(policy.settle, min(FILL_MARGIN * fill, HOUR_SECONDS)) + policy.window_seconds
