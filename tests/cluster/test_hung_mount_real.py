"""A model on a mount that never answers holds up only its own engine."""

import contextlib
import ctypes
import os
import subprocess

import pytest

from kvtierd.errors import HostError
from kvtierd.host import mounted_paths
from kvtierd.host.software import environments
from kvtierd.host.view import HostView
from kvtierd.node.planning import container_check
from kvtierd.plan.inventory import StartEnvironment
from kvtierd.settings import EngineSettings
from tests.support.nodes import RealNode

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]

MNT_DETACH = 2


@pytest.fixture
def model(tmp_path):
    """A path on a FUSE mount whose requests nobody reads."""
    libc = ctypes.CDLL(None)
    mount = tmp_path / "hung"
    mount.mkdir()
    with contextlib.ExitStack() as stack:
        try:
            device = os.open("/dev/fuse", os.O_RDWR)
        except OSError:
            pytest.skip("needs access to /dev/fuse")
        stack.callback(os.close, device)
        options = f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()
        if libc.mount(b"hung", bytes(mount), b"fuse", 0, options):
            pytest.skip("a FUSE mount needs CAP_SYS_ADMIN")
        stack.callback(libc.umount2, bytes(mount), MNT_DETACH)
        with pytest.raises(subprocess.TimeoutExpired):
            subprocess.run(["stat", mount / "model"], timeout=1, check=False)
        yield mount / "model"


def test_the_rest_of_the_node_starts_and_a_stop_cancels_the_read(model):
    hung = {"engine": {"hung": {"plugin": "refengine", "model": model}}}

    def only_it_waits(status):
        waiting = [(unit.name, str(model) in unit.reason) for unit in status.units if unit.state != "ready"]
        return waiting == [("hung", True)]

    with RealNode(hung, wait=False) as node:
        node.wait_for("all other units", only_it_waits)
        node.restart_engine()
        assert node.client.control_unit("hung", "ACTION_STOP", 15).unit.state == "stopped"
        node.client.control_unit("hung", "ACTION_START", 0)
        node.wait_for("its next read", only_it_waits)
        assert node.stop_daemon() == 0


async def test_the_source_of_a_containers_mount_holds_up_no_plan(model, monkeypatch):
    monkeypatch.setattr(mounted_paths, "LOOK_SECONDS", 1.0)
    mounts = (f"{model}:/model",)
    engine = EngineSettings(name="e", plugin="refengine", runner="docker", image="i", mounts=mounts)
    assert await container_check._find_missing_mount_source(engine, HostView()) is None
    with pytest.raises(HostError, match=f"{model} cannot be read"):
        await environments._image_stamp(StartEnvironment(image="i", mounts=mounts), ())
