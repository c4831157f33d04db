"""The loop that watches an engine for hangs."""

from unittest import mock

from kvtierd.base import tasks
from kvtierd.engines.hangs import watch
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.scraper import EngineScraper
from kvtierd.plugins import PluginSet
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node
from tests.support.waiting import until


async def test_a_failing_check_withdraws_the_verdict_and_is_reported_until_it_works(tmp_path, monkeypatch):
    check = mock.AsyncMock(return_value="nothing moves")
    monkeypatch.setattr(tasks, "_failures", {})
    monkeypatch.setattr(watch, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(watch._InstanceWatch, "_check_for_hang", check)
    monkeypatch.setattr(watch, "EngineProcesses", mock.Mock(return_value=mock_of(watch.EngineProcesses)))
    node = make_node(tmp_path, "engine-a", plugins=mock_of(PluginSet, drivers={}))
    node.supervisor.set_problem = mock.Mock()
    hangs = watch.HangWatch(node, mock_of(EngineScraper), mock_of(EngineProbes), lambda: False)
    hangs.run_round(node.plan)
    try:
        await until(lambda: hangs.hang_reason("engine-a"))
        check.side_effect = RuntimeError("a bug")
        await until(tasks.repeated_failures)
        assert hangs.hang_reason("engine-a") == ""
        check.side_effect = None
        await until(lambda: hangs.hang_reason("engine-a"))
        assert tasks.repeated_failures() == []
    finally:
        hangs.cancel()
