"""The loops that follow a container go on after an unexpected error."""

import dataclasses
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.host import containers
from kvtierd.host.docker_client import ContainerState, DockerClient
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.reconcile import container_watch
from tests.support.mocks import mock_of

RUNNING = UnitProcess("kvtier-engine-a", "run-1", 1, 0.0, "")


def watch_after_a_bug(monkeypatch, runtime, **state):
    container = mock_of(ContainerState, **{"owner": str(runtime), **state})
    monkeypatch.setattr(tasks, "_failures", {})
    monkeypatch.setattr(container_watch, "RETRY_SECONDS", 0)
    monkeypatch.setattr(
        containers, "inspect_container", mock.Mock(side_effect=[RuntimeError("bug"), container])
    )
    argv = ("kvtierd.engines.docker_run", "--name", "c", "--owner", str(runtime), "--", "run", "--memory=1g")
    spec = UnitSpec(id="kvtier-engine-a", kind="engine", name="a", argv=argv)
    return container_watch.ContainerWatch(spec, RUNNING.instance, on_change=mock.Mock())


async def test_the_container_is_still_found(monkeypatch, tmp_path):
    watch = watch_after_a_bug(monkeypatch, tmp_path, pid=1, host_config={})
    await watch.track_run(RUNNING)
    await watch.task
    assert "does not enforce memory_max" in (await watch.track_run(RUNNING)).note


async def test_the_container_is_still_removed(monkeypatch, tmp_path):
    docker = mock_of(DockerClient)
    monkeypatch.setattr(containers, "docker_client", lambda *_: docker)
    watch = watch_after_a_bug(monkeypatch, tmp_path, id="abc")
    killed = dataclasses.replace(RUNNING, exit=ProcessExit(None, 9, 0.0, requested=True))
    await watch.track_run(killed)
    await watch.task
    docker.remove.assert_called_once_with("abc")
    assert await watch.track_run(killed) == killed


@pytest.mark.parametrize("owner", [None, "/run/another-kvtierd"])
async def test_a_container_of_the_same_name_is_left_to_its_owner(monkeypatch, tmp_path, owner):
    docker = mock_of(DockerClient)
    monkeypatch.setattr(containers, "docker_client", lambda *_: docker)
    watch = watch_after_a_bug(monkeypatch, tmp_path, id="abc", owner=owner, host_config={"AutoRemove": True})
    await watch.track_run(dataclasses.replace(RUNNING, exit=ProcessExit(None, 9, 0.0, requested=True)))
    await watch.task
    docker.remove.assert_not_called()
