"""What fails in the daemon's background is in its log at once, and in its status when it repeats."""

import asyncio
import io
import json
import logging
from unittest import mock

import pytest
import structlog

from kvtierd.base import tasks
from kvtierd.control.handlers import shielded
from kvtierd.daemon import loop
from kvtierd.daemon.node_parts import MAX_FAILING_TASKS
from kvtierd.daemon.notify import configure_logging
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.settings import Settings
from kvtierd.units.backend import UnitBackend
from kvtierd.units.backend_choice import BackendChoice
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of

SECRET = "hunter2hunter2"


@pytest.fixture
def log_lines(monkeypatch):
    """Returns what the daemon's log holds at debug level."""
    before = structlog.get_config()
    stream = io.StringIO()
    with mock.patch("sys.stderr", stream):
        monkeypatch.setattr(logging.root, "handlers", [])
        configure_logging("debug", "json")
    structlog.configure(cache_logger_on_first_use=False)
    yield lambda: [json.loads(line) for line in stream.getvalue().splitlines()]
    structlog.configure(**before)
    logging.getLogger("kvtierd").setLevel(logging.NOTSET)


@pytest.fixture
async def daemon(tmp_path, monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})
    paths = dict.fromkeys(("state", "runtime", "logs"), str(tmp_path))
    backend = mock_of(UnitBackend, name="shim")
    settings = Settings(pool={"dram": 1 << 30}, paths=paths)
    daemon = loop.NodeDaemon(tmp_path / "kvtierd.toml", settings, BackendChoice(backend, ""))
    yield daemon
    await daemon.parts.tasks.close()


async def task_problems(daemon):
    reply = await daemon.parts.handlers["Status"]()
    return [problem for problem in reply.problems if " task" in problem]


@pytest.mark.parametrize(
    "work",
    ["storage.StorageWatch.check", "loop.NodeDaemon._prune_traces", "loop.NodeDaemon._trim_unit_logs"],
)
async def test_a_loop_goes_on_and_is_a_problem_while_it_fails(daemon, log_lines, monkeypatch, work):
    rounds = asyncio.Queue()

    async def wait_for_outcome(_):
        outcome = asyncio.Future()
        rounds.put_nowait(outcome)
        await outcome

    monkeypatch.setattr(f"kvtierd.daemon.{work}", wait_for_outcome)
    monkeypatch.setattr(loop, "FILES_SECONDS", 0.01)
    monkeypatch.setattr(loop.traces, "PRUNE_SECONDS", 0.01)
    daemon._watch_files()
    daemon._start_log_pruning()

    first = await rounds.get()
    first.set_exception(ValueError(f"api_key={SECRET}"))
    second = await rounds.get()
    (line,) = [line for line in log_lines() if line["level"] != "debug"]
    assert line["event"] == "task.failed"
    assert line["exception"] == InOrder("Traceback", "ValueError: api_key=***")
    assert SECRET not in str(line)
    assert await task_problems(daemon) == []

    second.set_exception(ValueError(f"api_key={SECRET}"))
    third = await rounds.get()
    assert await task_problems(daemon) == [InOrder(line["task"], "2 times", "api_key=***", "support-bundle")]

    third.set_result(None)
    await rounds.get()
    assert await task_problems(daemon) == []


@pytest.mark.usefixtures("virtual_time")
async def test_endless_work_has_recovered_once_it_has_run_for_a_while(monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})
    for _ in range(2):
        with tasks.survive_errors_endless("watching"):
            raise ValueError("broken")
    await asyncio.sleep(2 * tasks.RECOVERED_SECONDS)
    with tasks.survive_errors_endless("watching"):
        assert [failure.count for failure in tasks.repeated_failures()] == [2]
        await asyncio.sleep(2 * tasks.RECOVERED_SECONDS)
        assert tasks.repeated_failures() == []


async def test_failing_work_of_the_endpoint_is_a_problem_too(daemon, monkeypatch):
    failure = {"name": "admitting a client", "count": 3, "error": "ValueError: broken", "at_seconds": 1.0}
    endpoint = EndpointStatus.model_validate({"failing_tasks": [failure]})
    monkeypatch.setattr(daemon.parts.pool, "status", endpoint)
    assert await task_problems(daemon) == [InOrder("admitting a client", "3 times", "logs endpoint")]


async def test_the_problems_are_bounded(daemon, log_lines):
    for number in [*range(20)] * 2:
        with tasks.survive_errors(f"work {number}"):
            raise ValueError("long " * 500)
    problems = await task_problems(daemon)
    assert len(problems) == MAX_FAILING_TASKS + 1
    assert max(map(len, problems)) < 500


async def test_libraries_log_errors_as_one_line_and_no_details(log_lines):
    logging.getLogger("grpc").debug("a poll")
    logging.getLogger("aiohttp.access").info("a request")
    asyncio.get_running_loop().call_exception_handler({"message": "100%\nlost", "exception": KeyError("x")})
    with tasks.suppress_and_log("ask a peer", OSError):
        raise OSError("it is down")
    of_asyncio, of_kvtierd = log_lines()
    assert of_asyncio["logger"] == "asyncio"
    assert "KeyError" in of_asyncio["exception"]
    assert of_kvtierd["event"] == "error.suppressed"
    assert of_kvtierd["what"] == "ask a peer"


async def test_a_verb_that_fails_after_its_caller_has_hung_up_is_logged(daemon, log_lines):
    outcome = asyncio.Future()

    @shielded
    async def reload():
        await outcome

    caller = asyncio.create_task(reload())
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    outcome.set_exception(ValueError("a bug"))
    assert await tasks.wait_until(log_lines, 10, 0.01)
    assert "finish the verb reload" in [line.get("task") for line in log_lines()]
