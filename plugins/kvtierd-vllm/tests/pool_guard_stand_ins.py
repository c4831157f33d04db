"""What stands for the pool guard's surroundings, also in MemCache's interpreter."""

import json

from kvtierd_vllm.pool_guard import report


class Clock:
    """Stands for the module ``time``. Each reading moves it on by ``seconds_a_reading``."""

    def __init__(self):
        self.now = 1000.0
        self.seconds_a_reading = 0.0

    def monotonic(self):
        self.now += self.seconds_a_reading
        return self.now

    def time(self):
        return self.now + 1e9  # in the past, so every file counts as just touched


class Supervisor:
    """Stands for a worker's half."""

    def __init__(self):
        self.allows_saves = True
        self.failed_loads = 0
        self.zeroing = None

    def may_save(self):
        return self.allows_saves

    def note_failed_load(self):
        self.failed_loads += 1

    def await_zeroing(self):
        if self.zeroing is not None:
            self.zeroing.wait()


def take_over(access):
    """Does what a worker's half does when it takes over, and returns its stand-in."""
    access.supervisor = Supervisor()
    access.allows_lookups = True
    return access.supervisor


def read_report():
    return json.loads(report.path.read_text())
