"""Which ports a plan closes, and the table that is made from them."""

import pydantic
import pytest

from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.errors import ClusterError
from kvtierd.plan.network.closed_ports import ClosedPort, PortFacts, list_closed_ports
from kvtierd.plan.network.filter_table import FilterRules, render_table, table_name
from kvtierd.rollout.revision import planned_revision
from tests.support.plan_lab import FakeDriver, configured, engine, host, plan

ENGINE = "kvtier-engine-e"
KEY = {"api_key_file": "/etc/kvtierd/gateway.key"}


def cluster(address="10.0.0.1"):
    peers = [{"name": "a", "address": address}, {"name": "b", "address": "10.0.0.2"}]
    return {"mode": "static", "master": "a", "peers": peers}


def planned(*, driver=None, **sections):
    settings = configured(**{"node": {"name": "a"}, "engine": [engine()], **sections})
    drivers = {"fake": driver or FakeDriver()}
    return settings, plan(settings, host("a2-8cards"), drivers)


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
        ({"gateway": {}, "cluster": cluster()}, [("::", 8113, False)]),
        ({"gateway": KEY, "cluster": cluster()}, [("::", 8113, True)]),
        ({"gateway": {}, "cluster": cluster(), "engine": [engine(host="0.0.0.0")]}, []),
        ({"gateway": {}, "cluster": cluster(), "engine": [engine(host="127.0.0.1")]}, []),
        ({"gateway": {"nodes": ["a"]}, "cluster": cluster()}, []),
        ({"gateway": {**KEY, "model": "other"}, "cluster": cluster()}, []),
        ({"cluster": cluster()}, []),
    ],
)
def test_an_engine_is_closed_behind_a_key_or_a_door_and_keeps_its_host(sections, expected):
    driver = FakeDriver()
    settings, node_plan = planned(driver=driver, **sections)
    assert engine_ports(settings, node_plan) == expected
    assert driver.contexts[-1].host == settings.engine[0].host


def test_ranks_and_the_ports_of_handovers_are_closed_with_their_engine():
    driver = FakeDriver(rank_ports={0: 8113, 1: 8114}, bootstrap_port=8998, handover_ports=(9000, 9001, 9002))
    engines = [engine(role="prefill", nodes=["a"]), engine(name="d", role="decode", nodes=["b"])]
    ports = list_closed_ports(*planned(driver=driver, gateway={}, cluster=cluster(), engine=engines))
    assert [(list(port.numbers), port.is_for_handovers) for port in ports if port.unit == ENGINE] == [
        ([8113], False),
        ([8114], False),
        ([8998], True),
        ([9000, 9001, 9002], True),
    ]


def test_the_bootstrap_port_of_an_engine_without_its_partner_is_closed_too():
    engines = [engine(role="prefill", nodes=["a"]), engine(name="whole", nodes=["b"])]
    driver = FakeDriver(bootstrap_port=8998)
    ports = list_closed_ports(*planned(driver=driver, gateway=KEY, cluster=cluster(), engine=engines))
    assert [port.port for port in ports if port.unit == ENGINE] == [8998]


def test_an_engine_behind_a_door_is_listed_at_its_nodes_address():
    _, node_plan = planned(gateway={}, cluster=cluster())
    worker = node_plan.gateway.workers[ENGINE]
    assert (worker.url, worker.on_loopback) == ("http://10.0.0.1:8113", True)
    assert node_plan.unit(ENGINE).talk.base_url == "http://127.0.0.1:8113"


@pytest.mark.parametrize(
    ("sections", "port"),
    [
        ({"gateway": {}, "cluster": cluster()}, 5502),
        ({"gateway": {"door_port": 7000, "nodes": ["b"]}, "cluster": cluster()}, 7000),
        ({"gateway": {}, "cluster": cluster(), "engine": [engine(port=5502)]}, 5503),
        ({"gateway": {}, "cluster": cluster(), "engine": []}, 5502),
        ({"gateway": {"nodes": ["b"]}, "cluster": cluster(), "engine": []}, None),
        ({"gateway": {"nodes": ["a"]}, "cluster": cluster()}, None),
        ({"gateway": {}}, None),
        ({"cluster": cluster()}, None),
    ],
)
def test_a_node_has_a_door_if_another_nodes_gateway_may_want_its_engines_or_choices(sections, port):
    _, node_plan = planned(**sections)
    door = node_plan.unit("kvtier-door-main")
    assert (door and door.ports[0], node_plan.refusals) == (port, ())


@pytest.mark.parametrize(
    ("unit", "is_for_handovers", "admitted"),
    [("kvtier-meta-main", False, "bcd"), (ENGINE, True, "bd"), (ENGINE, False, "d")],
)
def test_a_peers_address_opens_the_pool_and_handovers_but_no_engine(unit, is_for_handovers, admitted):
    addresses = {"b": ["10.0.0.2"], "c": ["10.0.0.4"], "d": ["10.0.0.6"]}
    port = ClosedPort(unit=unit, address="::", port=8113, is_for_handovers=is_for_handovers)
    rules = FilterRules(
        ports=[port], uids=[0], peer_addresses=addresses, idle_peers=["c"], direct_peers=["d"]
    )
    commands = render_table("kvtierd", rules).commands
    assert "".join(name for name, (address,) in addresses.items() if address in commands) == admitted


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
