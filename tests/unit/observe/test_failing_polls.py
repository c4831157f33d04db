"""A poll that keeps failing unexpectedly is listed once for the status, until it works again."""

import asyncio
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.errors import HostError
from kvtierd.host.view import HostView
from kvtierd.observe import host
from kvtierd.observe.observer import Observer, Poll, Sources
from tests.support.recorded_runner import RecordedRunner

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture(autouse=True)
def no_earlier_failures(monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})


def failing():
    return [failure.name for failure in tasks.repeated_failures()]


@pytest.mark.parametrize(("error", "listed"), [(KeyError(), ["polling disks"]), (HostError("gone"), [])])
async def test_a_poll_of_the_observer(tmp_path, error, listed):
    poll = Poll(0.0, lambda: True, mock.AsyncMock(side_effect=[error, error, None]))
    sources = Sources(node=lambda: "a", cluster=lambda: ("a", True), polls={"disks": poll})
    observer = Observer(sources, view=HostView(tmp_path, RecordedRunner()))
    for expected in ([], listed, []):
        await observer.step()
        assert failing() == expected
    await observer.close()


@pytest.mark.parametrize(("error", "listed"), [(KeyError(), ["polling npu-smi"]), (HostError("gone"), [])])
async def test_the_poll_of_npus_stays_listed_while_it_backs_off(tmp_path, monkeypatch, error, listed):
    clock = asyncio.get_running_loop().time
    read_npus = mock.AsyncMock(side_effect=error)
    monkeypatch.setattr(tasks, "boottime_seconds", clock)
    monkeypatch.setattr(host, "read_npus", read_npus)
    watch = host.NpuWatch(HostView(tmp_path, RecordedRunner()))
    for _ in range(200):
        watch.poll_if_due(clock())
        await asyncio.sleep(70)
        assert failing() == (listed if read_npus.call_count > 1 else [])
    assert 5 < read_npus.call_count < 15
    assert type(error).__name__ in watch.problem
