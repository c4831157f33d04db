"""A frozen endpoint or pool holder is replaced, and a busy one is not."""

import os
import time

import pytest

from kvtierd.pool import freeze_watch
from kvtierd.pool.client_recovery import ClientRecovery, PoolClient
from kvtierd.pool.link import PoolLink
from kvtierd.units.procfs import processor_nanoseconds
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node

ENDPOINT = "kvtier-endpoint-main"
HOLDER = "kvtier-pool-0"
PIDS = {ENDPOINT: 11, HOLDER: 12}


class FreezeLab:
    def __init__(self, directory, monkeypatch):
        self.now = 0.0
        self.used = dict.fromkeys([*PIDS.values(), 1], 1)
        monkeypatch.setattr(freeze_watch, "monotonic_seconds", lambda: self.now)
        monkeypatch.setattr(freeze_watch, "processor_nanoseconds", self.used.get)
        self.node = make_node(directory)
        self.node.supervisor.show(ENDPOINT, pid=PIDS[ENDPOINT])
        self.node.supervisor.show(HOLDER, pid=1)  # docker's client, which never runs
        recovery = mock_of(
            ClientRecovery, clients={HOLDER: PoolClient(HOLDER, "1", pids=frozenset({PIDS[HOLDER]}))}
        )
        self.pool = mock_of(PoolLink, endpoint=object(), status=object(), recovery=recovery)
        self.watch = freeze_watch.FreezeWatch(self.node, self.pool)

    def run(self, seconds, *, but=()):
        """Returns the units whose replacement is asked for after that time."""
        for _ in range(seconds):
            self.now += 1
            for unit in PIDS.keys() - set(but):
                self.used[PIDS[unit]] += 1
            self.watch.run_round()
        return [
            request.unit for request in self.node.restarts.requests if request.is_pending and request.budgeted
        ]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return FreezeLab(tmp_path, monkeypatch)


@pytest.mark.parametrize("unit", PIDS)
def test_a_unit_that_stands_still_is_replaced_unless_it_thaws_first(lab, unit):
    assert lab.run(100) == []
    assert lab.run(7, but=[unit]) == []
    assert lab.run(1, but=[unit]) == [unit]
    assert lab.run(1) == []


def test_an_endpoint_that_is_too_busy_to_answer_has_a_minute(lab):
    lab.pool.status = None
    assert lab.run(59) == []
    assert lab.run(1) == [ENDPOINT]


def test_a_pause_of_the_whole_host_is_no_freeze(lab):
    lab.run(1)
    lab.now += 100
    assert lab.run(1, but=PIDS) == []


def test_the_kernel_tells_how_long_a_process_has_run():
    assert time.process_time_ns() <= processor_nanoseconds(os.getpid()) <= time.process_time_ns()
    assert processor_nanoseconds(1 << 23) is None
