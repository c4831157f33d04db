"""What docker's answers mean. tests/host/test_containers.py asks the real one."""

import subprocess

import pytest

from kvtierd.errors import HostError
from kvtierd.host.containers import container_pid, image_id
from tests.support.stand_in_docker import StandInDocker

SOCKET = "unix:///var/run/docker.sock"


@pytest.mark.parametrize(
    ("said", "code"),
    [
        (f"Cannot connect to the Docker daemon at {SOCKET}. Is the docker daemon running?", "docker.down"),
        (f"failed to connect to the docker API at {SOCKET}; check if the path is correct", "docker.down"),
        (f"permission denied while trying to connect to the docker API at {SOCKET}", "docker.denied"),
        ("Error response from daemon: No such image: img:1", "docker.no-image"),
        ("Error: inspecting object: img:1: image not known", "docker.no-image"),
        ("something new\nRun 'docker image --help' for more information", "docker.failed"),
    ],
)
def test_the_complaints_of_other_versions(tmp_path, said, code):
    docker = StandInDocker(tmp_path)
    docker.complain("image", said)
    with pytest.raises(HostError) as caught:
        image_id("img:1", str(docker.path))
    assert caught.value.stable_code == code
    assert "--help" not in str(caught.value)


def test_no_docker_is_no_container(tmp_path):
    assert container_pid("x", str(tmp_path / "docker")) is None


async def test_a_container_s_process_is_known_without_docker_for_as_long_as_it_lives(tmp_path):
    docker = StandInDocker(tmp_path)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as inside:
        docker.container("c", inside.pid)
        assert container_pid("c", str(docker.path)) == inside.pid
        docker.complain("", "Cannot connect to the Docker daemon")
        assert container_pid("c", str(docker.path)) == inside.pid
    assert container_pid("c", str(docker.path)) is None
