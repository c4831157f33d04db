"""The evictions of a run, from a daemon whose count lags behind the pool."""

import asyncio

import pytest

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import KvtierError
from kvtierd.tools.load import evictions

FRESH, OLD = 0.0, 1000.0


def count(keys, age_seconds=FRESH, epoch=1):
    return pb.ClusterStatusReply(
        epoch=epoch, pool_evicted_keys=keys, pool_evicted_keys_age_seconds=age_seconds
    )


class Daemon:
    """Gives its replies in turn, and repeats the last."""

    def __init__(self, replies):
        self.replies = list(replies)

    def cluster_status(self):
        reply = self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]
        if isinstance(reply, Exception):
            raise reply
        return reply


async def count_run(replies, *, is_stopped=False):
    counter = evictions.EvictionCounter(Daemon(replies))
    stop = asyncio.Event()
    if is_stopped:
        stop.set()
    await counter.start()
    return await counter.count_since_start(stop)


@pytest.mark.parametrize(
    ("replies", "keys"),
    [
        pytest.param([count(7), count(7)], 0, id="earlier-evictions"),
        pytest.param([count(7), count(7, OLD), count(107)], 100, id="late-count"),
        pytest.param([count(7), count(3)], None, id="restarted-daemon"),
        pytest.param([count(7), count(9, epoch=2)], None, id="other-master"),
        pytest.param([pb.ClusterStatusReply(), count(9)], None, id="not-counted"),
        pytest.param([count(7), KvtierError("gone")], None, id="no-answer"),
    ],
)
async def test_only_a_known_rise_is_told(replies, keys):
    assert await count_run(replies) == keys


async def test_a_count_that_stays_old_proves_evictions_but_not_their_absence(monkeypatch):
    monkeypatch.setattr(evictions, "FRESH_SECONDS", 0)
    assert await count_run([count(7), count(7, OLD)]) is None
    assert await count_run([count(7), count(9, OLD)]) == 2


async def test_an_interrupted_run_does_not_wait():
    assert await count_run([count(7), count(9, OLD), count(107)], is_stopped=True) == 2
