"""What is a hang and what is not, second by second; and that probes stay out of the counters."""

import pytest

from kvtierd.engines.hangs.detector import HangDetector, HangLimits, ProcessActivity
from kvtierd.engines.hangs.probe_filter import ProbeFilter
from kvtierd.plan.engine import EngineObservation as Seen
from kvtierd.settings.engine import EngineSettings

STOPPED, IDLE, BUSY = ProcessActivity(stopped="core (pid 7)"), ProcessActivity(busy=False), ProcessActivity()
EMPTY, LOADED = Seen(progress=1, running=0, waiting=0), Seen(progress=1, running=4, waiting=9)


def play(seen, activity, *, probe=20, answered=None, away_until=0, times=range(1800)):
    """The seconds at which it counts as hung, and those of probes. ``answered`` None: probes never end."""
    detector, limits, hung, probes = HangDetector(0), HangLimits(30, 600, probe), [], []
    for now in times:
        metrics, doing = (value(now) if callable(value) else value for value in (seen, activity))
        if detector.check(now, metrics, doing, limits, pool_away=now < away_until):
            hung.append(now)
        if detector.is_probe_due(now, limits):
            probes.append(now)
            detector.record_probe_sent()
            if answered is not None:
                detector.record_probe_end(now, answered=answered)
    return hung, probes


HANGS = {
    "stopped under load": (LOADED, STOPPED, {}, 31),
    "stopped behind gauges that say idle": (EMPTY, STOPPED, {}, 51),
    "stopped, no metrics": (None, STOPPED, {}, 51),
    "stopped, no probes": (LOADED, STOPPED, {"probe": 0}, 31),
    "stopped while the pool is away": (LOADED, STOPPED, {"away_until": 9999}, 31),
    "deadlock that answers scrapes": (LOADED, lambda t: BUSY if t % 5 == 0 else IDLE, {}, 31),
    "deadlock, scraped hard later": (LOADED, lambda t: BUSY if t > 40 else IDLE, {}, 31),
    "deadlock, rare probes": (LOADED, IDLE, {"probe": 3600}, 31),
    "deadlock, growing queue": (lambda t: Seen(progress=1, waiting=t + 1), IDLE, {}, 31),
    "deadlock, probes refused": (LOADED, IDLE, {"answered": False}, 601),
    "deadlock that spins": (LOADED, BUSY, {}, 601),
    "still blocked after the pool is back": (LOADED, IDLE, {"away_until": 1001}, 1090),
}
NO_HANGS = {
    "idle": (EMPTY, IDLE, {"answered": True}),
    "idle, probes refused": (EMPTY, IDLE, {"answered": False}),
    "idle behind gauges that say busy": (LOADED, IDLE, {"answered": True}),
    "prefills of two minutes": (lambda t: Seen(progress=t // 120, running=1), BUSY, {}),
    "one prefill in many chunks": (lambda t: Seen(progress=1, l1_used_ratio=t // 100 / 20), BUSY, {}),
    "busy, no progress counter": (Seen(running=4), BUSY, {}),
    "busy, no metrics": (None, BUSY, {}),
    "stopped for moments": (lambda t: Seen(progress=t // 120), lambda t: STOPPED if t % 9 else BUSY, {}),
    "the pool is away": (LOADED, IDLE, {"away_until": 9999}),
    "the host was frozen": (LOADED, BUSY, {"times": [*range(20), *range(5000, 5100)]}),
}


@pytest.mark.parametrize("case", HANGS)
def test_a_hang_is_found_and_stays_found(case):
    seen, activity, options, at = HANGS[case]
    assert play(seen, activity, **options)[0] == list(range(at, 1800))


@pytest.mark.parametrize("case", NO_HANGS)
def test_no_false_alarm(case):
    seen, activity, options = NO_HANGS[case]
    assert play(seen, activity, **options)[0] == []


def test_progress_ends_a_hang():
    assert play(lambda t: Seen(progress=max(t, 99), running=1), IDLE)[0] == list(range(31, 100))


def test_a_stall_after_a_recovery_is_judged_anew():
    seen = play(lambda t: Seen(progress=t // 100, running=1), lambda t: IDLE if t < 100 else BUSY)
    assert seen[0] == list(range(31, 100))


def test_who_gets_probes():
    assert play(EMPTY, IDLE, answered=True)[1] == list(range(20, 1800, 20))
    assert play(EMPTY, STOPPED)[1] == [20]
    assert play(EMPTY, IDLE, probe=0) == ([], [])
    assert play(lambda t: Seen(progress=t, waiting=500), BUSY) == ([], [])
    assert play(Seen(progress=1, waiting=3, paused="asleep"), IDLE) == ([], [])


def test_probes_are_taken_out_of_the_counters_and_requests_are_not():
    def counted(tokens, requests):
        return Seen(l1_query_tokens=tokens, l3_query_tokens=tokens, ttft_buckets={1.0: requests})

    own = ProbeFilter()
    assert own.apply(counted(100, 1)) == counted(100, 1)
    own.expect_probe()
    for raw in (counted(100, 1), counted(107, 1), counted(107, 2)):
        assert own.apply(raw) == counted(100, 1)
    assert own.apply(counted(112, 3)) == counted(105, 2)
    own.expect_probe()
    assert own.apply(counted(1119, 5)) == counted(1112, 4)


@pytest.mark.parametrize(("written", "seconds"), [("off", 0), ("5min", 300)])
def test_the_probes_setting(written, seconds):
    assert EngineSettings(name="e", plugin="p", idle_probe=written).idle_probe == seconds
