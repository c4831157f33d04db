"""Counts the work of an idle daemon: reads, wake-ups, threads and modules. bench/node.py measures its time."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import threading
from unittest import mock

import pytest
from kvtierd_refengine.plugin import RefengineDriver

from kvtierd.base import sockets
from kvtierd.base.foreign import DeadlineCalls
from kvtierd.base.http import fetch_text, kept_connections
from kvtierd.base.processes import ancestors
from kvtierd.base.tasks import next_tick, seconds_to_tick, sleep_to_tick
from kvtierd.doctor.registry import BLOCKING_MODULES, built_in_checks
from kvtierd.engines.scraper import EngineScraper, ScrapeTarget
from kvtierd.plan.engine import EngineDriver, EngineObservation
from kvtierd.pool.clients.find import ProcessCache
from kvtierd.pool.endpoint_status import EndpointClient
from kvtierd.units import procfs
from kvtierd.units.backend_choice import SYSTEMD_BOOTED_PATH
from kvtierd.units.shim.backend import ShimBackend, _libc
from kvtierd.units.shim.log_reader import OutputFollower
from kvtierd.units.views import UnitView
from tests.support.mocks import mock_of
from tests.support.waiting import PATIENCE_SECONDS


@pytest.mark.slow
def test_the_daemon_imports_nothing_large_that_it_does_not_use():
    code = "import sys, kvtierd.daemon, kvtierd.plugins; kvtierd.plugins.load_plugins(); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "structlog" in loaded
    assert ("dbus_fast" in loaded) == SYSTEMD_BOOTED_PATH.exists()
    assert not {"numpy", "typer", "cryptography", "kvtierd.doctor.groups.cluster"}.intersection(loaded)


@pytest.mark.slow
def test_free_lists_are_emptied_regularly():
    code = """
import asyncio, sys
from kvtierd.daemon import heap as footprint

async def pause(seconds):
    blocks.append(sys.getallocatedblocks())
    [(number,) * 20 for number in range(2000)]  # freed tuples wait for reuse
    if len(blocks) == 2:
        print(blocks[1] - blocks[0])
        sys.exit()

