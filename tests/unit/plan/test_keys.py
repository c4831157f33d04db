"""What the plan says about the identity in an engine's keys."""

import pytest

from kvtierd.plan.engine import IDENTITY_MARK, EngineLaunch, KvInputs, Remarks
from kvtierd.plan.engines.identity import plan_identity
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


def test_another_stated_identity_needs_a_restart_only_where_it_is_in_the_keys():
    def digests(**how):
        plans = (planned(weights_id=stated, **how)[0] for stated in (None, "v1", "v2"))
        return {UnitSpec(id="e", kind="engine", name="e", argv=("e",), kv_keys=keys).digest for keys in plans}

    assert (len(digests()), len(digests(marked=False))) == (3, 1)
