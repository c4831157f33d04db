"""Two real nodes, each of which runs a release or the checkout."""

import sys

import pytest

from tests.support.cluster_lab import STATIC, Cluster
from tests.support.releases import CHECKOUT, install, unpack
from tests.support.waiting import wait_until


class MixedCluster(Cluster):
    """Nodes a and b, each with an interpreter of its own, in which a release can be installed as a package is."""

    def __init__(self, directory, *settings):
        super().__init__(2, STATIC, *settings)
        self._directory = directory
        self._sources = {"checkout": CHECKOUT}

    def __enter__(self):
        return self

    def run_release(self, name, release):
        """Installs a release on the node, and starts its daemon anew."""
        if release not in self._sources:
            self._sources[release] = unpack(release, self._directory / release)
        node = self[name]
        if node.alive:
            node.stop_daemon()
        python = install(self._sources[release], self._directory / name)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "executable", python)
            patch.chdir("/")
            node.start_daemon()
        wait_until(lambda: node.pid("endpoint-main"), 60, self.told)
