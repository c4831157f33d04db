"""A gateway that a release has started keeps serving, and ``status`` says whether ``restart`` is enough."""

import pytest

from tests.compat.installed_node import UpgradedNode
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, ask, errors
from tests.support.gateway_lab import GATEWAY, replace_gateway, smg_process, wait_for_workers
from tests.support.releases import BEFORE_0_3, BEFORE_0_4, RELEASES, require_mount_namespace, unpack
from tests.support.waiting import PATIENCE_SECONDS, wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

FIRST_VERSION, *LATER_VERSIONS = (version for version in RELEASES if version not in BEFORE_0_3)


def advises_a_stop(node):
    wait_for_workers(node, 1)
    return any("kvtierctl stop gateway-main" in note for note in node.status().notes)


@pytest.mark.parametrize(
    "version",
    [FIRST_VERSION, *(pytest.param(version, marks=pytest.mark.release) for version in LATER_VERSIONS)],
)
def test_status_names_a_launcher_without_placeholders_until_it_is_replaced(version, tmp_path):
    require_mount_namespace(version)
    node = UpgradedNode(unpack(version, tmp_path / "release"), tmp_path)
    node.configure({"gateway": {}})
    port = node.read_settings()["gateway"]["port"]
    with node:
        node.upgrade()
        if version in BEFORE_0_4:  # the launcher is asked when the next list of workers is written
            wait_until(lambda: advises_a_stop(node), PATIENCE_SECONDS, "the note")
        kvtierctl(node, "status")  # exits with 0

        replace_gateway(node)
        assert node.unit_pids() == node.started_as
        assert advises_a_stop(node) == (version in BEFORE_0_4)
        assert ask(f"http://127.0.0.1:{port}", "hi").status == 200

        kvtierctl(node, "stop", GATEWAY)
        kvtierctl(node, "start", GATEWAY)
        assert not advises_a_stop(node)


@pytest.mark.release
def test_a_gateway_of_0_5_keeps_routing_and_takes_route_to_ranks_in_place(tmp_path):
    require_mount_namespace("0.5.0")
    node = UpgradedNode(unpack("0.5.0", tmp_path / "release"), tmp_path)
    (key_file := node.directory / "gateway.key").write_text(key := "a-key-" * 4)
    key_file.chmod(0o600)
    node.configure({"gateway": {"api_key_file": str(key_file)}})
    url = f"http://127.0.0.1:{node.read_settings()['gateway']['port']}"
    headers = {"Authorization": f"Bearer {key}"}
    with node:
        wait_for_workers(node, 1)
        load = Load(url, {"hi": ask(url, "hi", headers=headers).text})
        load.headers = headers
        with load:
            node.upgrade()
            wait_for_workers(node, 1)
            first_server = smg_process(node)
            kvtierctl(node, "apply", "--wait")
            assert smg_process(node) == first_server

            node.configure({"gateway": {"route_to_ranks": True}})
            kvtierctl(node, "apply")
            wait_until(lambda: smg_process(node) != first_server, PATIENCE_SECONDS, "the new server")
            load.wait_for_more(50)
        assert errors(load.answers) == []
        assert node.unit_pids() == node.started_as
