"""A revision that 0.7.0 has taken off loopback starts only behind the packet filter."""

import pytest

from kvtierd.node.port_filter import keeper
from kvtierd.plan.model import GatewayPlan, PortUse
from kvtierd.plan.network.closed_ports import ClosedPort
from kvtierd.rollout import starts
from tests.support.node_lab import unit_spec
from tests.unit.daemon.round_lab import open_labs

UNIT = "kvtier-engine-e"
WILDCARD = "0.0.0.0"
PEERS = [
    {"name": "a", "address": "192.0.2.1"},
    {"name": "b", "address": "192.0.2.2"},
]  # the lab opens no link
SECTIONS = {
    "node": {"name": "a"},
    "cluster": {"mode": "static", "master": "b", "insecure": True, "peers": PEERS},
    "gateway": {"nodes": ["b"]},
    "engine": [{"name": "e", "plugin": "reference", "model": "m", "port": 8113}],
}


class Host:
    """A daemon with a stand-in for nft. ``exposed`` has the starts on the wildcard that no table has covered."""

    def __init__(self, make_lab, monkeypatch):
        self.nft_failure = ""
        self.table = None
        self.exposed = []
        monkeypatch.setattr(keeper, "run_nft", self._run_nft)
        monkeypatch.setattr(keeper, "is_in_force", lambda table: table.commands == self.table)
        monkeypatch.setattr(keeper, "CHECK_SECONDS", 0)
        monkeypatch.setattr(keeper, "RETRY_SECONDS", 0)
        self.lab = lab = make_lab(**SECTIONS)
        lab.daemon.parts.port_filter._is_on = True
        monkeypatch.setattr(lab.daemon.parts.attempts, "exchange_with_peers", _no_peers)
        monkeypatch.setattr(lab.daemon.parts.gateway, "run_round", lambda: None)
        monkeypatch.setattr(lab.daemon.parts.preconditions, "check_start", lambda *_: None)
        start = lab.backend.start

        async def watched_start(spec):
            if WILDCARD in spec.argv and "8113" not in (self.table or ""):
                self.exposed.append(spec.argv)
            return await start(spec)

        lab.backend.start = watched_start

    async def _run_nft(self, _view, commands):
        self.table = None if self.nft_failure else commands
        return self.nft_failure

    def plan(self, address):
        spec = unit_spec(UNIT, argv=("engine", address))
        use = PortUse(port=8113, address=address, unit=UNIT, purpose="HTTP API")
        self.lab.plan(spec, master="b", ports=(use,), gateway=GatewayPlan(driver="smg", nodes=("b",)))


async def _no_peers():
    pass


@pytest.fixture
async def host(tmp_path, monkeypatch):
    """The engine has served on the wildcard, is stopped, and is planned on loopback, a change that it must leave out."""
    async with open_labs(tmp_path, monkeypatch) as make_lab:
        host = Host(make_lab, monkeypatch)
        lab = host.lab
        host.plan(WILDCARD)
        await lab.run_until(lambda: lab.daemon.parts.attempts.record.get_or_empty(UNIT).good)
        lab.node.supervisor.request_stop(UNIT)
        await lab.run_until(lambda: lab.state(UNIT) == "stopped")
        host.plan("127.0.0.1")
        record = lab.daemon.parts.attempts.record.engines[UNIT]
        ports = (ClosedPort(unit=UNIT, address=WILDCARD, port=8113),)
        record.good = record.good.model_copy(update={"filtered_ports": ports})
        host.exposed.clear()  # that start stands for one of 0.7.0
        await lab.daemon.parts.port_filter.update()
        monkeypatch.setattr(starts, "why_start_keeps_revision", lambda *_, **__: "the change is halted")
        yield host


async def test_a_last_good_revision_waits_for_the_filter(host):
    lab = host.lab
    host.nft_failure = "nft is not installed"
    lab.node.supervisor.request_start(UNIT)
    await lab.run_until(lambda: lab.backend.pid(UNIT) or "packet filter" in lab.node.view(UNIT).reason)
    assert (host.exposed, lab.backend.pid(UNIT)) == ([], None)
    host.nft_failure = ""
    await lab.run_until(lambda: lab.backend.pid(UNIT))
    assert host.exposed == []


async def test_the_table_gets_the_port_of_a_last_good_revision_back(host):
    lab = host.lab
    lab.node.supervisor.request_start(UNIT)
    await lab.run_until(lambda: lab.backend.pid(UNIT))
    assert lab.daemon.parts.attempts.record.engines[UNIT].runs_old
    assert host.exposed == []


async def test_a_filter_that_cannot_be_installed_is_a_problem(host):
    host.nft_failure = "nft is not installed"
    host.lab.node.set_plan(host.lab.node.plan.model_copy(update={"emulated": False}))
    host.lab.node.supervisor.request_start(UNIT)
    port_filter = host.lab.daemon.parts.port_filter
    await host.lab.run_until(lambda: port_filter.failure)
    assert [problem.code for problem in port_filter.problems()] == ["filter.failed"]
