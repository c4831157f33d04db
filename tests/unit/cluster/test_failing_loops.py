"""The cluster's loops go on after an error, and only an unexpected one is listed as a failure."""

import asyncio
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.base.events import EventLog
from kvtierd.cluster import coordination
from kvtierd.cluster.etcd.client import EtcdClient, EtcdError
from kvtierd.cluster.etcd.config import EtcdConfig
from kvtierd.cluster.etcd.coordinator import EtcdCoordinator
from kvtierd.errors import ClusterError
from tests.support.mocks import mock_of


@pytest.fixture(autouse=True)
def no_earlier_failures(monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})


@pytest.mark.parametrize(("error", "listed"), [(KeyError(), ["watching etcd"]), (EtcdError("down"), [])])
async def test_the_watch_of_etcd_goes_on(monkeypatch, error, listed):
    monkeypatch.setattr("random.uniform", lambda *_: 0)
    client = mock_of(EtcdClient)
    client.watch.side_effect = [error, error, asyncio.CancelledError()]
    coordinator = EtcdCoordinator(EtcdConfig("c", "a", ("a",), ()), boot="boot", client=client)
    with pytest.raises(asyncio.CancelledError):
        await coordinator._watch_etcd_keys()
    assert [failure.name for failure in tasks.repeated_failures()] == listed


@pytest.mark.parametrize(("error", "listed"), [(KeyError(), ["cluster network"]), (ClusterError("down"), [])])
async def test_a_part_of_the_coordination_runs_again(monkeypatch, error, listed):
    monkeypatch.setattr(coordination, "RETRY_SECONDS", 0)
    run = mock.AsyncMock(side_effect=[error, error, asyncio.CancelledError()])
    events = mock_of(EventLog)
    with pytest.raises(asyncio.CancelledError):
        await coordination._keep_running("network", run, events)
    assert events.add.call_count == 2
    assert [failure.name for failure in tasks.repeated_failures()] == listed
