"""Which ports a plan closes, and the table that is made from them."""

import pydantic
import pytest

from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.errors import ClusterError
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.network.closed_ports import ClosedPort, PortFacts, list_closed_ports, units_behind_filter
from kvtierd.plan.network.filter_table import FilterRules, render_table, table_name
from kvtierd.rollout.revision import planned_revision
from tests.support.plan_lab import FakeDriver, configured, engine, host, plan

ENGINE = "kvtier-engine-e"
KEY = {"api_key_file": "/etc/kvtierd/gateway.key"}


def cluster(address="10.0.0.1"):
    peers = [{"name": "a", "address": address}, {"name": "b", "address": "10.0.0.2"}]
    return {"mode": "static", "master": "a", "peers": peers}


def planned(*, driver=None, adjustments=None, **sections):
    settings = configured(**{"node": {"name": "a"}, "engine": [engine()], **sections})
    drivers = {"fake": driver or FakeDriver()}
    return settings, plan(settings, host("a2-8cards"), drivers, adjustments=adjustments or Adjustments())


def engine_ports(settings, node_plan):
    ports = list_closed_ports(settings, node_plan)
    return [(port.address, port.port, port.to_accounts) for port in ports if port.unit == ENGINE]


def test_all_ports_of_the_metaservice_and_the_endpoint_are_closed():
    assert {port.port for port in list_closed_ports(*planned())} == {5000, 5001, 6000, 6001, 8000}
    between_nodes = list_closed_ports(*planned(cluster=cluster("host-a")))[-1]
    assert (between_nodes.address, between_nodes.port, between_nodes.to_hosts) == ("::", 5501, False)


@pytest.mark.parametrize(
    ("sections", "expected"),
    [
        ({"gateway": {}}, []),
        ({"gateway": KEY}, [("127.0.0.1", 8113, True)]),
        ({"gateway": KEY, "engine": [engine(host="0.0.0.0")]}, [("0.0.0.0", 8113, True)]),
        ({"gateway": {}, "cluster": cluster()}, [("0.0.0.0", 8113, False)]),
        ({"gateway": {}, "cluster": cluster("fd00::1")}, [("::", 8113, False)]),
        ({"gateway": KEY, "cluster": cluster()}, [("0.0.0.0", 8113, True)]),
        ({"gateway": {}, "cluster": cluster(), "engine": [engine(host="0.0.0.0")]}, []),
        ({"gateway": {}, "cluster": cluster(), "engine": [engine(host="127.0.0.1")]}, []),
        ({"gateway": {"nodes": ["a"]}, "cluster": cluster()}, []),
        ({"gateway": {**KEY, "model": "other"}, "cluster": cluster()}, []),
        ({"cluster": cluster()}, []),
    ],
)
def test_an_engine_is_closed_behind_a_key_or_when_kvtierd_takes_it_off_loopback(sections, expected):
    driver = FakeDriver()
    settings, node_plan = planned(driver=driver, **sections)
    assert engine_ports(settings, node_plan) == expected
    if not expected:
        assert driver.contexts[-1].host == settings.engine[0].host


def test_ranks_and_the_bootstrap_port_are_closed_with_their_engine():
    driver = FakeDriver(rank_ports={0: 8113, 1: 8114}, bootstrap_port=8998, extra_ports={"KV": 9000})
    ports = engine_ports(*planned(driver=driver, gateway=KEY, cluster=cluster()))
    assert [port for _, port, _ in ports] == [8113, 8114, 8998]


def test_a_part_without_http_stays_on_loopback():
    driver = FakeDriver(serves_http=False)
    settings, node_plan = planned(driver=driver, gateway=KEY, cluster=cluster())
    assert driver.contexts[-1].host == "127.0.0.1"
    assert engine_ports(settings, node_plan) == []


def test_without_the_filter_an_engine_stays_on_loopback():
    settings, node_plan = planned(gateway={}, cluster=cluster(), adjustments=Adjustments(lacks_filter=True))
    assert not units_behind_filter(settings, node_plan)
    assert node_plan.gateway.workers[ENGINE].local_only
    _, node_plan = planned(gateway={}, cluster=cluster())
    assert units_behind_filter(settings, node_plan) == {ENGINE}
    assert node_plan.gateway.workers[ENGINE].url == "http://10.0.0.1:8113"
    assert node_plan.unit(ENGINE).talk.base_url == "http://127.0.0.1:8113"


@pytest.mark.parametrize(
    ("gateway", "networks", "note"),
    [({}, ["10.1.0.0/16"], "no effect"), (KEY, ["10.1.0.0/16"], "set host"), (KEY, ["127.0.0.1"], None)],
)
def test_networks_that_cannot_take_effect_are_noted(gateway, networks, note):
    _, node_plan = planned(gateway=gateway, engine=[engine(allow_from=networks)])
    notes = [each.message for each in node_plan.notes if each.code == "engine.allow-from"]
    assert [note in message for message in notes] == ([True] if note else [])


def test_admitting_somebody_is_no_change_of_a_unit():
    before = planned()
    after = planned(engine=[engine(allow_from=["10.1.0.0/16"])], meta={"client_users": ["alice"]})
    revisions = [
        [planned_revision(unit, each, settings) for unit in each.units] for settings, each in (before, after)
    ]
    assert revisions[0] == revisions[1]


def test_a_network_must_be_one():
    with pytest.raises(pydantic.ValidationError, match=r"such as 10\.1\.0\.0/16"):
        configured(engine=[engine(allow_from=["office"])])


def test_a_peer_cannot_put_text_into_the_table():
    port = ClosedPort(unit=ENGINE, address="::", port=8113, allow_from=("fe80::1%x; flush ruleset",))
    facts = NodeFacts("b", ports=PortFacts(addresses=("10.0.0.2", "fd00::2%x; flush ruleset"), ports=(port,)))
    wire = facts_to_wire(facts)
    heard = facts_from_wire(wire).ports
    assert heard == facts.ports
    rules = FilterRules(
        ports=(), uids=[0], peer_addresses={"b": heard.addresses}, peer_ports={"b": heard.ports}
    )
    commands = render_table("kvtierd", rules).commands
    assert "fd00::2/128" in commands
    assert "flush" not in commands
    wire.ports.addresses.append("10.0.0.2 } accept")
    with pytest.raises(ClusterError, match="malformed"):
        facts_from_wire(wire)


def test_each_node_of_a_host_has_a_table_of_its_own():
    assert table_name("/run/kvtierd") == "kvtierd"
    assert len({table_name(path) for path in ("/run/kvtierd", "/run/one", "/run/two")}) == 3


@pytest.mark.parametrize(("conf", "mode"), [({}, "0644"), ({"ock.mmc.zmq.private_key": "k" * 40}, "0600")])
def test_the_metaservices_file_is_private_if_it_has_a_secret(conf, mode):
    _, node_plan = planned(meta={"conf": conf})
    assert [file.mode for file in node_plan.files if file.path.endswith("mmc-meta.conf")] == [mode]
