"""The checks that run Python in the planned images. Here a directory is the image; tests/host has real containers."""

import json
import shutil
import sys

import pytest

from kvtierd.base.docker_variables import ENV_OPTIONS_VARIABLE
from kvtierd.checks import CheckContext
from kvtierd.doctor.groups import docker
from kvtierd.host import sandbox
from kvtierd.host.view import HostView, SystemRunner
from tests.support import stand_in_torch
from tests.support.mentions import Mentions
from tests.support.plan_lab import configured, engine, host, plan

IMAGE = {"runner": "docker", "image": "vllm-memcache"}


class DirectoryImage:
    """Runs a container's program with the modules of one directory, and only the variables that docker is told of."""

    def __init__(self, directory):
        self.directory = directory
        self.commands = []
        self.forbids_threads = False

    async def run(self, argv, *, env, **_):
        self.commands.append(" ".join(argv))
        program = argv[-1]
        if self.forbids_threads and "seccomp=unconfined" not in argv:
            program = f"import threading; threading.stack_size(1 << 60)\n{program}"
        env_options = json.loads(env[ENV_OPTIONS_VARIABLE])
        inside = {name: value for name, value in env.items() if f"-e={name}" in env_options} | {
            "PYTHONPATH": str(self.directory)
        }
        return await SystemRunner().run(
            [sys.executable, "-SB", "-c", program], timeout_seconds=60, env=inside
        )

    async def examine(self, check, **sections):
        settings = configured(**{"meta": IMAGE, **sections})

        async def load_inventory():
            return host("a2-8cards")

        async def load_plan(inventory):
            return plan(settings, inventory)

        view = HostView(runner=self)
        outcome = await check(CheckContext(view, inventory=load_inventory, plan=load_plan, settings=settings))
        return outcome.severity, outcome.found


@pytest.fixture
def image(tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox, "is_sandboxed", lambda _view: False)
    return DirectoryImage(tmp_path)


@pytest.mark.slow
async def test_a_thread_is_started_under_the_units_seccomp_profile(image):
    assert await image.examine(docker.check_threads) == ("ok", "a thread starts in vllm-memcache")
    image.forbids_threads = True
    assert await image.examine(docker.check_threads) == (
        "fail",
        Mentions("vllm-memcache", "can't start new thread"),
    )
    for remedy in ({"privileged": True}, {"docker_args": ["--security-opt", "seccomp=unconfined"]}):
        assert await image.examine(docker.check_threads, meta=IMAGE | remedy) == (
            "ok",
            Mentions("a thread starts"),
        )
    assert "--privileged" not in str(image.commands)


async def test_memcache_is_imported_as_the_metaservice_will(image, tmp_path):
    assert await image.examine(docker.check_memcache_import) == (
        "fail",
        Mentions("No module named 'memcache_hybrid'"),
    )
    shutil.copy(stand_in_torch.__file__, tmp_path / "torch.py")
    (tmp_path / "memcache_hybrid.py").write_text("import torch")
    assert await image.examine(docker.check_memcache_import) == ("ok", "imported in vllm-memcache")
    autoload = IMAGE | {"env": {"TORCH_DEVICE_BACKEND_AUTOLOAD": "1"}}
    assert await image.examine(docker.check_memcache_import, meta=autoload) == ("fail", Mentions("torch_npu"))


async def test_replicas_share_a_container_and_only_engines_get_the_driver(image):
    replicas = [engine(**IMAGE), engine(**IMAGE, name="f", port=8114, devices=[2, 3])]
    await image.examine(docker.check_memcache_import, engine=replicas)
    assert ["driver/lib64" in command for command in image.commands] == [False, True]


async def test_a_container_that_gives_no_verdict_is_no_failure(image, tmp_path):
    (tmp_path / "memcache_hybrid.py").write_text("raise SystemExit(125)")
    assert await image.examine(docker.check_memcache_import) == ("unknown", Mentions("125"))
