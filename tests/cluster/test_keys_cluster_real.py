"""The parts of a multi-host engine change their keys together. Each part is a reference engine with its own copy."""

import os
import signal

import psutil
import pytest

from tests.cluster.spanning_plugin import MODULE
from tests.support.cluster_lab import Cluster
from tests.support.real_tier import install_plugin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]


def test_after_a_crash_all_parts_get_the_keys_of_the_weights_that_they_load(tmp_path, monkeypatch):
    install_plugin(tmp_path, "parts", MODULE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    lab = Cluster(2, 'mode = "static"\nmaster = "a"', net=88)
    for name, node in lab.nodes.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.json").write_text("1")
        engine = f'plugin = "parts"\nmodel = "{tmp_path / name}"'
        node.settings.write_text(node.settings.read_text().replace('plugin = "refengine"', engine))

    def identities():
        """Of both parts, once they are ready."""
        units = [lab[name].unit("engine-ref") for name in "ab"]
        try:
            lines = [psutil.Process(unit.pid).cmdline() for unit in units if unit and unit.state == "ready"]
            return [line[line.index("--weights-id") + 1] for line in lines] if len(lines) == 2 else []
        except (psutil.Error, ValueError):
            return []

    def settled(wanted):
        seen = []
        wait_until(lambda: seen.append(identities()) or (seen[-1] and wanted(*seen[-1])), 120, lab.told)
        return seen[-1]

    def replace_and_crash(name):
        (tmp_path / name / "config.json").write_text("2")
        os.kill(lab[name].pid("engine-ref"), signal.SIGKILL)

    with lab:
        first, _ = settled(lambda a, b: a == b)
        replace_and_crash("b")
        mixed = settled(lambda a, b: first not in {a, b})
        replace_and_crash("a")
        settled(lambda a, b: a == b and a not in {first, *mixed})
