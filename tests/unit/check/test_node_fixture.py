"""Settings and addresses of the fixture of real nodes. No node is started."""

import contextlib
import re

import pytest

from tests.check.requirements import ROOT
from tests.support import cluster_lab
from tests.support.cluster_lab import Loopback
from tests.support.nodes import RealNode


def test_settings_are_merged_and_new_engines_get_ports():
    second = {"plugin": "refengine", "args": {"preset": "tiny", "l1": "1MiB"}}
    with contextlib.closing(RealNode({"pool": {"dram": "8MiB"}, "engine": {"second": second}})) as node:
        assert node.port_of("second") != node.port_of("ref") == node.engine_port
        node.configure({"engine": {"ref": None, "second": {"args": {"l1": None}}}})
        settings = node.read_settings()
    assert settings["pool"] == {"dram": "8MiB", "host_reserve": "256MiB", "host_free": "256MiB"}
    assert {name: engine["args"] for name, engine in settings["engine"].items()} == {
        "second": {"preset": "tiny"}
    }


def test_a_net_has_one_user_until_that_is_gone(monkeypatch):
    monkeypatch.setattr(cluster_lab, "NETS", range(1000, 1002))  # no running cluster has these
    first, second = Loopback(), Loopback()
    freed_address = first.address(1)
    assert freed_address != second.address(1)
    del first
    assert Loopback().address(1) == freed_address


@pytest.mark.slow
def test_no_test_makes_a_node_without_the_fixture():
    makes_a_demo_node = re.compile(r"\bDemoNode\(|\(DemoNode\)")
    files = [file for top in ("tests", "bench") for file in (ROOT / top).rglob("*.py")]
    outside_unit_tests = [file for file in files if not file.is_relative_to(ROOT / "tests/unit")]
    makers = [file.name for file in outside_unit_tests if makes_a_demo_node.search(file.read_text())]
    assert makers == ["nodes.py"]
