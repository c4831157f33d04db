"""The searches of ``make search``, in the order in which they run.

A search draws fresh seeds, takes rules out, or repeats a fault, for as long as it is given. Unlike a check, it may pass
today and fail tomorrow on the same commit.
"""

from dataclasses import dataclass

from tests.check.requirements import Requirement
from tests.check.stages import GUEST, NAMESPACES, RELEASES, Level, Stage

_TESTS = "pytest --search-seed {seed} --search-minutes {minutes}"


@dataclass(frozen=True)
class Search:
    """One row of the table.

    Attributes:
        weight: Its share of the time, beside the other searches' weights.
        commands: Like a stage's, with ``{minutes}`` and ``{seed}``.
    """

    name: str
    weight: int
    commands: tuple[str, ...]
    requirements: tuple[Requirement, ...] = ()

    def make_stage(self, minutes: float, seed: int) -> Stage:
        commands = tuple(each.format(minutes=f"{minutes:.2f}", seed=seed) for each in self.commands)
        return Stage(self.name, Level.RELEASE, round(minutes), commands, requirements=self.requirements)


# Each finishes what it has begun. Those with the longest steps come first, so that the others can make up for it.
SEARCHES = (
    Search(
        "engine-rounds",
        1,
        ("make setup-engines", f"{_TESTS} tests/engines tests/guide"),
        ("g++",),
    ),
    Search(
        "guest-variants",
        1,
        ("make setup-packages", f"{_TESTS} tests/systemd tests/host"),
        GUEST,
    ),
    Search(
        "cluster-rounds",
        2,
        ("make setup-ansible", f"{_TESTS} tests/cluster tests/gateway tests/e2e tests/faults tests/versions"),
        (*NAMESPACES, *RELEASES),
    ),
    Search(
        "endurance",
        3,
        ("python -m tests.endurance.run --seed {seed} --minutes {minutes}",),
        NAMESPACES,
    ),
    Search(
        "fault-seeds",
        5,
        ("python -m tests.faults --first-seed {seed} --minutes {minutes}",),
        NAMESPACES,
    ),
    Search(
        "models",
        3,
        (f"{_TESTS} tests/sim tests/rollouts tests/round_steps",),
        RELEASES,
    ),
    Search(
        "rollout-seeds",
        3,
        ("python -m tests.rollouts --processes 2 --seed {seed} --minutes {minutes}",),
    ),
    Search(
        "revision-seeds",
        2,
        ("python -m tests.rollouts --revisions --processes 2 --seed {seed} --minutes {minutes}",),
    ),
)
SEARCH_NAMES = tuple(search.name for search in SEARCHES)
