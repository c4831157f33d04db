"""A flush counts only if nothing can have outlasted it."""

import contextlib
import functools
from unittest import mock

import pytest

from kvtierd.base.clock import boottime_seconds
from kvtierd.daemon.operations import UnitOperations
from kvtierd.engines.drain import drain
from kvtierd.engines.flush import flush_caches
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.engines.scraper import EngineScraper
from kvtierd.errors import UnitError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import EngineTalk, HttpCall
from kvtierd.plugins import PluginSet
from kvtierd.pool.link import PoolLink
from tests.support.mocks import mock_of
from tests.support.node_lab import change_plan, make_node, unit_spec

ENGINE = "kvtier-engine-a"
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


@pytest.mark.parametrize("known_to", ["the running engine", "only the plan", "nobody"])
async def test_a_healing_does_not_flush_an_engine_with_a_server_for_each_rank(
    tmp_path, monkeypatch, known_to
):
    """It then restarts the engine. Only the plan knows the servers of one that kvtierd 0.5 has started."""
    one_server = unit_spec(ENGINE, talk=TALK)
    two_servers = unit_spec(ENGINE, talk=TALK.model_copy(update={"rank_urls": {"0": "a", "1": "b"}}))
    node = make_node(tmp_path, ENGINE, plugins=mock_of(PluginSet, drivers={}))
    change_plan(node, units=(two_servers if known_to == "only the plan" else one_server,))
    node.supervisor.running_spec = lambda _: two_servers if known_to == "the running engine" else one_server
    node.supervisor.hold_probes = contextlib.nullcontext
    flushed = mock.AsyncMock()
    monkeypatch.setattr("kvtierd.daemon.operations.flush_caches", flushed)
    operations = UnitOperations(
        node, *map(mock_of, (PoolLink, GatewayMembership, EngineScraper, MultiHostEngines))
    )

    with (
        contextlib.nullcontext()
        if known_to == "nobody"
        else pytest.raises(UnitError, match="cannot be flushed")
    ):
        await operations.flush(ENGINE)
    assert flushed.called == (known_to == "nobody")
