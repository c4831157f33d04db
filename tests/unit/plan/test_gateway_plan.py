"""The gateway in a plan: its unit, and which engines are workers."""

import json

import pytest
from pydantic import ValidationError

from kvtierd.gateway.driver import RelayDriver
from kvtierd.plan.inventory import PortOwner
from kvtierd.plan.model import HttpCall
from kvtierd.units.in_place import can_restart_in_place
from tests.support.plan_lab import FakeDriver, configured, engine, host, plan

HOST = "a2-2cards"
GATEWAY, FIRST, SECOND = "kvtier-gateway-main", "kvtier-engine-e0", "kvtier-engine-e1"
PEERS = [{"name": "a", "address": "10.0.0.1"}, {"name": "b", "address": "10.0.0.2"}]
CLUSTER = {"mode": "static", "master": "a", "peers": PEERS, "insecure": True}


def planned(gateway, *engines, launch=None, driver=None, inventory=None, kind=FakeDriver, **sections):
    listed = [engine(name=f"e{n}", port=8113 + n, devices=[n], **e) for n, e in enumerate(engines or [{}])]
    return plan(
        configured(engine=listed, gateway=gateway, **sections),
        inventory or host(HOST),
        {"fake": kind(**launch or {})},
        node="a",
        gateways={"smg": driver or RelayDriver()},
    )


def codes(remarks):
    return [remark.code for remark in remarks if remark.code.startswith(("gateway.", "port.taken"))]


def test_a_gateway_changes_no_other_unit_and_waits_for_none():
    without, with_one = planned(None), planned({})
    assert with_one.units[:-1] == without.units
    assert with_one.unit(GATEWAY).after == ()
    assert {port.address for port in with_one.ports if port.unit == GATEWAY} == {"127.0.0.1"}
    assert without.gateway is None


def test_only_its_own_settings_restart_it():
    unit = planned({}).unit(GATEWAY)
    assert planned({}, {}, {}).unit(GATEWAY).digest == unit.digest
    changed = planned({"policy": "least_load", "python": "/other/python"}).unit(GATEWAY)
    assert changed.digest != unit.digest
    assert can_restart_in_place(unit, changed)
    assert not can_restart_in_place(unit, planned({"user": "nobody"}).unit(GATEWAY))


class NamingDriver(FakeDriver):
    def served_names(self, model, args):
        return args.get("names", [model])


def serving(model, *names):
    return {"model": model, "args": {"names": list(names)}}


def aliases(made):
    return json.loads(next(f.content for f in made.files if f.path.endswith("smg.json")))["options"][
        "model_aliases"
    ]


def test_all_models_are_served_with_their_further_names():
    made = planned(
        {}, serving("/x", "chat", "gpt", "any"), serving("/y", "code", "any", "chat"), kind=NamingDriver
    )
    assert [worker.served_name for worker in made.gateway.workers.values()] == ["chat", "code"]
    assert (aliases(made), codes(made.refusals), set(codes(made.notes))) == (
        {"gpt": "chat"},
        [],
        {"gateway.alias"},
    )


def test_a_gateway_knows_the_aliases_of_engines_on_other_nodes():
    made = planned(
        {}, {}, {**serving("/y", "code", "dev"), "nodes": ["b"]}, kind=NamingDriver, cluster=CLUSTER
    )
    assert aliases(made) == {"dev": "code"}


def test_two_models_under_one_name_are_mixed_only_if_the_settings_allow_it():
    engines = [serving(model, "chat") for model in ("/x", "/y", "/y")]
    apart = planned({}, *engines, kind=NamingDriver)
    assert (list(apart.gateway.excluded), codes(apart.notes)) == ([FIRST], ["gateway.model"])
    assert not planned({"mixed_weights": True}, *engines, kind=NamingDriver).gateway.excluded
    assert list(planned({"model": "/x"}, *engines, kind=NamingDriver).gateway.workers) == [FIRST]
    assert codes(planned({"model": "chat"}, *engines, kind=NamingDriver).refusals) == ["gateway.model"]


def test_models_whose_names_are_not_known_are_refused():
    class Silent(FakeDriver):
        def generation(self, context):
            return HttpCall(path="/generate", body={})

    engines = [{"model": "/x"}, {"model": "/y"}]
    assert codes(planned({}, *engines, kind=Silent).refusals) == ["gateway.model"]
    assert len(planned({}, *engines).gateway.workers) == 2, "the request for a token has the name"


