"""The plans of replicas, with the bundled drivers."""

import pytest

from kvtierd.plugins import load_plugins
from tests.support.plan_lab import configured, host, plan

PAIRED = {"kv-transfer": {side: {"dp_size": 1, "tp_size": 2} for side in ("prefill", "decode")}}
PEERS = [{"name": "a", "address": "192.0.2.1"}, {"name": "b", "address": "192.0.2.2"}]


@pytest.fixture(scope="module")
def drivers():
    return load_plugins().bounded


def table(devices, plugin="vllm-ascend", args=None, **keys):
    size = {"tp-size" if plugin == "sglang" else "tensor-parallel-size": 2}
    shared = {"name": "q", "plugin": plugin, "model": "/m", "port": 8100, "args": size | (args or {})}
    return shared | {"devices": devices} | keys


def plan_tables(drivers, *tables, **options):
    return plan(configured(engine=tables, gateway={}), host("a3-16dies"), drivers, **options)


@pytest.mark.parametrize(
    ("plugin", "role", "args"),
    [
        ("vllm-ascend", "both", {}),
        ("vllm-ascend", "prefill", PAIRED),
        ("sglang", "both", {}),
        ("sglang", "prefill", {}),
    ],
)
def test_no_other_unit_changes_when_lists_come_and_go(drivers, plugin, role, args):
    later_role = "decode" if role == "prefill" else "both"
    later = table(
        [[12, 13], [14, 15]], plugin, args, name="later", role=later_role, port=8200, base_device=12
    )
    earlier = None
    for devices in (
        [0, 1],
        [[0, 1], [6, 7]],
        [[0, 1], [4, 5], [6, 7]],
        [[4, 5], [6, 7]],
        [[2, 3], [4, 5], [6, 7], [8, 9]],
        [[8, 9], [0, 1], [2, 3]],
    ):
        made = plan_tables(drivers, table(devices, plugin, args, role=role), later, earlier=earlier)
        assert made.refusals == ()
        assert made.left_out == {}
        if earlier is not None:
            before = {unit.id: unit.digest for unit in earlier.units}
            assert [unit.id for unit in made.units if before.get(unit.id, unit.digest) != unit.digest] == []
        earlier = made


def test_replicas_without_a_port_count_from_their_drivers(drivers):
    made = plan_tables(drivers, table([[0, 1], [2, 3]], port=None))
    assert made.refusals == ()
    assert [unit.ports for unit in made.units if unit.kind == "engine"] == [(8000,), (8002,)]


def test_a_collision_names_the_table_that_has_the_port(drivers):
    made = plan_tables(drivers, table([8, 9], name="other", port=8102), table([[0, 1], [2, 3]]))
    (refusal,) = made.refusals
    assert refusal.code == "port.collision"
    assert refusal.hint.endswith("[[engine]] q: port")


def test_a_port_in_the_shared_args_is_refused_once(drivers):
    args = {"disaggregation-bootstrap-port": 9100}
    prefill = table([[0, 1], [2, 3], [4, 5]], "sglang", args, role="prefill")
    made = plan_tables(drivers, prefill, table([8, 9], "sglang", name="d", role="decode", port=8200))
    assert [refusal.code for refusal in made.refusals] == ["engine.replicas-share-port"]


@pytest.mark.parametrize("plugin", ["vllm-ascend", "sglang"])
@pytest.mark.parametrize(
    ("devices", "args", "codes"),
    [
        ([[0], [1]], {"nnodes": 2}, ["engine.replicas-span-hosts"]),
        ([0], {"nnodes": 2}, []),
        ([[0, 1], [2, 3]], {}, []),
    ],
)
def test_replicas_may_be_on_several_hosts_but_not_span_them(drivers, plugin, devices, args, codes):
    cluster = {"mode": "static", "master": "a", "insecure": True, "peers": PEERS}
    settings = configured(engine=[table(devices, plugin, args)], cluster=cluster)
    made = plan(settings, host("a3-16dies"), drivers, node="a")
    assert [refusal.code for refusal in made.refusals] == codes
