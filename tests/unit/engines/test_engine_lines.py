import asyncio
import threading

import pytest

from kvtierd.engines import output as module
from kvtierd.engines import output_parser
from kvtierd.engines.output import OutputObserver
from kvtierd.engines.output_parser import merge_observations
from kvtierd.plan.engine import EngineObservation
from tests.support.mentions import Mentions
from tests.support.waiting import until


class Driver:
    def read_line(self, line):
        if line == "boom":
            raise ZeroDivisionError("x")
        if line.startswith("tokens="):
            return EngineObservation(kv_tokens=int(line[7:]))
        if line == "load failed":
            return EngineObservation(failed_loads=2)
        return EngineObservation(fatal=line) if "dead" in line else None


class Output:
    """Lines of units that tests add to."""

    def __init__(self):
        self.queues = {}
        self.open = 0
        self.followed = []

    def queue(self, unit):
        return self.queues.setdefault(unit, asyncio.Queue())

    async def follow(self, unit, lines, *, instance):
        self.open += 1
        self.followed.append((unit, instance))
        try:
            while True:
                yield await self.queue(unit).get()
        finally:
            self.open -= 1


@pytest.fixture
async def output():
    return Output()


def say(output, unit, *lines):
    for line in lines:
        output.queue(unit).put_nowait(line)


async def test_what_lines_say_is_kept_and_joined(output):
    observer = OutputObserver(output.follow)
    observer.watch({"e": ("one", Driver())})
    say(output, "e", "hello", "tokens=5", "EngineCore dead", "tokens=7")
    await until(lambda: observer.readings.get("e") == EngineObservation(kv_tokens=7, fatal="EngineCore dead"))
    await observer.close()
    assert output.open == 0


async def test_failed_loads_are_told_line_by_line_and_added_up(output):
    observer = OutputObserver(output.follow)
    observer.watch({"e": ("one", Driver())})
    say(output, "e", "load failed", "load failed", "tokens=5")
    await until(lambda: "e" in observer.readings)
    say(output, "e", "load failed")
    await until(lambda: observer.readings.get("e") == EngineObservation(kv_tokens=5, failed_loads=6))
    await observer.close()


async def test_another_run_starts_from_nothing_and_a_gone_engine_is_forgotten(output):
    observer = OutputObserver(output.follow)
    observer.watch({"e": ("one", Driver())})
    say(output, "e", "tokens=5")
    await until(lambda: "e" in observer.readings)
    observer.watch({"e": ("two", Driver())})
    await until(lambda: len(output.followed) == 2)
    assert observer.readings == {}
    assert output.followed == [("e", "one"), ("e", "two")]
    observer.watch({})
    await until(lambda: output.open == 0)


async def test_a_driver_that_raises_is_named_and_then_left_alone(output):
    observer = OutputObserver(output.follow)
    observer.watch({"e": ("one", Driver())})
    say(output, "e", "boom", "tokens=5")
    await until(lambda: "e" in observer.readings)
    assert observer.readings["e"].kv_tokens == 5, "one bad line costs only itself"
    await until(lambda: "ZeroDivisionError" in observer.problems.get("e", ""))
    say(output, "e", *["boom"] * output_parser.MAX_ERRORS, "tokens=9")
    await until(lambda: "not asked any more" in observer.problems.get("e", ""))
    assert observer.readings["e"].kv_tokens == 5
    await observer.close()


async def test_a_driver_that_is_slow_again_and_again_is_left_alone(output, monkeypatch):
    monkeypatch.setattr(output_parser, "SLOW_SECONDS", -1.0)
    observer = OutputObserver(output.follow)
    observer.watch({"e": ("one", Driver())})
    say(output, "e", *["x"] * (output_parser.MAX_SLOW_LINES + 5))
    await until(lambda: "too slow" in observer.problems.get("e", ""))
    await observer.close()


async def test_a_driver_that_hangs_is_named_and_the_loop_goes_on(output, monkeypatch):
    release = threading.Event()

    class Hangs(Driver):
        def read_line(self, line):
            if line == "hang":
                release.wait(20)
            return super().read_line(line)

    observer = OutputObserver(output.follow)
    observer.watch({"bad": ("one", Hangs()), "good": ("one", Driver())})
    say(output, "bad", "tokens=3")
    await until(lambda: "bad" in observer.readings)
    with monkeypatch.context() as patch:
        patch.setattr(module, "DRIVER_SECONDS", 0.05)
        say(output, "bad", "hang", "tokens=4")
        await until(lambda: "bad" in observer.problems)
    say(output, "good", "tokens=5")
    await until(lambda: "good" in observer.readings)
    assert observer.problems["bad"] == Mentions("read_line()", "bad", "not come back")
    assert observer.readings["bad"].kv_tokens == 3, "what it said before stays"
    assert observer.readings["good"].kv_tokens == 5
    assert "good" not in observer.problems
    release.set()
    await observer.close()
    assert output.open == 0


async def test_a_driver_that_lies_about_a_line_is_named(output):
    class Lies(Driver):
        def read_line(self, line):
            return {"kv_tokens": 5}

    observer = OutputObserver(output.follow)
    observer.watch({"e": ("one", Lies())})
    say(output, "e", "x")
    await until(lambda: "read_line() returned dict" in observer.problems.get("e", ""))
    assert "e" not in observer.readings
    await observer.close()


@pytest.mark.slow
async def test_many_lines_are_read_in_order_and_all(output):
    observer = OutputObserver(output.follow)
    observer.watch({"e": ("one", Driver())})
    for number in range(3 * module.MAX_QUEUED_LINES):
        output.queue("e").put_nowait(f"tokens={number}")
    await until(
        lambda: observer.readings.get("e") == EngineObservation(kv_tokens=3 * module.MAX_QUEUED_LINES - 1)
    )
    await observer.close()


def test_newer_figures_win_and_unknown_ones_do_not_erase():
    older = EngineObservation(kv_tokens=5, l1_window_rate=0.5)
    assert merge_observations(older, EngineObservation(l1_window_rate=0.0)) == EngineObservation(
        kv_tokens=5, l1_window_rate=0.0
    )


@pytest.mark.slow
@pytest.mark.parametrize("followed_late", [False, True])
async def test_a_crash_that_began_before_the_reader_is_found_in_the_log(output, followed_late):
    log = ["EngineCore dead", "RuntimeError: the first", *["OSError: a request"] * 20_000, "server dead"]

    async def tail(unit, count):
        return log[-count:]

    observer = OutputObserver(output.follow)
    if followed_late:
        observer.watch({"e": ("one", Driver())})
        say(output, "e", *log[-module.LINES_BEFORE :])
        await until(lambda: observer.crash_of("e", "one"))
        assert observer.crash_of("e", "one").cause == "server dead; before that: OSError: a request"
    crash = await observer.final_crash("e", "one", Driver(), log[-20:], tail)
    assert crash.cause == "RuntimeError: the first"
    await observer.close()


async def test_the_log_of_a_run_that_was_followed_in_time_is_not_read_again(output, monkeypatch):
    monkeypatch.setattr(module, "CRASH_SECONDS", -1)
    observer = OutputObserver(output.follow)
    observer.watch({"e": ("one", Driver())})
    say(output, "e", "EngineCore dead", "RuntimeError: the first", "bye")
    await until(lambda: observer.crash_of("e", "one"))
    crash = await observer.final_crash("e", "one", Driver(), ["bye"], tail=None)
    assert crash.cause == "RuntimeError: the first"
    await observer.close()
