"""A gateway that a release has started keeps serving."""

import pytest

from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.compat.installed_node import UpgradedNode
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors
from tests.support.gateway_lab import relay_process, replace_gateway, wait_for_workers
from tests.support.releases import unpack
from tests.support.waiting import PATIENCE_SECONDS, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

KEY = "a-key-" * 4


def test_a_gateway_of_the_previous_release_keeps_routing_and_takes_a_change_in_place(tmp_path):
    node = UpgradedNode(unpack(PREVIOUS_RELEASE, tmp_path / "release"), tmp_path)
    (key_file := node.directory / "gateway.key").write_text(f"{KEY}\n")
    key_file.chmod(0o600)
    node.configure({"gateway": {"api_key_file": str(key_file)}})
    url = f"http://127.0.0.1:{node.read_settings()['gateway']['port']}"
    headers = {"Authorization": f"Bearer {KEY}"}
    with node:
        wait_for_workers(node, 1)
        load = Load(url, {"hi": ask(url, "hi", headers=headers).text})
        load.headers = headers
        with load:
            node.upgrade()
            wait_for_workers(node, 1)
            first_server = relay_process(node)
            kvtierctl(node, "apply", "--wait")
            assert relay_process(node) == first_server

            node.configure({"gateway": {"route_to_ranks": True}})
            kvtierctl(node, "apply")
            wait_until(lambda: relay_process(node) != first_server, PATIENCE_SECONDS, "the new server")
            load.wait_for_more(50)
            replace_gateway(node)
            load.wait_for_more(50)
        assert ask(url, "hi").status == 401
        assert '"path": "/v1/completions"' in kvtierctl(node, "logs", "gateway")
        assert errors(load.answers) == []
        assert node.unit_pids() == node.started_as
