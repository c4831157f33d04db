"""The container wrapper, where the real docker of tests/host/test_containers.py cannot show it."""

import json
import subprocess
import sys

import pytest

from kvtierd.plan.docker import container_of, docker_argv, docker_client_env, hide_variables
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.settings.section import RunnerSettings
from tests.support.stand_in_docker import StandInDocker


@pytest.fixture
def docker(tmp_path):
    return StandInDocker(tmp_path)


def run(program, env=None, mounts=(), docker_args=(), **options):
    tools = Toolchain(python=sys.executable, run_meta_script="m", run_pool_script="p", docker=str(program))
    settings = RunnerSettings(runner="docker", image="IMAGE", mounts=mounts, docker_args=docker_args)
    command = ("serve", "-v", "/a:/b", "--", "--name", "other")
    argv = docker_argv(tools, settings, name="unit", command=command, env=env or {}, **options)
    argv, env = hide_variables(argv, docker_client_env(tools, env or {}))
    assert container_of(argv) == ("unit", str(program))
    return subprocess.run(argv, env=env, capture_output=True, text=True, timeout=30)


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
    _, env_file = docker.given_to_create()
    assert env_file == "LD_LIBRARY_PATH=/own\nPATH=/own:/py:/usr/bin\nPYTHONPATH=/own:/image\n"


@pytest.mark.slow
def test_no_value_is_on_a_command_line_and_none_steers_the_client(docker):
    docker_args = (
        "-e", "A=s3cret=a", "-eB=s3cret b", "-e=C=s3cret", "--env", "d.d=s3cret", "--env=E=", "-Pe", "F=s3cret",
        "--env-file", "/theirs", "-e", "DOCKER_HOST=s3cret", "-e", "HOME=/s3cret", "-e", "BY_NAME",
    )  # fmt: skip
    env = {"A": "loses", "G": "s3cret\n", "HOME": "/loses", "XDG_X": "s3cret"}
    result = run(docker.path, env, docker_args=docker_args)
    (create,) = docker.calls("create")
    assert "s3cret" not in str([result.args, create])
    client_env, env_file = docker.given_to_create()
    wanted = {
        "A": "s3cret=a",
        "B": "s3cret b",
        "C": "s3cret",
        "d.d": "s3cret",
        "E": "",
        "F": "s3cret",
        "G": "s3cret\n",
    }
    assert wanted.items() <= client_env.items()
    assert {"-P", *(f"--env={name}" for name in (*wanted, "BY_NAME"))} <= set(create)
    assert client_env.keys().isdisjoint({"DOCKER_HOST", "HOME", "XDG_X", "BY_NAME"})
    assert env_file == "HOME=/s3cret\nXDG_X=s3cret\nDOCKER_HOST=s3cret\n"
    assert create.index("/theirs") < create.index("--env-file=/dev/stdin") < create.index("IMAGE")


@pytest.mark.slow
def test_a_line_break_adds_no_variable_to_the_file(docker):
    result = run(docker.path, {"LD_PRELOAD": "s3cret\nB=1"})
    assert (result.returncode, docker.calls("create")) == (78, [])
    assert "LD_PRELOAD has a line break" in result.stderr
    assert "s3cret" not in result.stderr
