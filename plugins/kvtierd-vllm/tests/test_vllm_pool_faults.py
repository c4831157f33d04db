"""How the driver has vllm-ascend load from the pool, and what the plan says that a fault costs."""

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import context, refused, transfer

from kvtierd.mmc_conf.model import LocalConf

MODEL = "/data/checkpoint-500"
IN_ORDER = {"async-scheduling": False}
LAYERWISE = {"use_layerwise": True}
FAILS, POISONS, ENDS = "engine.load-faults", "engine.saves-after-failed-load", "engine.layerwise-faults"


def launch(options=None, *, args=None, hybrid=False, version="0.30.0rc2", **changes):
    inventory = context().inventory.model_copy(
        update={"hybrid_models": {} if hybrid is None else {MODEL: hybrid}}
    )
    args = {"tensor-parallel-size": 2, "enforce-eager": True, "kv-transfer": options or {}, **(args or {})}
    changes = {"model": MODEL, "pool_placement": "standalone", **changes}
    return VllmAscendDriver().launch(context(args=args, inventory=inventory, version=version, **changes))


@pytest.mark.parametrize(
    ("options", "more", "policy", "load_async", "notes"),
    [
        ({}, {}, "recompute", True, []),
        ({}, {"version": "0.23.0"}, "recompute", True, []),
        ({}, {"version": "0.18.0"}, "fail", None, [FAILS, POISONS]),
        ({}, {"hybrid": None}, "fail", None, [FAILS, POISONS]),
        ({"hybrid": False}, {"hybrid": None}, "recompute", True, []),
        ({}, {"hybrid": True}, "fail", None, [FAILS, POISONS]),
        ({}, {"hybrid": None, "model": "/in/image/Qwen3.5-27B"}, "fail", None, [FAILS, POISONS]),
        ({"kv_load_failure_policy": "fail"}, {}, "fail", None, [FAILS, POISONS]),
        ({"load_async": False}, {}, "fail", False, [FAILS, POISONS]),
        ({"load_async": False}, {"args": IN_ORDER}, "recompute", False, []),
        ({"load_async": False}, {"args": IN_ORDER, "version": "0.26.0rc1"}, "recompute", False, [POISONS]),
        ({"load_async": False}, {"version": "0.35.0rc1"}, "fail", False, [FAILS]),
        (
            {"load_async": False},
            {"args": IN_ORDER, "env": {"VLLM_USE_V2_MODEL_RUNNER": "1"}},
            "fail",
            False,
            [FAILS, POISONS],
        ),
        (LAYERWISE, {}, "fail", None, [ENDS, FAILS, POISONS]),
        (LAYERWISE, {"args": IN_ORDER}, "recompute", None, [ENDS]),
        (
            {"load_async": False, "kv_load_failure_policy": "recompute"},
            {},
            "recompute",
            False,
            ["engine.recompute-risk", POISONS],
        ),
    ],
)
def test_loads_are_recomputed_where_that_is_right(options, more, policy, load_async, notes):
    made = launch(options, **more)
    config = transfer(made)
    assert (config["kv_load_failure_policy"], config["kv_connector_extra_config"].get("load_async")) == (
        policy,
        load_async,
    )
    on_faults = [note.code for note in made.notes if note.code != "engine.no-save-after-hit"]
    assert (refused(made), on_faults) == ([], notes)


def test_a_hybrid_model_is_warned_of_until_upstream_reports_its_failed_loads():
    def said(version):
        return next(n.message for n in launch(hybrid=True, version=version).notes if n.code == FAILS)

    assert "wrong answer" in said("0.30.0rc2")
    assert said("0.35.0rc1").startswith("a request fails")


def test_an_engine_without_the_pool_gets_no_note():
    assert launch(LAYERWISE, args={"l3": "off"}).notes == ()


@pytest.mark.parametrize("written", [None, "100"])
def test_only_a_layerwise_engine_behind_the_endpoint_waits_for_its_connection(written):
    key = "ock.mmc.client.retry_milliseconds"
    direct = LocalConf(
        protocol="device_rdma", dram_size_bytes=1 << 30, extra={key: written} if written else {}
    )
    relayed = direct.model_copy(update={"meta_service_url": "tcp://127.0.0.1:5999"})
    made = launch(LAYERWISE, local_conf=relayed)
    (own,) = (file for file in made.files if file.path == made.env["MMC_LOCAL_CONFIG_PATH"])
    assert f"{key} = {written or 30000}\n" in own.content
    for shared in (launch(local_conf=relayed), launch(LAYERWISE, local_conf=direct)):
        assert shared.env["MMC_LOCAL_CONFIG_PATH"] == context().local_conf_path


@pytest.mark.parametrize(("options", "seconds"), [({}, 0), ({"use_layerwise": False}, 0), (LAYERWISE, 30)])
def test_only_the_layerwise_connector_remembers_misses(options, seconds):
    assert VllmAscendDriver.miss_memory_seconds(launch(options).argv) == seconds


VERSIONS = ("0.13.0", "0.22.1rc1", "0.23.0rc1", "0.23.0", "0.25.1rc1", "0.26.0rc1", "0.30.0rc2", "0.35.0rc1")
OUTCOMES = {"i": "ignores", "r": "recomputes", "f": "fails-request", "e": "ends-engine", "u": "unknown"}


