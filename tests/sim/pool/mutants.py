"""``python -m tests.sim.pool.mutants``: disables the decider's safeguards one at a time.

Each mutant must violate an invariant in its scenario; a surviving mutant shows an untested safeguard.
"""

import contextlib
import sys
from unittest import mock

from kvtierd.policy import limits
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.decider import Decider
from kvtierd.policy.limits import ActionLimits, DecisionContext
from kvtierd.policy.rules import growth, pool, readings, thresholds
from kvtierd.settings.policy import PolicySettings
from tests.sim.pool.run import play
from tests.sim.pool.scenarios import SCENARIOS

MUTANTS = {}


def mutant(scenario):
    def register(function):
        MUTANTS[function.__name__.replace("_", "-")] = (scenario, function)
        return function

    return register


def changed(**values):
    return PolicySettings().model_copy(update=values)


@mutant("bursts")
def no_hold(_stack):
    return changed(grow_hold=0.0)


@mutant("spikes of memory")
def no_hold_for_a_short_host(_stack):
    return changed(short_hold=0.0)


@mutant("spikes of memory")
def what_is_over_still_counts(stack):
    """A condition that has cleared keeps its time."""
    real = Decider._judge_finding

    def evaluate(self, rule, finding, snapshot, context):
        before = dict(self._holding_since)
        explanation = real(self, rule, finding, snapshot, context)
        if finding.state == "clear" and finding.name in before:
            self._holding_since[finding.name] = before[finding.name]
        return explanation

    stack.enter_context(mock.patch.object(Decider, "_judge_finding", evaluate))


@mutant("lukewarm")
def one_level_for_begin_and_end(_stack):
    return changed(grow_turnovers=PolicySettings().grow_turnovers / 2)


@mutant("actions fail")
def no_cool_down(_stack):
    return changed(cooldown=0.0, settle=0.0)


@mutant("actions fail")
def no_longer_wait_after_a_failure(stack):
    stack.enter_context(mock.patch.object(limits, "MAX_DOUBLINGS", 0))


@mutant("engines get lost")
def no_budget(_stack):
    return changed(actions_per_hour=1000, disruptive_per_hour=1000, engine_actions_per_hour=1000)


@mutant("engines get lost")
def all_at_once(stack):
    stack.enter_context(mock.patch.object(ActionLimits, "_find_conflict", return_value=None))


@mutant("scan")
def growth_is_not_judged(stack):
    stack.enter_context(
        mock.patch.object(ActionHistory, "evaluate_trial", lambda self, *_: setattr(self, "trial", None))
    )


@mutant("cliff, curve")
def one_step_ahead_only(stack):
    stack.enter_context(mock.patch.object(growth, "MAX_STEPS", 1))


@mutant("unequal ranks")
def the_smallest_rank_decides(stack):
    def need_percent(pool_snapshot, policy):
        smallest = min(segment.total_bytes for segment in pool_snapshot.segments)
        return 100 * policy.value_headroom * (pool_snapshot.mean_value_bytes or 0) / smallest

    stack.enter_context(mock.patch.object(thresholds, "_needed_headroom_percent", need_percent))


@mutant("advice on a scan")
def advice_ignores_the_curve(stack):
    stack.enter_context(mock.patch.object(pool, "forecast_addition", return_value=None))


@mutant("tide")
def short_hosts_are_forgotten(_stack):
    return changed(futile=1.0)


@mutant("figures stand still")
def old_figures_count(stack):
    stack.enter_context(mock.patch.object(readings, "why_stale", return_value=""))


@mutant("paused")
def a_pause_is_overlooked(stack):
    real = ActionLimits.why_not_act
    stack.enter_context(
        mock.patch.object(
            ActionLimits,
            "why_not_act",
            lambda self, p, rule, now, _, master: real(self, p, rule, now, DecisionContext(), master),
        )
    )


def run_mutant(name, seed=1):
    """The violations that this mutant causes; the hit rate is not compared."""
    scenario_name, function = MUTANTS[name]
    scenario = next(s for s in SCENARIOS if s.name == scenario_name)
    with contextlib.ExitStack() as stack:
        return play(scenario, seed, policy=function(stack), without=0.0).problems


def main() -> int:
    unnoticed = 0
    for name, (scenario, _) in MUTANTS.items():
        violations = run_mutant(name)
        unnoticed += not violations
        print(f"{name:<32} {scenario:<20} {'; '.join(violations) or 'NOT NOTICED'}", flush=True)
    return 1 if unnoticed else 0


if __name__ == "__main__":
    sys.exit(main())
