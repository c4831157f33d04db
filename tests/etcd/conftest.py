"""Mode etcd over real etcds: a part of ``make test-cluster``. What needs none is with the cluster's unit tests, and so is
the suite that all ways of naming a master have to pass."""

import pytest

from tests.etcd.etcd_drivers import EtcdDriver, checked_version
from tests.support.etcd_lab import found

VERSIONS = found() or {"none": None}
VERSION_CASES = [
    pytest.param(version, marks=() if version == checked_version() else pytest.mark.release)
    for version in VERSIONS
]


@pytest.fixture(params=VERSION_CASES, ids=lambda version: f"etcd-{version}")
def program(request):
    """Each version that is here, one after another."""
    if VERSIONS[request.param] is None:
        pytest.skip("no etcd on this machine: python tests/support/etcd_lab.py gets Debian's")
    return VERSIONS[request.param]


@pytest.fixture
async def one(program):
    """Nodes with an etcd of one member."""
    made = EtcdDriver(program)
    yield made
    await made.close()


@pytest.fixture
async def three(program):
    """Nodes with an etcd of three members."""
    made = EtcdDriver(program, members=3)
    yield made
    await made.close()
