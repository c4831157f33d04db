"""A data-parallel rank that is silent while the others work."""

import asyncio

import pytest

from kvtierd.engines.hangs.detector import HangLimits, ProcessActivity
from kvtierd.engines.hangs.ranks import RankHangWatch
from kvtierd.plan.engine import EngineObservation


@pytest.mark.parametrize("frozen", [True, False])
async def test_only_a_rank_that_does_not_answer_is_hung(frozen):
    asked, now, reason = [], 0, ""

    async def ask(rank):
        asked.append(rank)
        if frozen:
            await asyncio.Event().wait()

    ranks = RankHangWatch(ask, lambda: now)
    while now < 200:
        now += 1
        seen = EngineObservation(rank_progress={"0": now, "1": 7})
        reason = ranks.check(seen, ProcessActivity(), HangLimits(30, 100, 20), pool_away=False)
        await asyncio.sleep(0)
    ranks.cancel_probes()
    assert set(asked) == {"1"}
    assert len(asked) <= 10
    assert reason.startswith("on data-parallel rank 1") is frozen