@pytest.mark.parametrize(("launch", "notes"), [({}, 2), ({"handover": "transfer-params"}, 0)])
def test_engines_that_hand_nothing_over_are_named(launch, notes):
    made = planned({}, {"role": "prefill"}, {"role": "decode"}, launch=launch)
    assert codes(made.notes) == ["gateway.no-handover"] * notes


def test_a_headless_part_is_no_worker():
    assert list(planned({}, launch={"serves_http": False}).gateway.excluded) == [FIRST]


def test_roles():
    paired = planned({}, {"role": "prefill"}, {}, {"role": "decode"}, launch={"bootstrap_port": 8998}).gateway
    assert (paired.disaggregated, list(paired.excluded)) == (True, [SECOND])
    assert paired.workers[FIRST].bootstrap_port == 8998
    unpaired = planned({}, {"role": "prefill"}, {}).gateway
    assert (unpaired.disaggregated, list(unpaired.workers)) == (False, [SECOND])


def test_an_engine_on_loopback_serves_only_its_own_node():
    everywhere = planned({}, {"host": "127.0.0.1"}, {}, cluster=CLUSTER)
    assert [(w.url, w.local_only) for w in everywhere.gateway.workers.values()] == [
        ("http://127.0.0.1:8113", True),
        ("http://10.0.0.1:8114", False),
    ]
    assert codes(everywhere.notes) == ["gateway.loopback"]
    elsewhere = planned({"nodes": ["b"]}, {"host": "127.0.0.1"}, cluster=CLUSTER).gateway
    assert (elsewhere.unit, list(elsewhere.excluded)) == (None, [FIRST])


def test_keys():
    keyed = {"api_key_file": "/key"}
    assert codes(planned({"host": "0.0.0.0"}).notes) == ["gateway.open"]
    assert codes(planned({}, keyed).refusals) == ["gateway.engine-key"]
    assert not any(unit.secret_files for unit in planned(keyed, keyed).units)  # systemd would refuse them
    talk = planned(keyed, keyed).unit(FIRST).talk
    assert talk.generation.bearer_file == talk.flush["L1"][0].bearer_file == "/key"


@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("通义\u3000千问", "U+3000 (IDEOGRAPHIC SPACE)"),
        ("qwen\t3", "U+0009 (a control character)"),
        ("q" * 257, "more than 256 characters"),
    ],
)
def test_a_served_name_that_peers_would_spell_otherwise_is_refused(name, fault):
    (refusal,) = planned({}, serving("/x", name), kind=NamingDriver).refusals
    assert (refusal.code, fault in refusal.message) == ("gateway.served-name", True)
    assert not planned({}, serving("/x", "通义 千问"), kind=NamingDriver).refusals


def test_a_taken_port_is_refused():
    inventory = host(HOST, ports_in_use=(PortOwner(port=8080, address="127.0.0.1", pid=7),))
    assert codes(planned({}, inventory=inventory).refusals) == ["port.taken"]


@pytest.mark.parametrize(
    ("plugin", "code"), [("smg", "gateway.plugin-failed"), ("x", "gateway.plugin-missing")]
)
def test_a_faulty_driver_costs_only_the_gateway(plugin, code):
    result = planned({"plugin": plugin}, driver=object())
    assert (codes(result.notes), result.refusals, result.units) == ([code], (), planned(None).units)


@pytest.mark.parametrize(
    "table", [{"host": "name"}, {"tls_key_file": "/k"}, {"nodes": ["c"]}, {"max_requests": 0}]
)
def test_wrong_settings(table):
    with pytest.raises(ValidationError, match="gateway"):
        configured(gateway=table, cluster=CLUSTER)


def test_a_user_that_an_engine_has_too_is_named():
    assert codes(planned({"user": "web"}, {"user": "web"}, meta={"user": "web"}).notes) == [
        "gateway.shared-user"
    ]
    assert codes(planned({"user": "own"}, {"user": "web"}, meta={"user": "web"}).notes) == []


@pytest.mark.parametrize(
    ("table", "listens"), [({}, "0.0.0.0"), ({"nodes": ["b"]}, None), ({"model": "/other"}, None)]
)
def test_a_driver_learns_where_the_gateway_of_its_engine_listens(table, listens):
    driver = FakeDriver()
    seen = []
    launch, driver.launch = (
        driver.launch,
        lambda context: seen.append(context.gateway_host) or launch(context),
    )
    settings = configured(
        engine=[engine(name="e", devices=[0])], gateway={"host": "0.0.0.0"} | table, cluster=CLUSTER
    )
    plan(settings, host(HOST), {"fake": driver}, node="a", gateways={"smg": RelayDriver()})
    assert set(seen) == {listens}
