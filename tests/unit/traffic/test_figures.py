"""From the metrics of gateways and engines to the table of the models."""

import io

import pytest

from kvtierd.cli.console import Console
from kvtierd.cli.model_table import model_table
from kvtierd.cluster.peers.limits import accept
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.gateway.driver import RelayDriver
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.settings.difference import SettingDifference, could_restore_api_key
from kvtierd.traffic.causes import describe_lost_address
from kvtierd.traffic.counts import counter_increase, engine_responses, responses_by_model
from kvtierd.traffic.figures import add_outage, model_rows, problem_of
from kvtierd.traffic.gateway_source import GatewayTraffic, ModelEngines

# 4 good requests, 3 too long ones, 11 without an engine, and 14 that named no served model.
METRICS = """smg_http_responses_total{path="/v1/completions",status_code="400",error_code="invalid_json",model=""} 1
smg_http_responses_total{path="/v1/completions",status_code="404",error_code="model_not_found",model=""} 5
smg_http_responses_total{path="/v1/completions",status_code="401",error_code="invalid_api_key",model=""} 7
smg_http_responses_total{path="other",status_code="404",error_code="route_not_found",model=""} 1
smg_http_responses_total{path="/v1/completions",status_code="503",error_code="no_available_workers",model="chat"} 11
smg_http_responses_total{path="/v1/completions",status_code="200",error_code="",model="chat"} 4
smg_http_responses_total{path="/v1/completions",status_code="400",error_code="",model="chat"} 3
smg_http_responses_total{path="/v1/models",status_code="200",error_code="",model=""} 50
"""

OWN_REFUSALS = """smg_http_responses_total{path="/v1/completions",status_code="429",error_code="",model=""} 20
smg_http_responses_total{path="/v1/completions",status_code="413",error_code="body_too_large",model=""} 2
"""


def test_the_only_model_has_all_failures_but_those_of_made_up_names():
    rows = responses_by_model(GatewayObservation(), RelayDriver().observe(METRICS + OWN_REFUSALS), ["chat"])
    assert rows == {"chat": {"served": 4, "400": 4, "401": 7, "4xx": 2, "429": 20, "5xx": 11}, "": {"404": 6}}


def test_several_models_have_their_own_responses_and_share_one_row_for_the_gateways_refusals():
    rows = responses_by_model(
        GatewayObservation(), RelayDriver().observe(METRICS + OWN_REFUSALS), ["idle", "chat"]
    )
    assert rows == {
        "chat": {"served": 4, "400": 3, "5xx": 11},
        "idle": {},
        "": {"400": 1, "401": 7, "404": 6, "4xx": 2, "429": 20},
    }


@pytest.mark.parametrize(
    ("models", "status", "is_changed", "outages"),
    [
        (["chat"], "429", False, {"chat": "429"}),
        (["chat", "idle"], "429", False, {"": "429"}),
        (["chat"], "413", True, {"chat": "4xx"}),
        (["chat", "idle"], "413", True, {"chat": "4xx"}),
        (["chat"], "413", False, {}),
        (["chat"], "401", False, {}),
        (["chat", "idle"], "401", False, {}),
    ],
)
def test_the_gateways_own_refusals_are_one_outage_at_most(models, status, is_changed, outages):
    gateway = GatewayTraffic("a", (), 0.0)
    engines = {model: ModelEngines(engines=1, routed=1, routed_roles={"both"}) for model in models}
    for now in range(0, 120, 5):
        served = min(now, 70)
        observation = GatewayObservation(
            responses={"200": served, status: now - served}, model_responses={"chat": {"2xx": served}}
        )
        gateway.add_scrape(now, "1", observation)
        gateway.update(now, now, "new" if is_changed and now >= 70 else "old", engines, ())
    found = gateway.figures(now, now, is_scraped=True).outages
    assert {outage.model: outage.failure for outage in found} == outages


def test_a_gateway_of_a_plugin_that_knows_no_models_has_one_row():
    rows = responses_by_model(
        GatewayObservation(), GatewayObservation(requests=9, failed=2, rejected=1), ["chat"]
    )
    assert rows == {"": {"served": 6, "5xx": 2, "429": 1}}


