"""An engine whose change is held back starts with what it ran with, by the plans of the real plugins."""

import json
import shutil
from pathlib import Path

import pytest

from kvtierd.errors import HostError
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.plan.model import SECRET_MARK, FileSpec
from kvtierd.plugins import load_plugins
from kvtierd.rollout.revision import change_between, planned_revision
from kvtierd.rollout.revision_reader import prepare_old_start, with_contents
from tests.support import plan_lab
from tests.support.stand_in_docker import StandInDocker

pytestmark = pytest.mark.usefixtures("weights_read_in_process")


class Host:
    def __init__(self, directory):
        self.directory = directory
        self.identities = IdentityStore(directory, print)
        self.docker = StandInDocker(directory)
        self.link = directory / "model"
        self.old = directory / "model-1"
        for name in ("model-1", "model-2"):
            (directory / name).mkdir()
            (directory / name / "model.bin").write_text(name)
        self.link.symlink_to("model-1")

    def switch(self):
        self.link.unlink()
        self.link.symlink_to("model-2")

    async def revision(self, **fields):
        engine = {"name": "e", "plugin": "sglang", "model": str(self.link), "devices": [0]} | fields
        settings = plan_lab.configured(engine=[engine])
        self.plan = plan_lab.plan(settings, plan_lab.host("a2-2cards"), load_plugins().drivers)
        planned = planned_revision(self.plan.unit("kvtier-engine-e"), self.plan, settings)
        return await with_contents(planned, self.identities)

    async def old_spec(self, revision):
        start = await prepare_old_start(revision, self.plan, self.identities)
        return start.redirect(revision.spec)


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")  # for the stand-in docker
    return Host(tmp_path)


def value_of(spec, option):
    return spec.argv[spec.argv.index(option) + 1]


@pytest.mark.slow
@pytest.mark.parametrize("plugin", ["sglang", "vllm-ascend", "refengine"])
async def test_it_loads_the_old_weights_under_their_keys_and_its_old_name(host, plugin):
    old = await host.revision(plugin=plugin)
    assert change_between(old, await host.revision(plugin=plugin)) is None
    host.switch()
    assert change_between(old, await host.revision(plugin=plugin))
    spec = await host.old_spec(old)
    words = [*spec.argv, *(spec.kv_keys.link or ())]
    assert str(host.old) in words
    assert words.count(str(host.link)) == 1
    assert value_of(spec, "--served-model-name") == str(host.link)
    assert spec.kv_keys.weights == (str(host.old),)
    assert spec.digest == old.spec.digest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mount", "model"), [("", "{}/model"), ("{}:/in", "/in/model"), ("{}/model:/in:ro", "/in")]
)
async def test_a_container_gets_the_old_image_and_sees_the_old_weights(host, mount, model):
    fields = {"runner": "docker", "image": "engine:latest", "model": model.format(host.directory)}
    fields["mounts"] = [mount.format(host.directory)] if mount else []
    old = await host.revision(**fields)
    host.docker.answer("image inspect engine:latest", json.dumps([{"Id": "sha256:2"}]))
    assert change_between(old, await host.revision(**fields))
    host.switch()
    spec = await host.old_spec(old)
    options = spec.argv[: spec.argv.index("sha256:1")]
    assert options[-1] == "--"
    assert options.count(f"{host.old}:{host.old}:ro") == 1
    assert value_of(spec, "--model-path") == str(host.old)

    host.docker.complain("image inspect sha256:1", "No such image")
    with pytest.raises(HostError, match="old image sha256:1 is gone"):
        await host.old_spec(old)


@pytest.mark.slow
@pytest.mark.parametrize("plugin", ["sglang", "vllm-ascend"])
@pytest.mark.parametrize(("name", "is_one_model"), [("chat", True), ("code", False)])
async def test_copies_at_two_paths_are_one_model_by_their_served_name(host, plugin, name, is_one_model):
    first = await host.revision(plugin=plugin, args={"served-model-name": "chat"})
    second = await host.revision(plugin=plugin, args={"served-model-name": name}, model=str(host.old))
    assert bool(first.services & second.services) == is_one_model


@pytest.mark.slow
async def test_overwritten_weights_are_gone(host):
    old = await host.revision()
    (host.old / "model.bin").write_text("trunc")
    with pytest.raises(HostError, match="model-1 are gone"):
        await host.old_spec(old)


@pytest.mark.slow
async def test_removed_weights_are_gone_although_their_id_is_stated(host):
    old = await host.revision(weights_id="v1")
    host.switch()
    shutil.rmtree(host.old)
    with pytest.raises(HostError, match="model-1 are gone"):
        await host.old_spec(old)


@pytest.mark.slow
async def test_weights_that_the_command_does_not_name_cannot_be_kept(host):
    old = await host.revision()
    spec = old.spec.model_copy(update={"argv": ("engine", "--served-model-name", str(host.link))})
    host.switch()
    with pytest.raises(HostError, match="does not name it"):
        await host.old_spec(old.model_copy(update={"spec": spec}))


async def test_a_replaced_file_is_written_beside_the_new_one_with_the_same_key(host):
    path = host.directory / "engine.yaml"
    key = "k" * 32
    path.write_text(f"new: {key}")
    path.chmod(0o600)
    before, now = (
        FileSpec(path=str(path), mode="0600", content=f"{age}: {SECRET_MARK}") for age in ("old", "new")
    )
    old = await host.revision()
    spec = old.spec.model_copy(update={"argv": ("engine", "--config", str(path))})
    host.plan = host.plan.model_copy(update={"files": (now,)})
    spec = await host.old_spec(old.model_copy(update={"spec": spec, "files": (before,)}))
    assert Path(value_of(spec, "--config")).read_text() == f"old: {key}"
    assert path.read_text() == f"new: {key}"


async def test_a_holder_does_not_go_back_to_a_disk_that_has_left_the_plan(host):
    settings = plan_lab.configured()
    host.plan = plan_lab.plan(settings, plan_lab.host("a3-16dies"), load_plugins().drivers)
    old = planned_revision(host.plan.unit("kvtier-pool-0"), host.plan, settings)
    assert (await host.old_spec(old)).argv == old.spec.argv
    with_disk = old.spec.model_copy(update={"disks": ("/dev/nvme1n1",)})
    with pytest.raises(HostError, match="/dev/nvme1n1 is no longer planned"):
        await host.old_spec(old.model_copy(update={"spec": with_disk}))


async def test_a_metaservice_does_not_go_back_to_a_start_without_the_guard_of_its_lease(host):
    settings = plan_lab.configured()
    host.plan = plan_lab.plan(settings, plan_lab.host("a3-16dies"), load_plugins().drivers)
    old = planned_revision(host.plan.unit("kvtier-meta-main"), host.plan, settings)
    assert (await host.old_spec(old)).guard_file is None
    guarded = old.spec.model_copy(update={"guard_file": "/run/kvtierd/lease"})
    host.plan = host.plan.model_copy(update={"units": (guarded,)})
    with pytest.raises(HostError, match="another mode of the cluster"):
        await host.old_spec(old)
