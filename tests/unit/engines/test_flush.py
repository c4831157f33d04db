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
TWO_SERVERS = TALK.model_copy(update={"rank_urls": {"0": "http://h:1", "1": "http://h:2"}})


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


@pytest.mark.parametrize(
    ("planned", "running", "why"),
    [
        (TWO_SERVERS, TALK, "server of its own"),
        (TALK, TWO_SERVERS, "server of its own"),
        (TALK, TALK, "idle"),
    ],
    ids=["started with one server", "started before a change", "one server"],
)
async def test_a_healing_does_not_flush_an_engine_with_a_server_for_each_rank(
    tmp_path, planned, running, why
):
    """It then restarts the engine. One with a single server gets as far as its metrics, of which there are none here."""
    node = make_node(tmp_path, ENGINE, plugins=mock_of(PluginSet, drivers={}))
    change_plan(node, units=(unit_spec(ENGINE, talk=planned),))
    node.supervisor.running_spec = lambda _: unit_spec(ENGINE, talk=running)
    node.supervisor.hold_probes = contextlib.nullcontext
    pool, gateway, multi_host = map(mock_of, (PoolLink, GatewayMembership, MultiHostEngines))
    operations = UnitOperations(
        node, pool, gateway, EngineScraper(mock.AsyncMock()), multi_host, mock.AsyncMock()
    )

    with pytest.raises(UnitError, match="cannot be flushed") as raised:
        await operations.flush(ENGINE)
    assert why in raised.value.why
