import asyncio
import os
import socket
from unittest import mock

import pytest

from kvtierd.daemon.loop import NodeDaemon
from kvtierd.daemon.notify import ServiceManager
from kvtierd.daemon.wiring import Wiring
from kvtierd.errors import SettingsError
from kvtierd.node.joining.witness import is_witness
from kvtierd.settings import load_settings
from tests.support.mocks import mock_of
from tests.support.waiting import PATIENCE_SECONDS


@pytest.fixture
def manager_socket(tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind(str(tmp_path / "notify"))
        server.settimeout(PATIENCE_SECONDS)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        monkeypatch.setenv("WATCHDOG_USEC", "30000000")
        monkeypatch.delenv("WATCHDOG_PID", raising=False)
        yield server


def test_what_systemd_hears(manager_socket):
    service = ServiceManager()
    assert service.watchdog_seconds == 30
    service.notify_ready()
    service.set_status("tier joinable")
    service.ping_watchdog()
    service.notify_reloading(12.5)
    service.notify_stopping()
    heard = [manager_socket.recv(200).decode() for _ in range(5)]
    assert heard == [
        "READY=1",
        "STATUS=tier joinable",
        "WATCHDOG=1",
        "RELOADING=1\nMONOTONIC_USEC=12500000",
        "STOPPING=1",
    ]


def test_children_cannot_speak_in_our_name(manager_socket):
    ServiceManager()
    assert not {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"} & set(os.environ)


def test_a_watchdog_meant_for_another_process_is_not_ours(manager_socket, monkeypatch):
    monkeypatch.setenv("WATCHDOG_PID", "1")
    assert ServiceManager().watchdog_seconds is None


def test_without_systemd_nothing_happens(monkeypatch):
    for name in ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"):
        monkeypatch.delenv(name, raising=False)
    service = ServiceManager()
    service.notify_ready()
    assert service.watchdog_seconds is None


async def test_a_reload_by_signal_is_told_from_begin_to_end_even_when_it_fails(manager_socket):
    daemon = object.__new__(NodeDaemon)  # only the reload; nothing of a node is needed

    async def reload(restart_changed):
        assert not restart_changed
        assert manager_socket.recv(200).startswith(b"RELOADING=1\nMONOTONIC_USEC=")  # before anything is done
        raise SettingsError("broken settings")

    daemon.parts = mock_of(Wiring, reload=reload)
    await daemon._reload_by_signal(ServiceManager())
    assert manager_socket.recv(200) == b"READY=1"


def heard(server, service):
    service.notify_stopping()
    return list(iter(lambda: server.recv(200), b"STOPPING=1"))


@pytest.mark.parametrize(
    ("usec", "pid", "pings"), [("30000000", "", 2), ("8000000", "", 5), ("30000000", "1", 0), ("", "", 0)]
)
def test_pings_follow_the_watchdog_and_not_the_rounds(manager_socket, monkeypatch, usec, pid, pings):
    monkeypatch.setenv("WATCHDOG_USEC", usec)
    monkeypatch.setenv("WATCHDOG_PID", pid)
    clock = mock.Mock()
    service, messages = ServiceManager(clock), []
    for tick in range(160):
        clock.return_value = tick / 16
        service.ping_watchdog()
        service.set_status("starting")
        messages += heard(manager_socket, service)
    assert sorted(messages) == [b"STATUS=starting"] + [b"WATCHDOG=1"] * pings


@pytest.mark.parametrize("is_supervised", [True, False])
async def test_only_a_round_whose_supervision_works_pings(manager_socket, monkeypatch, is_supervised):
    monkeypatch.setattr("kvtierd.daemon.loop.BUSY_ROUND_SECONDS", 0)
    daemon = mock_of(
        NodeDaemon, run_round=mock.AsyncMock(return_value=is_supervised), _seconds_to_next_round=lambda: 60
    )
    daemon.parts.stopping = asyncio.Event()
    daemon.node.supervisor.wait = mock.AsyncMock(side_effect=lambda _: daemon.parts.stopping.set())
    service = ServiceManager()
    await NodeDaemon._run_until_stopped(daemon, service)
    assert (b"WATCHDOG=1" in heard(manager_socket, service)) == is_supervised
    daemon.node.supervisor.wait.assert_called_once_with(7.5)


@pytest.mark.parametrize("name", ["a", "w"])
def test_the_witness_is_known_by_its_settings(tmp_path, name):
    file = tmp_path / "kvtierd.toml"
    file.write_text(
        f'[node]\nname = "{name}"\n[pool]\ndram = "1GiB"\n[cluster]\nmode = "lease"\ninsecure = true\n'
        'peers = [{name = "a", address = "127.0.0.2"}, {name = "b", address = "127.0.0.3"},'
        ' {name = "w", address = "127.0.0.4", witness = true}]\n'
    )
    assert is_witness(load_settings(file)) == (name == "w")
