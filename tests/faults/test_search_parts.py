"""The parts of the search that need no node."""

import collections
import time
import types

import pytest

from tests.faults import invariants, report
from tests.faults.invariants import DRAM_CAPACITY, Invariants, Violation
from tests.faults.schedule import TARGETS_OF_ACTION, WINDOWS, Schedule, Step, draw
from tests.faults.search import Outcome
from tests.faults.traffic import ABILITIES, LATEST_COPY_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.unit]
SCHEDULES = [draw(seed) for seed in range(2000)]
EPISODES = [episode for schedule in SCHEDULES for episode in schedule.episodes]


def test_a_schedule_follows_from_its_seed_and_from_its_text():
    for seed, schedule in enumerate(SCHEDULES):
        assert draw(seed) == schedule == Schedule.parse(f"# a comment\n{schedule}\n")


@pytest.mark.parametrize(
    "text", ["kill", "kill nobody.1", "in sleep: purge", "restart relay.1", "kill meta.4"]
)
def test_an_unknown_step_is_refused(text):
    with pytest.raises(ValueError, match=text):
        Step.parse(text)


def test_every_fault_is_drawn_inside_every_recovery():
    drawn = {(step.window, step.action, step.target) for episode in EPISODES for step in episode}
    faults = [(action, target) for action, targets in TARGETS_OF_ACTION.items() for target in targets]
    wanted = {(window, *fault) for window in WINDOWS for fault in faults if fault[0] != "slow"}
    assert wanted - drawn == {("copy", "pause", "client")}  # that copy could outlast its lease


def test_no_episode_delays_a_copy_beyond_the_lease():
    for episode in EPISODES:
        delays = [step for step in episode if step.action == "slow" or step.target == "client"]
        assert sum(step.seconds for step in delays) < LATEST_COPY_SECONDS, episode


def test_a_recovery_that_no_fault_has_hit_counts_as_zero():
    outcome = Outcome("seed 0", draw(0), hits=1, landed=collections.Counter(set(WINDOWS) - {"join"}))
    assert [name for name, count in report.count_evidence([outcome]).items() if not count] == [
        "faults inside a join"
    ]


def lab_with(*, working=ABILITIES, wrong=0, complaint="", capacity_bytes=100):
    """A lab of 100 bytes whose client has these abilities at all times."""

    def reports():
        worked_at = dict.fromkeys(working, time.monotonic())
        return [{"wrong": wrong, "examples": ["a key"], "worked_at": worked_at}]

    node = types.SimpleNamespace(name="a")
    slot = types.SimpleNamespace(name="client", node=node, client=object(), has_bug=False, reports=reports)
    return types.SimpleNamespace(
        slots=[slot],
        complaints={"a": complaint},
        complained_at={"a": float("inf") if complaint else 0.0},
        capacity_bytes=100,
        metrics=lambda: {DRAM_CAPACITY: capacity_bytes},
    )


@pytest.mark.parametrize(
    ("state", "kind"),
    [
        ({"wrong": 1}, "wrong bytes"),
        ({"working": ABILITIES[1:]}, "unreported outage"),
        ({"working": (), "complaint": "down"}, "no recovery"),
        ({"capacity_bytes": 50}, "no recovery"),
    ],
)
def test_each_invariant_can_be_violated(monkeypatch, state, kind):
    monkeypatch.setattr(invariants, "UNREPORTED_SECONDS", 0.1)
    monkeypatch.setattr(invariants, "RECOVERY_SECONDS", 0.3)
    Invariants(lab_with()).wait_recovered()
    with pytest.raises(Violation) as raised:
        Invariants(lab_with(**state)).wait_recovered()
    assert raised.value.kind == kind
