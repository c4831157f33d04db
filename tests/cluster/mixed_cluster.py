"""Real nodes, each of which runs a release or the checkout."""

import sys

import pytest

from tests.support.cluster_lab import STATIC, Cluster
from tests.support.releases import CHECKOUT, install, unpack
from tests.support.waiting import wait_until


class MixedCluster(Cluster):
    """Nodes a, b, ..., each with an interpreter of its own, in which a release can be installed as a package is."""

    def __init__(self, directory, *settings, count=2, mode=STATIC, **options):
        super().__init__(count, mode, *settings, **options)
        self._directory = directory
        self._sources = {"checkout": CHECKOUT}

    def __enter__(self):
        return self

    def start_release(self, name, release):
        """Installs a release on the node, and starts its daemon anew."""
        if release not in self._sources:
            self._sources[release] = unpack(release, self._directory / release)
        node = self[name]
        python = install(self._sources[release], self._directory / name)
        if node.alive:
            node.stop_daemon()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", python)
            patch.chdir("/")
            node.start_daemon()

    def run_release(self, name, release):
        """As ``start_release``, and waits for the endpoint."""
        self.start_release(name, release)
        wait_until(lambda: self[name].pid("endpoint-main"), 60, self.told)

    def unit_pids(self):
        return {
            (name, unit.id): unit.pid for name, node in self.nodes.items() for unit in node.status().units
        }
