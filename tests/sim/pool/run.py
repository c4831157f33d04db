"""``python -m tests.sim.pool.run``: compares each scenario with and without the decider; exits 1 on a violation."""

import argparse
import dataclasses
import sys

from kvtierd.policy.proposals import POOL, opposite_of
from kvtierd.policy.rules.registry import RULES
from kvtierd.settings.policy import PolicySettings
from tests.sim.pool.scenarios import SCENARIOS
from tests.sim.pool.world import GIB, World


@dataclasses.dataclass
class Result:
    scenario: object
    without: float
    with_: float
    actions: int
    turns: int
    problems: list
    log: list


def turns_of(acts):
    """How often the direction changed: grow after shrink, lower after raise, and back."""
    last, count = {}, 0
    for act in acts:
        direction = act.proposal.direction
        if not direction:
            continue
        pair = frozenset({direction, opposite_of(direction)})
        count += last.get(pair, direction) != direction
        last[pair] = direction
    return count


def problems_of(world, scenario, without):
    """The invariants that the run violated."""
    policy, acts, found = PolicySettings(), world.acts, []

    def check(holds, text):
        if not holds:
            found.append(text)

    gain = world.hit_rate - without
    check(gain >= scenario.gain, f"hit rate {without:.3f} -> {world.hit_rate:.3f}, not {scenario.gain:+.3f}")
    check(len(acts) <= scenario.max_actions, f"{len(acts)} actions, at most {scenario.max_actions}")
    check(len(acts) >= scenario.min_actions, f"{len(acts)} actions, at least {scenario.min_actions}")
    check(turns_of(acts) <= scenario.max_turns, f"{turns_of(acts)} changes of direction")
    final_gib = world.pool.capacity_bytes / GIB
    check(final_gib <= scenario.max_final_gib, f"the pool ends with {final_gib:.0f} GiB")
    if scenario.quiet_at_the_end:
        late = [a for a in acts if a.at_seconds > scenario.hours * 3600 * 0.75]
        check(not late, f"{len(late)} actions in the last quarter: it does not converge")
    # A starved host is relieved within minutes, the cool-down between two holders included.
    check(world.starved_ticks <= 60, f"a host was starved for {world.starved_ticks} ticks")
    for act in acts:
        now, proposal = act.at_seconds, act.proposal
        hour = [a for a in acts if now - 3600 < a.at_seconds <= now]
        check(len(hour) <= policy.actions_per_hour, f"{len(hour)} actions within an hour")
        disruptive = [a for a in hour if a.proposal.disruptive]
        check(
            len(disruptive) <= policy.disruptive_per_hour, f"{len(disruptive)} disruptive ones within an hour"
        )
        before = [a for a in acts if a.at_seconds <= now and a is not act and a.proposal.id < proposal.id]
        pending = [a for a in before if a.done_seconds > now]
        check(not [a for a in pending if a.proposal.target == proposal.target], "two at once on one target")
        check(
            not (proposal.disruptive and any(a.proposal.disruptive for a in pending)),
            "two disturbances at once",
        )
        since = [now - a.at_seconds for a in before if a.proposal.target == proposal.target == POOL]
        check(not since or act.urgent or min(since) >= policy.settle, "the pool was not left to settle")
        same = [now - a.at_seconds for a in before if _name(a) == _name(act)]
        least = policy.cooldown * RULES[proposal.rule].cooldown_factor
        check(not same or min(same) >= least, f"{proposal.rule} again after {min(same, default=0):.0f} s")
    return sorted(set(found))


def _name(act):
    return (act.proposal.rule, act.proposal.target)


def play(scenario, seed, *, policy=None, without=None):
    if without is None:
        without = World(scenario, seed, decider=False).run().hit_rate
    world = World(scenario, seed, policy=policy).run()
    log = [f"{a.at_seconds / 3600:5.2f} h  {a.proposal.rule}: {a.proposal.action.text}" for a in world.acts]
    return Result(
        scenario, without, world.hit_rate, len(world.acts), turns_of(world.acts),
        problems_of(world, scenario, without), log,
    )  # fmt: skip


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--seed", type=int, default=1, help="the first")
    parser.add_argument("--actions", action="store_true", help="print every action")
    arguments = parser.parse_args()
    print(
        f"{'SCENARIO':<20} {'SEED':>4} {'HOURS':>5} {'WITHOUT':>8} {'WITH':>8} {'ACTIONS':>8} {'TURNS':>6}  HOLDS"
    )
    bad = 0
    for scenario in SCENARIOS:
        for seed in range(arguments.seed, arguments.seed + arguments.seeds):
            result = play(scenario, seed)
            bad += bool(result.problems)
            print(
                f"{scenario.name:<20} {seed:>4} {scenario.hours:>5.0f} {result.without:>8.1%} {result.with_:>8.1%}"
                f" {result.actions:>8} {result.turns:>6}  {'; '.join(result.problems) or 'yes'}",
                flush=True,
            )
            if arguments.actions:
                print("\n".join(f"    {line}" for line in result.log))
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
