"""The daemon's log at debug level, on a real node."""

import json

import pytest

from tests.support.nodes import RealNode

pytestmark = pytest.mark.real


def test_it_explains_a_restart_from_the_request_to_ready():
    with RealNode({"pool": {"dram": "32MiB"}, "daemon": {"log_level": "debug"}}) as node:
        node.restart_engine()
        lines = [json.loads(line) for line in node.log().splitlines()]

    assert [line for line in lines if line["event"] == "task.failed"] == []
    steps = [line for line in lines if line.get("unit") == "kvtier-engine-ref" and line["level"] == "debug"]
    expected = [
        {"event": "unit.gate"},  # the first start waits for the pool
        {"event": "restart.requested"},
        {"event": "restart.queued"},
        {"event": "restart.turn"},
        {"event": "unit.state", "state": "stopping"},
        {"event": "unit.state", "state": "starting"},
        {"event": "unit.probe"},
        {"event": "unit.state", "state": "ready"},
    ]
    later_steps = iter(steps)
    for fields in expected:
        assert any(fields.items() <= step.items() for step in later_steps), (fields, steps)