blocks, footprint.sleep_to_tick = [], pause
asyncio.run(footprint.keep_heap_trimmed())
"""
    assert int(subprocess.check_output([sys.executable, "-c", code])) < 1000


def test_the_groups_that_the_daemon_loads_have_all_blocking_checks():
    assert {c.id for c in built_in_checks() if c.blocks} <= {c.id for c in built_in_checks(BLOCKING_MODULES)}


def test_jitter_does_not_skip_a_turn():
    assert next_tick(10.009, 1) <= 11.001 < next_tick(11.001, 1)


@pytest.mark.usefixtures("virtual_time")
async def test_timers_that_began_apart_wake_together():
    woken = []
    await asyncio.sleep(seconds_to_tick(1))

    async def timer(delay_seconds):
        await asyncio.sleep(delay_seconds)
        await asyncio.sleep(seconds_to_tick(1))
        woken.append(round(asyncio.get_running_loop().time(), 1))

    await asyncio.gather(*map(timer, (0.1, 0.4, 0.8)))
    assert len(set(woken)) == 1


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("inotify", [True, False])
@pytest.mark.parametrize("change", ["append", "rotate", "delete", "truncate"])
async def test_a_quiet_log_is_not_polled_and_a_new_line_comes_at_once(tmp_path, monkeypatch, change, inotify):
    if not inotify:
        monkeypatch.setattr(_libc, "inotify_init1", lambda flags: -1)
    log = tmp_path / "a.log"
    log.write_text("an old line\n")
    lines = ShimBackend(tmp_path, tmp_path).follow("a", 0)
    with mock.patch.object(OutputFollower, "read", autospec=True, side_effect=OutputFollower.read) as read:
        line = asyncio.ensure_future(anext(lines))
        await asyncio.sleep(5)
    assert (read.call_count == 1) == inotify
    if change == "rotate":
        log.rename(tmp_path / "a.log.1")
    elif change == "delete":
        log.unlink()
    await asyncio.sleep(1)
    with log.open("a" if change == "append" else "w") as file:
        file.write("new\n")
    assert await asyncio.wait_for(line, 0.3) == "new"
    await lines.aclose()


async def test_only_changed_metrics_are_parsed():
    driver = mock_of(
        EngineDriver, observe=mock.Mock(side_effect=lambda text: EngineObservation(running=int(text)))
    )
    scraper = EngineScraper(mock.AsyncMock(side_effect="1112"))
    for running in (1, 1, 1, 2):
        await scraper.scrape({"a": ScrapeTarget("a", ("",), driver)})
        assert scraper.samples["a"].observation.running == running
    assert driver.observe.call_count == 2


@pytest.mark.parametrize(("ignored", "parsed"), [(("process_",), [0, 2]), ((), [0, 1, 2])])
async def test_a_change_of_metrics_that_the_driver_ignores_is_not_parsed(ignored, parsed):
    texts = [f"# HELP\nprocess_cpu {cpu}\nin_process_now {now}\n" for cpu, now in ("10", "20", "21")]
    driver = mock_of(
        RefengineDriver, ignored_metrics=ignored, observe=mock.Mock(return_value=EngineObservation())
    )
    scraper = EngineScraper(mock.AsyncMock(side_effect=texts))
    for _ in texts:
        await scraper.scrape({"a": ScrapeTarget("a", ("",), driver)})
    assert driver.observe.call_args_list == [mock.call(texts[index]) for index in parsed]


@pytest.mark.usefixtures("virtual_time")
async def test_a_cancelled_sleeper_leaves_the_shared_timer_to_the_others():
    await sleep_to_tick(1)
    first, second = (asyncio.create_task(sleep_to_tick(1)) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait_for(second, 2)


async def test_scrapes_keep_their_own_connection_and_replace_a_closed_one():
    writers = []

    async def answer(reader, writer):
        writers.append(writer)
        with contextlib.closing(writer), contextlib.suppress(EOFError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n%d" % writers.index(writer))

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server, kept_connections():
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        assert [await fetch_text(url, keep=each) for each in (True, False, True)] == ["0", "1", "0"]
        writers[0].close()
        assert await fetch_text(url, keep=True) == "2"
    await asyncio.wait_for(writers[2].wait_closed(), PATIENCE_SECONDS)


@pytest.mark.skipif(os.getppid() == 0, reason="needs its parent process, which is outside this PID namespace")
async def test_processes_are_looked_up_again_only_when_the_clients_change():
    cache, units = ProcessCache(), [(mock_of(UnitView, id="a", pid=os.getppid()), ("a",))]
    before = await cache.find(units, [])
    assert await cache.find(units, []) is before
    assert (await cache.find(units, [EndpointClient(pid=os.getpid())]))[0][2] - before[0][2] == {os.getpid()}


async def test_plugin_calls_share_a_thread():
    calls = DeadlineCalls()
    assert len({await calls.ask(key, threading.current_thread, seconds=5) for key in "abc"}) == 1


def test_an_idle_plugin_thread_ends_and_is_replaced(monkeypatch):
    monkeypatch.setattr("kvtierd.base.foreign.IDLE_SECONDS", 0.001)
    calls = DeadlineCalls()
    first = calls.call("a", threading.current_thread, seconds=5)
    first.join(PATIENCE_SECONDS)
    assert calls.call("a", threading.current_thread, seconds=5) is not first


def test_only_a_clients_ancestors_are_read_and_each_once():
    expected = {stat.pid for stat in ancestors(os.getpid())}
    with mock.patch.object(procfs, "read_stat", wraps=procfs.read_stat) as read:
        assert procfs.ancestry_table([os.getpid(), os.getppid()]).keys() == expected
    assert read.call_count == len(expected)


@pytest.mark.parametrize(("address", "family"), [("127.0.0.2", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_sock_diag_agrees_with_proc_and_spares_reading_it(address, family):
    try:
        list(sockets.listening_sockets())
        server = socket.create_server((address, 0), family=family)
    except OSError as error:
        pytest.skip(f"no tcp_diag or no {address} here: {error}")
    with server:
        ports = [server.getsockname()[1]]
        with mock.patch.object(sockets, "parse_listeners", side_effect=AssertionError):
            found = sockets.listeners_on(ports)
        assert (ports[0], address, os.geteuid(), os.fstat(server.fileno()).st_ino) in found
        with mock.patch.object(sockets, "listening_sockets", side_effect=OSError):
            assert sockets.listeners_on(ports) == found
