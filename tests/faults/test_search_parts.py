"""The parts of the search that need no node."""

import collections
import types

import pytest

from tests.check.stages import FAULT_SEEDS
from tests.faults import invariants, report
from tests.faults.invariants import DRAM_CAPACITY, Invariants, Violation
from tests.faults.schedule import LOW_BATCH_LIMIT, TARGETS_OF_ACTION, WINDOWS, Schedule, Step, draw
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
    assert wanted - drawn == {
        ("copy", "pause", "client"),  # that copy could outlast its lease
        ("join", "unplug", "provider"),  # the fault needs device_rdma, where no join can be seen
    }


def test_every_protocol_is_drawn_with_each_batch_limit_and_with_the_dead_links_that_it_notices():
    setups = [schedule.setup for schedule in SCHEDULES]
    assert {(setup.protocol, setup.batch_limit) for setup in setups} == {
        (protocol, limit)
        for protocol in ("host_shm", "device_sdma", "device_rdma")
        for limit in (0, LOW_BATCH_LIMIT)
    }
    unplugged = {
        (schedule.setup.protocol, step.target)
        for schedule in SCHEDULES
        for episode in schedule.episodes
        for step in episode
        if step.action == "unplug"
    }
    assert unplugged == {("device_sdma", "client"), ("device_rdma", "client"), ("device_rdma", "provider")}


def test_the_seeds_of_the_check_aim_at_every_recovery_on_one_node_and_on_three():
    schedules = [draw(int(seed)) for seed in FAULT_SEEDS.split()]
    assert {schedule.setup.nodes for schedule in schedules} == {1, 3}
    for schedule in schedules:
        assert {step.window for episode in schedule.episodes for step in episode} >= set(WINDOWS)


def test_no_episode_delays_a_copy_beyond_the_lease():
    for schedule in SCHEDULES:
        copiers = ("client", "provider") if schedule.setup.protocol == "device_rdma" else ("client",)
        for episode in schedule.episodes:
            pauses = [step for step in episode if step.action == "pause" and step.target in copiers]
            slow_copies = [step for step in episode if step.action == "slow"]
            assert sum(step.seconds for step in pauses + slow_copies) < LATEST_COPY_SECONDS, episode


def test_a_recovery_that_no_fault_has_hit_counts_as_zero():
    outcome = Outcome("seed 0", draw(0), hits=1, landed=collections.Counter(set(WINDOWS) - {"join"}))
    assert [name for name, count in report.count_evidence([outcome]).items() if not count] == [
        "faults inside a join"
    ]


START = 1000  # of the made-up clock
BLOCKS = 100  # that a client tries in a second


class MadeUpLab:
    """A lab of 100 bytes with one client, and the clock of the judge.

    ``traffic`` gives the blocks that were tried and that worked in each second from 0 on, for the ``affected`` abilities.
    """

    capacity_bytes = 100

    def __init__(
        self, traffic=None, *, affected=ABILITIES, problem_seconds=(), unready=False, wrong=0, pool_bytes=100
    ):
        self.now = START
        self._traffic, self._affected = traffic or good, affected
        self._problem_seconds, self._unready, self._wrong = problem_seconds, unready, wrong
        node = types.SimpleNamespace(name="a")
        self.slots = [
            types.SimpleNamespace(name="client", node=node, client=True, has_bug=False, reports=self._reports)
        ]
        self.complaints, self.complained_at, self.problem_at = {"a": ""}, {"a": 0}, {"a": 0}
        self.journal = types.SimpleNamespace(note=print)
        self.metrics = lambda: {DRAM_CAPACITY: pool_bytes}

    def monotonic(self):
        return self.now

    def sleep(self, _):
        self.now += 1
        has_problem = self.now - START in self._problem_seconds
        self.complaints["a"] = "something" if has_problem or self._unready else ""
        if has_problem:
            self.problem_at["a"] = self.now
        if self.complaints["a"]:
            self.complained_at["a"] = self.now

    def _reports(self):
        """Two processes take turns, as if the client were replaced every second."""
        reports = [{"wrong": self._wrong, "examples": ["a key"], "counts": {}} for _ in range(2)]
        for ability in ABILITIES:
            traffic = self._traffic if ability in self._affected else good
            for second in range(self.now - START):
                counts = reports[second % 2]["counts"].setdefault(ability, {})
                counts[str(START + second)] = traffic(second)
        return reports


