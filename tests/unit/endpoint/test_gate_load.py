"""When the load of the gate's thread counts as lasting overload."""

import pytest

from kvtierd.endpoint.gate.load import LoadMeter


class Thread:
    def __init__(self):
        self.meter = LoadMeter()
        self.now = self.cpu_seconds = 0.0
        self.replayed_keys = 0
        self.was_overloaded = False
        self.meter.tick(self.now, self.cpu_seconds, self.replayed_keys)

    def run(self, seconds, *, cpu, gate, tick_seconds=0.125, replays=False):
        for _ in range(round(seconds / tick_seconds)):
            self.now += tick_seconds
            self.cpu_seconds += cpu * tick_seconds
            self.meter.gate_seconds += gate * tick_seconds
            self.replayed_keys += replays
            self.meter.tick(self.now, self.cpu_seconds, self.replayed_keys)
            self.was_overloaded |= self.meter.stays_overloaded


@pytest.mark.parametrize(
    ("work", "load", "is_overloaded"),
    [
        pytest.param({"cpu": 0.98, "gate": 0.8}, 0.98, True, id="saves"),
        pytest.param({"cpu": 0.3, "gate": 0.95}, 0.95, True, id="saves on a share of a core"),
        pytest.param({"cpu": 0.85, "gate": 0.8}, 0.85, False, id="busy"),
        pytest.param({"cpu": 1.0, "gate": 0.2}, 1.0, False, id="lookups of the master's own engines"),
        pytest.param({"cpu": 1.0, "gate": 0.9, "replays": True}, 1.0, False, id="a long replay"),
    ],
)
def test_only_a_thread_that_saves_keep_full_is_overloaded(work, load, is_overloaded):
    thread = Thread()
    thread.run(60, **work)
    assert (thread.meter.load, thread.was_overloaded) == (pytest.approx(load), is_overloaded)


def test_bursts_and_stalls_are_no_overload():
    thread = Thread()
    for _ in range(10):
        thread.run(8, cpu=1.0, gate=0.9)
        thread.run(8, cpu=0.8, gate=0.7)
        thread.run(120, cpu=0.0, gate=1.0, tick_seconds=120)  # the process was stopped within the gate
    assert not thread.was_overloaded


def test_a_short_dip_does_not_hide_an_overload():
    thread = Thread()
    for _ in range(2):
        thread.run(6, cpu=1.0, gate=0.9)
        thread.run(1, cpu=0.5, gate=0.4)
    assert thread.was_overloaded


@pytest.mark.parametrize(("cpu", "behind_seconds"), [(0.95, 0.125), (0.8, 0.0)])
def test_the_thread_is_behind_from_the_first_tick_at_which_it_is_full(cpu, behind_seconds):
    thread = Thread()
    thread.run(0.125, cpu=cpu, gate=0.7)
    assert thread.meter.behind_seconds == behind_seconds
