"""An emulated node whose daemon comes from any installation."""

import subprocess
import sys

import pytest

from tests.support.nodes import RealNode
from tests.support.releases import CHECKOUT, install


class InstalledNode(RealNode):
    """Runs the kvtierd that ``python`` imports."""

    def __init__(self, python):
        super().__init__({"pool": {"dram": "32MiB"}}, ready_seconds=120)
        self.python = python

    def start_daemon(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", self.python)
            patch.chdir("/")
            super().start_daemon()


class UpgradedNode(InstalledNode):
    """A node that a release has started, whose installation was then replaced by this checkout."""

    def __init__(self, release, directory):
        super().__init__(install(release, directory / "node"))
        self.old_python = install(release, directory / "old")
        self._environment = directory / "node"

    def upgrade(self):
        self.started_as = self.unit_pids()
        install(CHECKOUT, self._environment)
        self.stop_daemon()
        self.start_daemon()
        self.client.close()
        self.client = type(self.client)(self.directory / "run" / "kvtierd.sock")
        self.wait_ready()

    def unit_pids(self):
        return {unit.id: unit.pid for unit in self.status().units}

    def kvtierctl_of(self, python, words):
        """Runs a verb of that installation, which must succeed, and returns its standard output."""
        argv = [python, "-m", "kvtierd.cli", "--settings", str(self.settings), *words.split()]
        done = subprocess.run(argv, cwd="/", capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout
