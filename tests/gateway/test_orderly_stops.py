"""Every orderly stop of an engine passes through the real gateway without a failed request."""

from __future__ import annotations

import json

import pytest
from gateway_clients import Load, errors, reference_texts
from gateway_lab import TINY, GatewayNode, edit_settings, kvtierctl
from lab import wait_until

pytestmark = pytest.mark.real


def states(node: GatewayNode) -> dict[str, str]:
    return {w.unit.removeprefix("kvtier-engine-"): w.state for w in node.status().gateway.workers}


def test_restart_stop_drain_and_removal_lose_no_request() -> None:
    with GatewayNode() as node:
        with Load(node.url, reference_texts(node.engines["ref"]), pause_seconds=0.2) as load:
            kvtierctl(node, "restart", "ref")
            assert states(node) == {"ref": "in", "ref2": "in"}
            for verb in ("stop", "drain"):
                kvtierctl(node, verb, "ref")
                (worker,) = json.loads(kvtierctl(node, "why", "ref", "--json"))["workers"]
                assert (worker["state"], worker["reason"]) == ("out", "it is stopped")
                kvtierctl(node, "start", "ref")
                assert states(node) == {"ref": "in", "ref2": "in"}
            port = node.engines["ref2"].rpartition(":")[2]
            edit_settings(node, f'[[engine]]\nname = "ref2"\n{TINY}port = {port}\n', "")
            kvtierctl(node, "apply")
            wait_until(lambda: states(node) == {"ref": "in"}, 60, "ref2 is gone")
            load.wait_for_more(8)
        assert errors(load.answers) == []
        kvtierctl(node, "stop", "--all")
        kinds = [event.kind for event in node.client.events(last=1000)]
        assert (kinds.count("engine.drained"), kinds.count("gateway.unconfirmed")) == (5, 0)
