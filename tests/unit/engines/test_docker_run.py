"""The container wrapper, where the real docker of tests/host/test_containers.py cannot show it."""

import json
import subprocess
import sys

import pytest

from kvtierd.plan.docker import container_of, docker_argv, docker_client_env
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.settings.section import RunnerSettings
from tests.support.stand_in_docker import StandInDocker


@pytest.fixture
def docker(tmp_path):
    return StandInDocker(tmp_path)


def run(program, env=None, mounts=(), **options):
    tools = Toolchain(python=sys.executable, run_meta_script="m", run_pool_script="p", docker=str(program))
    settings = RunnerSettings(runner="docker", image="IMAGE", mounts=mounts)
    command = ("serve", "-v", "/a:/b", "--", "--name", "other")
    argv = docker_argv(tools, settings, name="unit", command=command, env=env or {}, **options)
    assert container_of(argv) == ("unit", str(program))
    return subprocess.run(
        argv, env=docker_client_env(tools, env or {}), capture_output=True, text=True, timeout=30
    )


@pytest.mark.slow
def test_a_kill_for_lack_of_memory_is_named(docker):
    docker.container("c0ffee", ExitCode=137, OOMKilled=True)
    result = run(docker.path)
    assert result.returncode == 137
    assert "kvtierd docker: the container ran out of memory" in result.stderr


def test_without_docker_it_says_so_and_trying_again_cannot_help(tmp_path):
    result = run(tmp_path / "podman")
    assert result.returncode == 78
    assert "podman is not installed" in result.stderr


@pytest.mark.slow
def test_mounts_are_strict_and_the_command_stays_as_it_is(docker, tmp_path):
    run(docker.path, mounts=("/a,b:/c:ro",), directories=("/d",), model=str(tmp_path / "missing"))
    (create,) = docker.calls("create")
    assert " ".join(create).endswith(
        '--mount type=bind,source=/d,target=/d --mount type=bind,"source=/a,b",target=/c,readonly'
        " IMAGE serve -v /a:/b -- --name other"
    )
    assert "missing" not in str(create)


@pytest.mark.slow
def test_search_paths_join_the_image_s_without_empty_entries(docker):
    docker.answer(
        "image", json.dumps([{"Id": "1", "Config": {"Env": ["PYTHONPATH=/image:", "PATH=/py:/usr/bin"]}}])
    )
    run(docker.path, {"PATH": "/own:/usr/bin", "PYTHONPATH": "/own", "LD_LIBRARY_PATH": "/own"})
    given = [word for word in docker.calls("create")[0] if word.startswith("--env=")]
    assert given == [
        "--env=LD_LIBRARY_PATH=/own",
        "--env=PATH=/own:/py:/usr/bin",
        "--env=PYTHONPATH=/own:/image",
    ]
