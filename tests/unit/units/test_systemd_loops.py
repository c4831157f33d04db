"""The background loops of the systemd backend go on after an unexpected error."""

import asyncio
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.units.systemd import bus, journal


@pytest.fixture
def broken(monkeypatch):
    """Fails twice, and then ends the loop that calls it."""
    monkeypatch.setattr(tasks, "_failures", {})
    return mock.Mock(side_effect=[RuntimeError("bug"), RuntimeError("bug"), asyncio.CancelledError()])


async def test_the_journal_is_followed_again(broken, monkeypatch):
    monkeypatch.setattr(journal, "_run_journalctl", broken)
    monkeypatch.setattr(journal, "BACKOFF_SECONDS", 0)
    with pytest.raises(asyncio.CancelledError):
        await journal.LastLinesCache("kvtier.slice")._follow()
    assert [failure.name for failure in tasks.repeated_failures()] == ["following the journal"]


async def test_the_bus_is_connected_again(broken, monkeypatch):
    monkeypatch.setattr(bus, "MessageBus", broken)
    monkeypatch.setattr(bus, "FIRST_BACKOFF_SECONDS", 0)
    with pytest.raises(asyncio.CancelledError):
        await bus.SystemdBus(on_signal=mock.Mock(), on_gap=mock.Mock())._keep_connected()
    assert [failure.name for failure in tasks.repeated_failures()] == ["reconnecting to the message bus"]
