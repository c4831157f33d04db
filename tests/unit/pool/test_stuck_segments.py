"""When the memory of a lost provider costs a restart of the MetaService."""

import pytest

from kvtierd.node.restart_queue import RestartQueue
from kvtierd.node.state import Node
from kvtierd.plan.units import META_ID
from kvtierd.pool.stuck_segments import STUCK_SECONDS, StuckSegments
from tests.support.mocks import mock_of


@pytest.fixture
def queue():
    return RestartQueue(lambda _: None)


@pytest.fixture
def segments(queue):
    return StuckSegments(mock_of(Node, queue_restart=queue.enqueue))


def test_a_segment_that_stays_is_a_problem_and_costs_one_budgeted_restart(segments, queue):
    for now_seconds in (0, STUCK_SECONDS, STUCK_SECONDS + 1):
        segments.update([1], now_seconds)
    (restart,) = queue.requests
    assert (restart.unit, restart.state, restart.budgeted) == (META_ID, "waiting", True)
    assert "lost rank 1" in segments.problems()[0].text

    segments.update([], STUCK_SECONDS + 2)
    assert (queue.pending(), segments.problems()) == ([], [])


def test_segments_that_go_in_time_cost_nothing(segments, queue):
    for now_seconds, ranks in (
        (0, [1]),
        (STUCK_SECONDS - 1, [1, 2]),
        (STUCK_SECONDS, [2]),
        (STUCK_SECONDS + 1, [1]),
    ):
        segments.update(ranks, now_seconds)
    assert (queue.requests, segments.problems()) == ([], [])