def good(_):
    return BLOCKS, BLOCKS


def failing(seconds):
    return lambda second: (BLOCKS, 0 if second in seconds else BLOCKS)


@pytest.fixture
def judge(monkeypatch):
    """Returns the invariants of a ``MadeUpLab``, on its clock."""

    def make(*arguments, **options):
        lab = MadeUpLab(*arguments, **options)
        monkeypatch.setattr(invariants, "time", lab)
        return Invariants(lab)

    return make


def watch_for_two_minutes(judged):
    seconds_left = iter(range(120, -1, -1))
    judged.wait(lambda: next(seconds_left))


OUTAGES = {
    "one success in 29 s": {"traffic": lambda second: (BLOCKS, 0 if second % 29 else 32)},
    "one call returns in 29 s": {"traffic": lambda second: (0, 0) if second % 29 else (32, 32)},
    "89 % work": {"traffic": lambda _: (BLOCKS, 89)},
    "a failing 8 s in each 30": {"traffic": lambda second: (BLOCKS, 0 if second % 30 < 8 else BLOCKS)},
    "a failing half minute": {"traffic": failing(range(20, 50))},
    "no lookup hits": {"traffic": lambda _: (0, 0), "affected": ["load", "layerwise-load"]},
    "one kind of save fails": {"traffic": failing(range(120)), "affected": ["layerwise-save"]},
    "an earlier problem": {"traffic": failing(range(120)), "problem_seconds": range(10)},
    "a late problem": {"traffic": failing(range(120)), "problem_seconds": range(95, 120)},
    "a unit that only starts": {"traffic": failing(range(120)), "unready": True},
}
HARMLESS = {
    "all work": {},
    "90 % work": {"traffic": lambda _: (BLOCKS, 90)},
    "a documented pause": {"traffic": failing(range(30, 50))},
    "a problem in time": {"traffic": failing(range(120)), "problem_seconds": range(85, 120)},
}


@pytest.mark.parametrize("case", OUTAGES)
def test_a_failing_minute_without_a_problem_is_a_violation(judge, case):
    with pytest.raises(Violation, match="unreported outage: for a minute, client had"):
        watch_for_two_minutes(judge(**OUTAGES[case]))


@pytest.mark.parametrize("case", HARMLESS)
def test_a_working_or_reported_minute_is_no_violation(judge, case):
    watch_for_two_minutes(judge(**HARMLESS[case]))


@pytest.mark.parametrize(
    ("state", "kind"),
    [
        ({"wrong": 1}, "wrong bytes"),
        ({"traffic": lambda _: (BLOCKS, 50)}, "unreported outage"),
        ({"traffic": lambda _: (BLOCKS, 50), "problem_seconds": range(0, 200, 20)}, "no recovery"),
        ({"problem_seconds": range(200)}, "no recovery"),
        ({"unready": True}, "no recovery"),
        ({"pool_bytes": 50}, "no recovery"),
    ],
)
def test_a_pool_that_does_not_recover_is_a_violation(judge, state, kind):
    judge(failing(range(10)), problem_seconds=range(5)).wait_recovered()
    with pytest.raises(Violation) as raised:
        judge(**state).wait_recovered()
    assert raised.value.kind == kind


def test_the_search_acts_as_an_operator_only_on_a_lasting_problem(judge):
    assert judge(failing(range(200)), problem_seconds=range(40, 200)).wait_recovered_or_reported()
    assert not judge(failing(range(5)), problem_seconds=range(5)).wait_recovered_or_reported()
    with pytest.raises(Violation, match="unreported outage"):
        judge(failing(range(200))).wait_recovered_or_reported()
