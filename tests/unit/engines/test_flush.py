"""A flush counts only if nothing can have outlasted it."""

import functools

import pytest

from kvtierd.base.clock import boottime_seconds
from kvtierd.engines.drain import drain
from kvtierd.engines.flush import flush_caches
from kvtierd.errors import UnitError
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import EngineTalk, HttpCall

TALK = EngineTalk(flush={"L1": (HttpCall(path="/l1"),), "L1+L2": (HttpCall(path="/both"),)})


@pytest.fixture(autouse=True)
def drain_in_virtual_time(virtual_time, monkeypatch):
    monkeypatch.setattr("kvtierd.engines.flush.drain", functools.partial(drain, clock=boottime_seconds))


async def flush(talk=TALK, before=(), after=(), answer=b""):
    paths = []

    async def ask(call):
        paths.append(call.path)
        return answer

    async def observe():
        return EngineObservation(**{"running": 0, "progress": 5} | dict(after if paths else before))

    await flush_caches(talk, ask, observe)
    return paths


async def test_an_idle_engine_loses_both_of_its_tiers():
    assert await flush() == ["/both"]


@pytest.mark.parametrize(
    "doubt",
    [
        {"talk": EngineTalk()},
        {"before": {"running": 1}},
        {"before": {"l1_used_ratio": 0.1}},
        {"before": {"progress": None}, "after": {"progress": None}},
        {"after": {"progress": 6}},
        {"after": {"running": 1}},
        {"answer": b'{"success": false}'},
    ],
)
async def test_any_doubt_is_a_failure(doubt):
    with pytest.raises(UnitError, match="cannot be flushed"):
        await flush(**doubt)
