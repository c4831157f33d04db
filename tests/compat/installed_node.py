"""An emulated node whose daemon comes from any installation."""

import sys

import pytest

from kvtierd.workload.demo import DemoNode


class InstalledNode(DemoNode):
    """Runs the kvtierd that ``python`` imports."""

    def __init__(self, python):
        super().__init__(lambda _: None, pool="32MiB", orderly=False, ready_seconds=120)
        self.python = python

    def start_daemon(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", self.python)
            patch.chdir("/")
            super().start_daemon()
