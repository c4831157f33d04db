"""An engine's wait for its pool, on a scripted clock."""

from types import SimpleNamespace

import pytest

from kvtierd.engines.pool_wait import PoolWait
from kvtierd.plan.model import SsdPlan
from kvtierd.plan.units import ENDPOINT_ID
from kvtierd.plugins import PluginSet
from kvtierd.pool.client_recovery import PoolClient
from kvtierd.pool.endpoint_status import EndpointStatus
from tests.support.mocks import mock_of
from tests.support.node_lab import change_plan, make_node, make_pool, set_settings, unit_spec

ENGINE = unit_spec("kvtier-engine-e", argv=("serve", "--pool", "x", "--fast"), uses_pool=True, plugin="p")


class Rig:
    why, now = "no pool", 0.0

    def __init__(self, directory, **driver):
        plugins = mock_of(PluginSet, drivers={"p": SimpleNamespace(**driver)})
        self.node = make_node(directory, ENGINE, ENDPOINT_ID, plugins=plugins)
        self.node.supervisor.show(ENGINE.id, "planned", pid=None)
        self.pool = make_pool(self.node, status=EndpointStatus())
        self.wait = PoolWait(self.node, self.pool, lambda *_: self.why, lambda: self.now)

    def start(self, now):
        """The specification that is started at this time, if any."""
        self.now = now
        spec = self.wait.update_units(self.node.plan)[0]
        if self.wait.begin_or_check_wait(spec, {}):
            return None
        self.node.supervisor.show(ENGINE.id)
        self.node.supervisor.running_spec = lambda _: spec
        return spec

    def problem(self):
        self.wait.update_units(self.node.plan)
        return self.node.supervisor.problems[ENGINE.id]


@pytest.mark.parametrize(
    ("written", "ssd_seconds", "seconds"), [(None, 0, 120), (None, 60, 180), ("9s", 60, 9)]
)
def test_the_length_of_the_wait(tmp_path, written, ssd_seconds, seconds):
    rig = Rig(tmp_path, joins_in_background=True)
    set_settings(rig.node, pool={"dram": "1GiB", "engine_wait": written})
    change_plan(rig.node, ssd=SsdPlan(start_seconds=ssd_seconds))
    assert [rig.start(at) for at in (0, seconds - 1, seconds)] == [None, None, ENGINE]


def test_it_is_degraded_until_it_has_joined_and_the_next_outage_has_its_own_wait(tmp_path):
    rig = Rig(tmp_path, joins_in_background=True)
    assert rig.start(0) or rig.start(120)
    rig.pool.recovery.clients = {ENGINE.id: PoolClient(ENGINE.id, "1")}
    assert rig.why in rig.problem()
    rig.why = None
    assert rig.problem()
    rig.pool.recovery.clients = {ENGINE.id: PoolClient(ENGINE.id, "1", linked=True)}
    assert not rig.problem()
    rig.why = "gone again"
    assert not rig.problem()
    assert not rig.start(1000)


def test_with_l3_off_it_is_restarted_only_while_the_pool_is_there(tmp_path):
    rig = Rig(tmp_path, pool_options=("--pool",))
    assert (rig.start(0) or rig.start(120)).argv == ("serve", "--fast")
    for rig.why, restarts in (("no pool", []), (None, [True]), (None, [True]), ("gone again", [])):
        assert rig.problem()
        assert [r.budgeted and r.drain for r in rig.node.restarts.requests if r.is_pending] == restarts


def test_a_running_engine_keeps_its_l3(tmp_path):
    rig = Rig(tmp_path, joins_in_background=True, pool_options=("--pool",))
    assert rig.start(0) or rig.start(120)
    rig.node.supervisor.show(ENDPOINT_ID, "backoff")
    assert rig.wait.update_units(rig.node.plan) is rig.node.plan.units


@pytest.mark.parametrize("driver", [{}, {"pool_options": ("--pool",), "value_without_pool": int}])
def test_the_engine_of_a_driver_that_says_nothing_or_fails_keeps_waiting(tmp_path, driver):
    rig = Rig(tmp_path, **driver)
    assert [rig.start(0), rig.start(1e6)] == [None, None]
    assert "cannot start without the pool" in rig.wait.begin_or_check_wait(ENGINE, {})
