"""What the plan says about the identity in an engine's keys."""

import pytest

from kvtierd.plan.engine import IDENTITY_MARK, EngineLaunch, KvInputs, Remarks
from kvtierd.plan.engines.identity import plan_identity, with_hub_cache
from kvtierd.plan.model import UnitSpec
from kvtierd.settings import EngineSettings
from kvtierd.testing import engine_context


def planned(model="/data/m", *, marked=True, clients=1, **settings):
    """The plan of the keys, and the codes of the notes. Nothing is ever refused."""
    inputs = KvInputs(weights=(model,)) if marked else None
    launch = EngineLaunch(argv=("e", IDENTITY_MARK if marked else ""), kv_inputs=inputs, clients=clients)
    remarks, engine = Remarks(), EngineSettings(name="e", plugin="p", model=model, **settings)
    keys = plan_identity(engine, engine_context(model=model).model_link, launch, remarks)
    assert not remarks.refusals
    return keys, [note.code for note in remarks.notes]


def test_a_possible_clash_is_named():
    assert planned()[1] == planned("Qwen/Q", weights_id="v1")[1] == []
    assert planned("Qwen/Q")[1] == planned(marked=False)[1] == ["engine.keys-may-clash"]
    assert planned(marked=False, clients=0) == (None, [])


@pytest.mark.parametrize(
    ("inside", "on_host"),
    [
        ("/root/.cache/m", "/data/weights/m"),
        ("/root/.cache/tuned", "/nfs/v2"),
        ("/root/.cache/tuned/m", "/nfs/v2/m"),
        ("/root/.cache2/m", "/root/.cache2/m"),
    ],
)
def test_a_container_s_weights_are_read_where_the_host_has_them(inside, on_host):
    mounts = ("/nfs/v2:/root/.cache/tuned:ro", "/data/weights:/root/.cache")
    assert planned(inside, runner="docker", image="i", mounts=mounts)[0].weights == (on_host,)


@pytest.mark.parametrize(
    ("model", "settings", "may_be_in_image"),
    [
        ("/opt/m", {}, True),
        ("/opt/m", {"mounts": ("/data:/other",)}, True),
        ("/opt/m", {"mounts": ("/data:/opt",)}, False),
        ("/opt/m", {"mounts": ("/data/config.json:/opt/m/config.json",)}, False),
        ("/opt/m", {"docker_args": ("--mount", "source=weights,target=/opt")}, False),
        ("/tmp/m", {}, False),
    ],
)
def test_the_image_can_stand_only_for_a_path_that_no_mount_may_bring(model, settings, may_be_in_image):
    assert planned(model, runner="docker", image="i", **settings)[0].image_paths == (model,) * may_be_in_image
    assert planned(model)[0].image_paths == ()


@pytest.mark.parametrize(
    ("env", "settings", "cache"),
    [
        ({"HOME": "/home/u"}, {}, "/home/u/.cache/huggingface/hub"),
        ({"HOME": "/home/u", "HF_HOME": "/hf"}, {}, "/hf/hub"),
        ({"HF_HOME": "/hf", "HF_HUB_CACHE": "/cache"}, {}, "/cache"),
        ({"HF_HOME": "/hf", "VLLM_USE_MODELSCOPE": "true"}, {}, ""),
        ({"HF_HOME": "/hf"}, {"runner": "docker", "image": "i"}, ""),
        ({"HF_HOME": "/hf"}, {"runner": "docker", "image": "i", "mounts": ("/data:/hf",)}, "/data/hub"),
    ],
)
def test_the_hub_s_cache_is_the_one_that_the_engine_uses(env, settings, cache):
    engine = EngineSettings(name="e", plugin="p", model="Qwen/Q", **settings)
    assert with_hub_cache(planned("Qwen/Q", **settings)[0], engine, env).hub_cache == cache


def test_another_stated_identity_needs_a_restart_only_where_it_is_in_the_keys():
    def digests(**how):
        plans = (planned(weights_id=stated, **how)[0] for stated in (None, "v1", "v2"))
        return {UnitSpec(id="e", kind="engine", name="e", argv=("e",), kv_keys=keys).digest for keys in plans}

    assert (len(digests()), len(digests(marked=False))) == (3, 1)
