"""A port for each data-parallel rank: when an engine gets that, and what the plan makes of it."""

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import TWO_NODES, context, noted, option, refused
from vllm_plans import planned, settings_of

from kvtierd.models.cache import read_model_cache
from kvtierd.plan.model_cache import ModelCache
from kvtierd.settings import GatewaySettings

MULTI_PORT = "data-parallel-multi-port-external-lb"
TWO_RANKS = {"data-parallel-size": 2}
TWO_OF_FOUR = {"data-parallel-size": 4, "data-parallel-size-local": 2}
EXPERTS = ModelCache(kind="full", family="deepseek_v3", has_experts=True)


def launch(args, **changes):
    defaults = {"args": args, "route_to_ranks": True, "cache_by_config": EXPERTS, "version": "0.30.0"}
    return VllmAscendDriver().launch(context(**defaults | changes))


def test_the_gateways_setting_gives_each_rank_a_port():
    made = launch(TWO_RANKS | {"api-server-count": 2})
    assert (made.rank_ports, refused(made)) == ({0: 8113, 1: 8114}, [])
    assert [probe.url for probe in made.readiness.probes] == [
        f"http://127.0.0.1:{p}/health" for p in (8113, 8114)
    ]
    assert {f"--{MULTI_PORT}", "serve"} <= set(made.argv)
    assert "--api-server-count" not in made.argv
    assert option(made, "--data-parallel-size-local") == "2"
    assert made.extra_ports == {name: int(option(made, f"--{name}")) for name in made.extra_ports}
    assert set(made.extra_ports.values()).isdisjoint(launch(TWO_RANKS, port=9113).extra_ports.values())


@pytest.mark.parametrize(
    ("args", "is_on"), [(TWO_RANKS, False), ({}, True), (TWO_RANKS | {MULTI_PORT: False}, True)]
)
def test_otherwise_the_command_stays_as_it_is(args, is_on):
    made = launch(args, route_to_ranks=is_on)
    assert (made.argv, made.rank_ports) == (launch(args, route_to_ranks=False).argv, {})
    assert "engine.one-port" not in noted(made)


def test_each_host_of_an_engine_serves_its_own_ranks():
    second = TWO_NODES | {"node": "b", "node_index": 1}
    made = launch(TWO_OF_FOUR, **second)
    assert (made.rank_ports, option(made, "--data-parallel-start-rank")) == ({2: 8113, 3: 8114}, "2")
    assert (made.serves_http, refused(made)) == (True, [])
    follower = context(args=TWO_OF_FOUR, route_to_ranks=True, cache_by_config=EXPERTS, **second)
    assert VllmAscendDriver().metrics_url(follower)


@pytest.mark.parametrize(
    ("args", "changes", "why"),
    [
        (TWO_RANKS, {"cache_by_config": ModelCache(kind="full")}, "with experts"),
        (TWO_RANKS, {"version": "0.13.0"}, "this version"),
        (TWO_RANKS | {"data-parallel-backend": "ray"}, {}, "without Ray"),
        (TWO_OF_FOUR | {"data-parallel-address": "10.9.9.9"}, {}, f"write {MULTI_PORT} = true"),
    ],
)
def test_an_engine_that_cannot_have_them_runs_as_before_and_says_why(args, changes, why):
    made = launch(args, **changes)
    assert (made.argv, made.rank_ports) == (launch(args, route_to_ranks=False, **changes).argv, {})
    assert why in next(note.message for note in made.notes if note.code == "engine.one-port")


def test_imported_ranks_share_a_port_on_a_version_without_the_option():
    args = TWO_OF_FOUR | {
        MULTI_PORT: True,
        "data-parallel-start-rank": 2,
        "data-parallel-address": "10.9.9.9",
    }
    made = launch(args, version="0.13.0", route_to_ranks=False)
    assert (f"--{MULTI_PORT}" in made.argv, "--data-parallel-hybrid-lb" in made.argv) == (False, True)
    assert (made.rank_ports, made.serves_http) == ({}, True)


@pytest.mark.parametrize(
    ("experts", "has_experts"),
    [
        ('"n_routed_experts": 256', True),
        ('"text_config": {"num_experts": 8}', True),
        ('"num_experts": null', False),
    ],
)
def test_the_models_file_tells_of_experts(experts, has_experts):
    assert read_model_cache(f'{{"model_type": "deepseek_v4", {experts}}}').has_experts is has_experts


def test_the_plan_covers_every_port():
    args = TWO_RANKS | {"enable-expert-parallel": True}
    settings = settings_of("single-host-a2", version="0.30.0", port=8000, args=args)
    plan = planned(settings.model_copy(update={"gateway": GatewaySettings(route_to_ranks=True)}), "a2-2cards")
    unit = plan.unit("kvtier-engine-qwen3")
    assert [refusal.message for refusal in plan.refusals if refusal.code.startswith("port.")] == []
    assert plan.meta.metrics_url == "http://127.0.0.1:8002"
    assert unit.ports[:2] == plan.gateway.workers[unit.id].rank_ports == (8000, 8001)
    assert unit.metrics_urls == ("http://127.0.0.1:8000/metrics", "http://127.0.0.1:8001/metrics")


def plan_two_engines(first_args, second_args):
    settings = settings_of("single-host-a2", version="0.30.0")
    first = settings.engine[0].model_copy(update={"args": first_args})
    second = first.model_copy(update={"name": "other", "devices": (2, 3), "port": 8114, "args": second_args})
    return planned(settings.model_copy(update={"engine": (first, second)}), "a2-8cards")


def test_a_ranks_port_collides_with_the_next_engines():
    plan = plan_two_engines(TWO_RANKS | {"data-parallel-size-local": 2, MULTI_PORT: True}, {})
    assert any("8114" in each.message and "rank 1" in each.message for each in plan.refusals)


@pytest.mark.parametrize(("second_rpc_port", "is_warned"), [(13300, True), (13400, False)])
def test_ranks_as_separate_engines_keep_working_with_a_warning(second_rpc_port, is_warned):
    shared = TWO_RANKS | {"tensor-parallel-size": 2, "data-parallel-address": "10.9.9.9"}
    plan = plan_two_engines(
        shared | {"data-parallel-rank": 0, "data-parallel-rpc-port": 13300},
        shared | {"data-parallel-rank": 1, "data-parallel-rpc-port": second_rpc_port},
    )
    assert plan.refusals == ()
    assert any(note.code == "engine.separate-ranks" for note in plan.notes) is is_warned


@pytest.mark.parametrize("written", [{}, {MULTI_PORT: True}])
@pytest.mark.parametrize(("version", "size", "ports"), [("0.30.0", 2, 0), ("0.30.0", 1, 2), ("0.35.0", 2, 2)])
def test_ranks_that_split_a_prefill_get_ports_only_where_vllm_gives_them_their_devices(
    written, version, size, ports
):
    args = TWO_RANKS | written | {"prefill-context-parallel-size": size}
    made = launch(args, version=version, devices=tuple(range(2 * size)))
    assert (len(made.rank_ports), refused(made)) == (ports, [])
    assert (f"--{MULTI_PORT}" in made.argv) == bool(ports)
    assert ("engine.one-port" in noted(made)) == (not ports)