def test_an_engine_without_statuses_is_counted_by_its_first_tokens_or_not_at_all():
    observation = EngineObservation(ttft_buckets={1.0: 3, float("inf"): 5}, failed_requests=2)
    assert engine_responses(observation) == {"served": 5, "unknown": 2}
    assert engine_responses(EngineObservation(running=1)) is None


def test_a_restart_counts_from_zero_and_a_torn_read_counts_nothing():
    assert counter_increase({"served": 100}, {"served": 3}) == {"served": 3}
    assert counter_increase({"served": 100}, {"served": 99}) == {}


def engine(served, bucket):
    counts = [served * (bound >= bucket) for bound in (0.1, 1.0, 10.0)]
    row = {
        "model": "chat",
        "engines": 1,
        "ready_engines": 1,
        "has_responses": True,
        "responses": {"served": served},
    }
    return Traffic(models=[row | {"ttft_bounds_seconds": [0.1, 1.0, 10.0], "ttft_counts": counts}])


def gateway(**unnamed):
    row = {"model": "chat", "engines": 3, "ready_engines": 2, "has_responses": True}
    unnamed_row = {"has_responses": True, "responses": {name[1:]: count for name, count in unnamed.items()}}
    return Traffic(models=[unnamed_row, row | {"responses": {"served": 40, "5xx": 1}}])


def lines_of(rows):
    console = Console()
    console.file = io.StringIO()
    console.width = 200
    console.print(model_table(rows))
    return [" ".join(line.split()) for line in console.file.getvalue().splitlines()[1:]]


def test_requests_are_counted_at_the_gateways_once_and_ttft_over_all_engines():
    rows = model_rows({"a": gateway(), "b": gateway(_401=7)}, [engine(60, 0.1), engine(20, 10.0)])
    assert lines_of(rows) == [
        "chat 2 of 3 82 67 ms 8.2 s 2 with 5xx",
        "(no served model, at b) - 7 - - 7 with 401",
    ]


def test_without_a_gateway_the_engines_are_summed_and_the_unknown_is_shown():
    silent = Traffic(models=[{"model": "embed", "engines": 1}])
    rows = model_rows({}, [engine(60, 0.1), engine(20, 0.1), silent])
    assert lines_of(rows) == ["chat 2 of 2 80 50 ms 95 ms none", "embed 0 of 1 ? ? ? ?"]


@pytest.mark.parametrize(
    ("differences", "status", "is_key"),
    [
        ([("gateway.api_key_file", "", '"/new"')], "401", False),
        ([("gateway.api_key_file", '"/old"', '"/new"')], "401", True),
        ([("engine.a.args.api-key", "***", ""), ("engine.a.args.max-model-len", "", "64")], "400", True),
        ([("engine.a.env.VLLM_API_KEY", "***", "***")], "4xx", True),
        ([("engine.a.plugin", '"vllm"', ""), ("engine.a.api_key_file", '"/old"', "")], "404", False),
        (
            [
                ("engine.a.plugin", "v", ""),
                ("engine.a.api_key_file", "x", ""),
                ("engine.b.api_key_file", "", "y"),
            ],
            "401",
            True,
        ),
        ([("gateway.policy", "a", "b")], "401", True),
        ([("engine.a.args.max-model-len", "", "64")], "400", False),
    ],
)
def test_a_removed_or_replaced_key_is_recognised(differences, status, is_key):
    assert could_restore_api_key([SettingDifference(*each) for each in differences], status) == is_key


def test_an_outage_reaches_other_nodes_as_a_record_and_as_a_line():
    problem = describe_lost_address("chat", "http://a:1", is_gateway=True, is_starting=False)
    traffic = Traffic()
    add_outage(traffic, problem=problem, changed_nodes=["a"], change_age_seconds=1, is_current=True)
    (outage,) = accept(traffic).outages
    assert (problem_of(outage), outage.text, outage.model) == (problem, problem.text, "chat")
