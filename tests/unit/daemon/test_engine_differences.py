"""From the settings of three nodes, through their plans and summaries, to the notes on engines that differ."""

import pytest

from kvtierd.cluster.peers.facts import EngineKeys
from kvtierd.cluster.peers.limits import MAX_MESSAGE_BYTES
from kvtierd.cluster.peers.wire import accept_summary
from kvtierd.daemon.engine_differences import engine_differences
from kvtierd.plan.engines.replica_setup import engine_setup
from kvtierd.rollout.records import RolloutRecord
from kvtierd.rollout.revision import Contents, Revision
from kvtierd.settings import EngineSettings
from tests.support.node_lab import change_plan, make_node, unit_spec
from tests.unit.daemon.summary_lab import verbs_of

UNIT = "kvtier-engine-e"


def spec_of(unit=UNIT, served="chat", **settings):
    engine = EngineSettings(**{"name": "e", "plugin": "vllm", "model": "/w/v1"} | settings)
    return unit_spec(unit, setup=engine_setup(engine, served))


@pytest.fixture
def summary_of(tmp_path):
    def make(loaded="1111", image_id="", **settings):
        spec = spec_of(**settings)
        node = make_node(tmp_path, spec.id)
        change_plan(node, units=(spec,))
        history = RolloutRecord()
        history.get_or_add(spec.id).good = Revision.model_construct(contents=Contents(image=image_id))
        history.get_or_add(spec.id).good_instance = node.view(spec.id).instance
        return accept_summary(
            verbs_of(node, history=history, keys=[EngineKeys(spec.id, loaded_v2=loaded)]).summary()
        )

    return make


@pytest.fixture
def notes(summary_of):
    def compare(on_a, on_others):
        others = summary_of(**on_others)
        return engine_differences({"a": summary_of(**on_a), "b": others, "c": others})

    return compare


@pytest.mark.parametrize(
    ("on_a", "on_others", "difference"),
    [
        ({"loaded": "2222"}, {}, "weights: /w/v1@2222 (a), /w/v1@1111 (b and c)"),
        ({"loaded": "", "model": "/w/v2"}, {}, "weights: /w/v2 (a), /w/v1 (b and c)"),
        (
            {"runner": "docker", "image": "i:2"},
            {"runner": "docker", "image": "i:1"},
            "image: i:2 (a), i:1 (b and c)",
        ),
        ({"args": {"seed": 1}, "env": {"X": "1"}}, {}, "args.seed and env.X: set (a), not set (b and c)"),
        (
            {"args": {"max-lora-rank": 8}},
            {"args": {"max-lora-rank": 16}},
            "args.max-lora-rank: one value (a), another (b and c)",
        ),
        (
            {"args": {"config": {"kv_port": 1, "size": 1}}},
            {"args": {"config": {"kv_port": 2, "size": 2}}},
            "args.config: one value (a), another (b and c)",
        ),
    ],
)
def test_a_difference_is_named_with_its_nodes(notes, on_a, on_others, difference):
    assert notes(on_a, on_others) == [f"the engines of chat differ in {difference}"]


@pytest.mark.parametrize(
    ("on_a", "on_others"),
    [
        ({"port": 9000, "devices": [4, 5], "host": "10.0.0.1", "cpus": "0-3"}, {}),
        (
            {
                "env": {
                    "HCCL_IF_IP": "10.0.0.1",
                    "GLOO_SOCKET_IFNAME": "eth1",
                    "ASCEND_RT_VISIBLE_DEVICES": "1",
                }
            },
            {},
        ),
        ({"args": {"base-gpu-id": 4, "nccl_port": 1, "data-parallel-rank": 1, "dist-init-addr": "a:1"}}, {}),
        ({"env": {"PEER": "tcp://10.0.0.1:1"}}, {"env": {"PEER": "tcp://10.0.0.2:2"}}),
        (
            {"args": {"c": '{"kv_port": 1, "engine_id": "a", "n": 1}'}},
            {"args": {"c": {"n": 1, "kv_port": 2}}},
        ),
        ({"args": {"--max_model_len": "8"}}, {"args": {"max-model-len": 8}}),
        ({"role": "prefill", "args": {"enforce-eager": True}}, {"role": "decode"}),
        ({"model": "/another/copy"}, {}),
        ({"loaded": ""}, {}),
        ({"unit": "kvtier-engine-code", "served": "code", "loaded": "2222", "args": {"seed": 1}}, {}),
    ],
)
def test_what_differs_by_nature_is_no_note(notes, on_a, on_others):
    assert notes(on_a, on_others) == []


def test_an_image_counts_by_its_id_and_not_by_its_tag(notes):
    old = {"runner": "docker", "image": "i:latest", "image_id": "sha256:aaaa"}
    assert notes(old | {"image": "i:1", "image_id": "aaaa"}, old) == []
    assert notes(old | {"image_id": "sha256:bbbb"}, old) == [
        "the engines of chat differ in image: i:latest@bbbb (a), i:latest@aaaa (b and c)"
    ]


def test_a_change_of_the_served_name_is_seen(notes):
    assert notes({"served": "new"}, {}) == [f"{UNIT} serves different models: new (a), chat (b and c)"]


def test_nothing_that_leaves_the_host_depends_on_a_secret(summary_of):
    def with_secret(secret):
        return summary_of(args={"api-key": secret, "c": {"password": secret}}, env={"HF_TOKEN": secret})

    assert with_secret("swordfish-one") == with_secret("swordfish-two")


def test_what_runs_counts_and_not_what_is_planned(tmp_path):
    node = make_node(tmp_path, UNIT)
    change_plan(node, units=(spec_of(model="/w/v2"),))

    def weights():
        return [engine.weights for engine in verbs_of(node).summary().engines]

    node.supervisor.running_spec = lambda _: spec_of(model="/w/v1")
    assert weights() == ["/w/v1"]
    node.supervisor.show(UNIT, "stopped", pid=None)
    assert weights() == []


def test_any_options_make_a_summary_that_peers_accept(summary_of):
    assert summary_of(args={"two\nlines": "{no json"}).engines
    assert summary_of(args={f"{n}{'x' * 400}": 1 for n in range(700)}).ByteSize() < MAX_MESSAGE_BYTES


@pytest.mark.parametrize("table", ["env", "args"])
def test_no_digest_confirms_a_guess_of_a_value_that_may_be_a_secret(summary_of, notes, table):
    def sent(name, value):
        return summary_of(**{table: {name: value}}).SerializeToString(deterministic=True)

    assert sent("SEED", "1") != sent("SEED", "2")
    assert sent("DB_LOGIN", "hunter two") == sent("DB_LOGIN", "hunter three")
    assert notes({table: {"DB_LOGIN": "hunter two"}}, {table: {"DB_LOGIN": "1"}}) == []
    assert notes({table: {"DB_LOGIN": "hunter two"}}, {})[0].endswith("set (a), not set (b and c)")