@pytest.mark.parametrize(
    ("options", "more", "by_version"),
    [
        ({}, {}, "iiirrrrr"),
        ({"load_async": True}, {}, "iiirrrrr"),
        ({"load_async": True, "kv_load_failure_policy": "fail"}, {}, "iiifffff"),
        ({"load_async": False}, {}, "iiiiiiif"),
        ({"load_async": False}, {"args": IN_ORDER}, "iiiiiirr"),
        ({"load_async": False, "kv_load_failure_policy": "recompute"}, {}, "iiiiiiii"),
        (LAYERWISE, {}, "iiiiiiif"),
        (LAYERWISE, {"args": IN_ORDER}, "iiiiiier"),
        ({}, {"hybrid": True}, "iiiiiiif"),
        (LAYERWISE, {"hybrid": True}, "iiiiieef"),
        ({}, {"hybrid": None}, "iiiiiiif"),
        ({"load_async": True, "kv_load_failure_policy": "recompute"}, {"hybrid": None}, "iiiuuuuu"),
        ({}, {"role": "decode"}, "iiffffff"),
        ({"consumer_is_to_put": True}, {"role": "decode"}, "iiiiiiif"),
    ],
)
def test_the_outcome_of_a_failed_load_and_the_notes_agree(options, more, by_version):
    for version, letter in zip(VERSIONS, by_version, strict=True):
        made = launch(options, version=version, **more)
        harms = {note.code for note in made.notes} & {FAILS, POISONS, ENDS, "engine.recompute-risk"}
        assert made.on_failed_load == OUTCOMES[letter], version
        assert bool(harms) == (letter != "r"), version


def test_nothing_is_promised_for_an_unknown_version():
    assert launch(version=None).on_failed_load == "unknown"


def test_the_plan_of_0_13_says_that_the_pool_must_be_emptied():
    notes = {note.code: note.message for note in launch(version="0.13.0").notes}
    assert "wrong answer" in notes[FAILS]
    assert "kvtierctl purge" in notes[POISONS]


PREFILL = {"role": "prefill"}
SIDES = {"prefill": {"tp_size": 2}, "decode": {"tp_size": 2}}
MTP = {"speculative-config": {"method": "deepseek_mtp", "num_speculative_tokens": 1}}
BALANCE = {"additional-config": {"enable_balance_scheduling": True}}
HANGING = [
    PREFILL | {"version": "0.23.0"},
    PREFILL | {"version": "0.23.0.post1"},
    {"version": "0.23.0", "args": BALANCE},
    {"version": "0.23.0", "args": {"additional_config": '{"SLO_limits_for_dynamic_batch": 18}'}},
    {"version": "0.23.0", "env": {"VLLM_ASCEND_BALANCE_SCHEDULING": "1"}},
    {"version": "0.23.0", "file_args": {"scheduler-cls": "my.Scheduler"}},
    {
        "version": "0.26.0rc1",
        "args": {"additional-config.scheduler_config.profiling_chunk_config.enabled": "true"},
    },
    {"version": "0.30.0", "args": MTP},
    {"version": "0.30.0", "args": {"speculative-config.model": "/data/draft"}},
]


def launch_with_role(options, more):
    return launch(options | SIDES if "role" in more else options, **more)


def has_async_loads(made):
    return '"load_async":true' in " ".join(made.argv)


@pytest.mark.parametrize("more", HANGING)
def test_load_async_is_left_out_where_it_can_hang_the_engine(more):
    made = launch_with_role({}, more)

    assert not has_async_loads(made)
    assert (refused(made), made.on_failed_load) == ([], "ignores")
    assert not any(hazard.is_in(made.argv) for hazard in made.hazards)


@pytest.mark.parametrize(
    "more",
    [
        PREFILL | {"version": "0.26.0rc1"},
        PREFILL | {"version": "0.30.0"},
        {"version": "0.30.0", "args": BALANCE},
        {"version": "0.23.0", "args": {"additional-config": {"enable_balance_scheduling": False}}},
        {"version": "0.23.0", "env": {"VLLM_ASCEND_BALANCE_SCHEDULING": "0"}},
        {"version": "0.30.0", "args": {"speculative-config": {"method": "ngram"}}},
        {"version": "0.35.0rc1", "args": MTP},
    ],
)
def test_load_async_stays_elsewhere(more):
    made = launch_with_role({}, more)

    assert has_async_loads(made)
    assert (made.on_failed_load, made.hazards) == ("recomputes", ())


@pytest.mark.parametrize("more", [*HANGING, {"version": "0.13.0"}])
def test_an_operators_own_load_async_stays_and_is_a_hazard(more):
    made = launch_with_role({"load_async": True}, more)

    (hazard,) = made.hazards
    assert hazard.is_in(made.argv)
    assert refused(made) == []


@pytest.mark.parametrize("more", [*HANGING, PREFILL | {"version": None}])
@pytest.mark.parametrize("options", [{}, {"load_async": False}, {"kv_load_failure_policy": "recompute"}])
def test_no_note_advises_load_async_where_it_can_hang_the_engine(more, options):
    notes = launch_with_role(options, more).notes

    assert notes
    assert not any("load_async = true" in note.message for note in notes)


def test_the_advice_for_speculative_decoding_works():
    advice = next(note.message for note in launch(args=MTP).notes if note.code == POISONS)

    assert "async-scheduling = false" in advice
    assert launch(args=MTP | IN_ORDER).on_failed_load == "recomputes"


def test_a_wanted_load_guard_does_not_keep_such_an_engine_from_starting():
    assert refused(launch(SIDES, version="0.23.0", args={"load-guard": True}, **PREFILL)) == []
