"""A data-parallel rank that is silent while the others work."""

import asyncio

import pytest

from kvtierd.engines.hangs.detector import HangLimits
from kvtierd.engines.hangs.watch import RankHangWatch
from kvtierd.engines.ranks import RankAddress
from kvtierd.plan.engine import EngineObservation

RANKS = (RankAddress("0"), RankAddress("1"))


@pytest.mark.parametrize(
    ("frozen", "stopped", "hung_after"),
    [(True, "", 120), (True, "scheduler (pid 7)", 50), (False, "", None), (False, "helper (pid 8)", None)],
)
async def test_only_a_rank_that_does_not_answer_is_hung(frozen, stopped, hung_after):
    """The probe is sent after 20 s. The short limit is 30 s, and the long one 100 s."""
    asked, now, reasons = [], 0, {}

    async def ask(rank):
        asked.append(rank.name)
        if frozen:
            await asyncio.Event().wait()

    ranks = RankHangWatch(ask, lambda: now)
    while now < 200:
        now += 1
        seen = EngineObservation(rank_progress={"0": now, "1": 7})
        if reason := ranks.check(RANKS, seen, stopped, HangLimits(30, 100, 20), pool_away=False):
            reasons[now] = reason
        await asyncio.sleep(0)
    ranks.cancel_probes()
    assert set(asked) == {"1"}
    assert len(asked) <= 10
    assert min(reasons, default=None) == (hung_after and pytest.approx(hung_after, abs=3))
    assert all(reason.startswith(f"on data-parallel rank 1, {stopped}") for reason in reasons.values())
    assert bool(ranks.suspicion) is (frozen and bool(stopped))
