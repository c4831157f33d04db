"""doctor shows what plan decides, with the real plugins, and judges each engine by its own version and options."""

import pytest

from tests.unit.doctor import hosts

pytestmark = pytest.mark.slow

NODE = """
[node]
series = "800I-A2"
{node}
[pool]
dram = "8GiB"
[meta]
python = "/usr/local/python3.11.14/bin/python3"
"""
STAGES = "pipeline-parallel-size = 2"
RECOMPUTE = 'kv-transfer = { kv_load_failure_policy = "recompute", load_async = false }'
GATEWAY = '[gateway]\napi_key_file = "/etc/a.key"\n'


def engine(version, *args, devices=(2, 3), model="Qwen/Qwen3-32B", more=""):
    return f"""
[[engine]]
name = "on-{devices[0]}"
plugin = "vllm-ascend"
model = "{model}"
version = "{version}"
devices = {list(devices)}
port = {8100 + devices[0]}
args = {{ {", ".join(args)} }}
{more}
"""


def found(*tables, node=""):
    """Check id -> outcome on a healthy A2."""
    results = hosts.examined("a2-openeuler", settings=NODE.format(node=node) + "".join(tables))
    return {result.check.id: result.outcome for result in results}


def failed(outcomes):
    return {check for check, outcome in outcomes.items() if outcome.severity == "fail"}


OLD_WITHOUT_STAGES = engine("0.18.0", devices=(4,))


@pytest.mark.parametrize(
    ("healthy", "control"),
    [
        pytest.param(engine("0.30.0", STAGES), engine("0.18.0", STAGES), id="only the other engine is old"),
        pytest.param(engine("0.18.0", STAGES, "l3 = false"), engine("0.18.0", STAGES), id="without the pool"),
        pytest.param(engine("0.23.0rc1", STAGES), engine("0.22.1rc1", STAGES), id="a candidate of 0.23"),
    ],
)
def test_stages_fail_only_where_the_plan_refuses_them(healthy, control):
    assert failed(found(healthy, OLD_WITHOUT_STAGES)) == set()
    outcomes = found(control, OLD_WITHOUT_STAGES)
    assert failed(outcomes) == {"settings.plan", "engine.pipeline"}
    assert outcomes["engine.pipeline"].found == outcomes["settings.plan"].found
    assert outcomes["engine.pipeline"].found.startswith("engine on-2:")


@pytest.mark.parametrize(
    ("node", "model", "severity"),
    [
        ("", "Qwen/Qwen3-32B", "ok"),
        ("patch_engines = false", "Qwen/Qwen3-32B", "warn"),
        ("", "Qwen/Qwen3-Next-80B-A3B", "warn"),
    ],
)
def test_recompute_is_a_risk_without_the_guard_or_with_recurrent_layers(node, model, severity):
    outcomes = found(engine("0.23.0", RECOMPUTE, model=model), node=node)
    assert outcomes["engine.failure-policy"].severity == severity
    assert outcomes["known.issues"].severity == "note"


@pytest.mark.parametrize(("role", "severity"), [("prefill", "warn"), ("decode", "note")])
def test_failing_puts_concern_only_a_prefill_engine(role, severity):
    split = "kv-transfer = { prefill = { dp_size = 1, tp_size = 1 }, decode = { dp_size = 1, tp_size = 1 } }"
    outcomes = found(engine("0.23.0", split, devices=(2,), more=f'role = "{role}"'), OLD_WITHOUT_STAGES)
    assert outcomes["known.issues"].severity == severity


@pytest.mark.parametrize(
    ("option", "check"),
    [
        ("additional-config = { torchair_graph_config = { enabled = true } }", "settings.plan"),
        ('"additional-config.torchair_graph_config.enabled" = true', "known.issues"),
    ],
)
def test_a_table_that_the_engine_no_longer_reads_is_named(option, check):
    assert "torchair_graph_config" in found(engine("0.23.0", option))[check].found


def test_an_engine_in_a_container_has_not_the_versions_of_the_host():
    in_image = engine("0.30.0", more='runner = "docker"\nimage = "engine:1"')
    assert "vllm 0.23.0" in found(engine("0.30.0"))["engine.versions"].found
    assert found(in_image)["engine.versions"][:2] == ("ok", "engine on-2: vllm-ascend 0.30.0")


@pytest.mark.parametrize(
    ("key", "gateway", "severity"),
    [
        ("", "", "note"),
        ('api_key_file = "/etc/a.key"', "", "ok"),
        ("", GATEWAY, "ok"),
        ("", GATEWAY + 'model = "Qwen/Qwen3-8B"', "note"),
    ],
)
def test_an_engine_on_all_addresses_needs_a_key_or_a_closed_port(key, gateway, severity):
    other = engine("0.23.0", devices=(4,), model="Qwen/Qwen3-8B")
    outcomes = found(engine("0.23.0", more=f'host = "0.0.0.0"\n{key}'), other, gateway)
    assert outcomes["security.engine-api"].severity == severity


def test_an_engine_that_stays_out_of_the_gateway_is_not_behind_its_key():
    name = 'served-model-name = "chat"'
    routed = engine("0.23.0", name, devices=(4,), model="Qwen/Qwen3-8B")
    outcomes = found(routed, engine("0.23.0", name, more='host = "0.0.0.0"'), GATEWAY)
    assert "engine on-2 stays out of the gateway" in outcomes["settings.plan"].found
    assert outcomes["security.engine-api"].severity == "note"
