import asyncio
import threading

import pytest

from kvtierd.base.foreign import DeadlineCalls, describe_exception
from kvtierd.errors import PluginError, SettingsError
from tests.support.waiting import PATIENCE_SECONDS


@pytest.fixture
def release():
    event = threading.Event()
    yield event
    event.set()


def test_an_answer_and_an_exception_come_through():
    calls = DeadlineCalls()
    assert calls.call("k", lambda: 5, seconds=PATIENCE_SECONDS) == 5
    with pytest.raises(ZeroDivisionError):
        calls.call("k", lambda: 1 / 0, seconds=PATIENCE_SECONDS)


def test_a_plugin_that_wants_to_end_the_process_does_not():
    def leave():
        raise SystemExit(3)

    with pytest.raises(RuntimeError, match="SystemExit: 3"):
        DeadlineCalls().call("k", leave, seconds=PATIENCE_SECONDS)


def test_a_call_that_hangs_is_given_up_costs_one_thread_and_may_come_back(release):
    calls = DeadlineCalls()
    with pytest.raises(PluginError, match=r"^k .*0.05 s") as caught:
        calls.call("k", release.wait, seconds=0.05)
    assert caught.value.stable_code == "plugin.hangs"
    for _ in range(3):
        with pytest.raises(PluginError, match="still hangs"):
            calls.call("k", lambda: 5, seconds=PATIENCE_SECONDS)
    assert sum(t.name == "k" for t in threading.enumerate()) == 1
    assert calls.call("other", lambda: 6, seconds=PATIENCE_SECONDS) == 6
    late = next(t for t in threading.enumerate() if t.name == "k")
    release.set()
    late.join(PATIENCE_SECONDS)
    assert calls.call("k", lambda: 7, seconds=PATIENCE_SECONDS) == 7


async def test_the_loop_goes_on_while_a_call_is_out(release):
    calls = DeadlineCalls()
    asked = asyncio.create_task(calls.ask("k", release.wait, seconds=PATIENCE_SECONDS))
    together = [calls.ask("k", lambda n=n: n, seconds=PATIENCE_SECONDS) for n in range(3)]
    assert await asyncio.gather(*together) == [0, 1, 2], "only a call that was given up bars its key"
    release.set()
    assert await asked is True
    with pytest.raises(ZeroDivisionError):
        await calls.ask("k", lambda: 1 / 0, seconds=PATIENCE_SECONDS)


async def test_a_call_that_hangs_is_given_up_by_a_coroutine_too(release):
    calls = DeadlineCalls()
    with pytest.raises(PluginError, match="has not come back"):
        await calls.ask("k", release.wait, seconds=0.05)
    with pytest.raises(PluginError, match="still hangs"):
        await calls.ask("k", release.wait, seconds=PATIENCE_SECONDS)


def test_errors_are_told_with_their_type_unless_they_are_ours():
    assert describe_exception(ValueError("no")) == "ValueError: no"
    assert describe_exception(SettingsError("wrong")) == "wrong"


async def test_a_cancellation_that_comes_with_the_answer_is_not_lost(monkeypatch):
    loop = asyncio.get_running_loop()
    call_soon = loop.call_soon_threadsafe

    def answer_and_cancel(*call):
        call_soon(lambda: (call[0](*call[1:]), asking.cancel()))

    with monkeypatch.context() as patch:
        patch.setattr(loop, "call_soon_threadsafe", answer_and_cancel)
        asking = asyncio.create_task(DeadlineCalls().ask("k", lambda: 5, seconds=PATIENCE_SECONDS))
        await asyncio.wait([asking])
    assert asking.cancelled()
