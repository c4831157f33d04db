"""When a stopping daemon asks for the long lease, and which deadline the guard gets."""

from unittest import mock

import pytest

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.coordination import read_held_lease
from kvtierd.cluster.coordinators.lease import LeaseCoordinator
from kvtierd.cluster.etcd.coordinator import EtcdCoordinator
from kvtierd.cluster.leadership import LeadershipState
from kvtierd.cluster.membership import Membership
from kvtierd.errors import UnitError
from kvtierd.node.state import Node
from kvtierd.pool.failover import mastership
from kvtierd.pool.link import PoolLink
from kvtierd.units import host_shutdown
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView
from tests.support.mocks import mock_of


@pytest.fixture
def stop(tmp_path, monkeypatch):
    async def run(
        *,
        kind=LeaseCoordinator,
        role="master",
        pid=7,
        state="ready",
        stop_units=False,
        system="running",
        granted_seconds=60,
    ):
        node, coordinator = mock_of(Node, runtime_dir=tmp_path, state_dir=tmp_path), mock_of(kind)
        node.view.return_value = mock_of(UnitView, pid=pid, state=UnitState(state))
        node.settings.daemon.stop_units_on_exit = stop_units

        def grant(seconds=granted_seconds):
            coordinator.leadership = LeadershipState(role, 3, until_seconds=boottime_seconds() + seconds)

        grant(20)
        if kind is LeaseCoordinator:
            coordinator.extend_lease = mock.Mock(side_effect=grant)
        answer = {"SystemState": system} if system else UnitError("no bus")
        monkeypatch.setattr(
            "kvtierd.units.systemd.bus.SystemdBus.properties", mock.AsyncMock(side_effect=[answer])
        )
        monkeypatch.setattr(host_shutdown, "SYSTEMD_BOOTED_PATH", tmp_path)
        monkeypatch.setattr(mastership, "EXTEND_TIMEOUT_SECONDS", 0.0)
        node.membership = mock_of(Membership, coordinator=coordinator, is_master=role == "master")
        node.membership.leadership.epoch = 3
        await mastership.Mastership(node, mock_of(PoolLink)).extend_lease()
        return coordinator, [call.args[1] for call in node.events.add.call_args_list]

    return run


@pytest.mark.parametrize(
    ("case", "event"),
    [
        ({}, "cluster.lease-extended"),
        ({"system": None}, "cluster.lease-extended"),
        ({"granted_seconds": 20}, "cluster.lease-not-extended"),
    ],
)
async def test_the_guard_gets_what_was_granted(stop, tmp_path, case, event):
    coordinator, events = await stop(**case)
    assert events == [event]
    held = read_held_lease(tmp_path)
    assert held.epoch == 3
    assert held.until_seconds == pytest.approx(coordinator.leadership.until_seconds, abs=1e-3)


@pytest.mark.parametrize(
    "case",
    [
        {"kind": EtcdCoordinator},
        {"role": "follower"},
        {"pid": None},
        {"state": "stopping"},
        {"stop_units": True},
        {"system": "stopping"},
    ],
)
async def test_it_is_not_asked_for(stop, tmp_path, case):
    coordinator, events = await stop(**case)
    assert coordinator.method_calls == []
    assert events == []
    assert read_held_lease(tmp_path) is None
