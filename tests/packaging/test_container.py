"""kvtierd in a container without systemd, started by the command in docs/containers.md."""

import dataclasses
import json
import shlex
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from kvtierd.emulator.build import ensure_driver
from tests.packaging.built import base_debs
from tests.packaging.container import MIB, Container, Run, check_runc, parse, running
from tests.support.debian import (
    CONTAINER_IMAGE,
    CONTAINER_PACKAGES,
    CannotHaveError,
    Debian,
    commands,
    debian_image,
)

SETTINGS = """
[node]
series = "emulated"
[pool]
dram = "128MiB"
host_reserve = "1GiB"
{pool}
[[engine]]
name = "ref"
plugin = "refengine"
model = "refengine"
port = 8113
args = {{ preset = "tiny" }}
[daemon]
stop_units_on_exit = true
"""
ASK = """
from kvtierd.tools.load.stream import complete
print(complete("127.0.0.1", 8113, model="refengine", prompt="tell me more " * 40, max_tokens=8).text)
"""
READY_SECONDS = 90
EMULATION = {"shm_bytes": 256 * MIB}


@pytest.fixture(scope="module")
def rootfs(dist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Debian without systemd, with the packages installed as an image's recipe would."""
    try:
        debian = Debian.unpack(
            debian_image(CONTAINER_IMAGE, CONTAINER_PACKAGES), tmp_path_factory.mktemp("rootfs")
        )
        check_runc(debian.root, tmp_path_factory.mktemp("probe") / "bundle")
    except CannotHaveError as error:
        pytest.skip(str(error))
    assert not debian.path("/usr/bin/systemctl").exists()
    debian.install(*base_debs(dist, "refengine"))
    ensure_driver(debian.path("/srv/cache/kvtierd/emulator"))  # there is no compiler in the image
    return debian.root


@pytest.fixture
def fresh(rootfs: Path) -> Path:
    """The same before each container: what an earlier one wrote is gone."""
    for directory in ("run/kvtierd", "var/lib/kvtierd", "var/log/kvtierd", "tmp"):
        shutil.rmtree(rootfs / directory, ignore_errors=True)
        (rootfs / directory).mkdir()
    return rootfs


def documented(host: Path, pool: str = "", **changes: Any) -> Run:
    """The command in docs/containers.md, with settings for the emulation in its volumes below ``host``."""
    command, status_command = commands("container")
    assert status_command == "docker exec kvtierd kvtierctl status"
    for directory in ("etc/kvtierd", "var/lib/kvtierd", "var/log/kvtierd"):
        (host / directory).mkdir(parents=True, exist_ok=True)
    (host / "etc/kvtierd/kvtierd.toml").write_text(SETTINGS.format(pool=pool))
    run = parse(shlex.split(command.removeprefix("docker run ")), host)
    assert run.volumes["/etc/kvtierd"][1] == "ro"
    return dataclasses.replace(run, environment={"XDG_CACHE_HOME": "/srv/cache"}, **changes)


def status(container: Container) -> dict[str, Any]:
    said = container.execute("kvtierctl", "status", "--json", check=False).stdout
    try:
        found: dict[str, Any] = json.loads(said)
    except ValueError:
        return {"units": [], "problems": []}
    return found if "units" in found else {"units": [], "problems": []}


def until(container: Container, holds: Any) -> dict[str, Any]:
    """The first status for which ``holds``."""
    deadline = time.monotonic() + READY_SECONDS
    while True:
        found = status(container)
        if holds(found):
            return found
        assert container.is_running(), container.log()
        assert time.monotonic() < deadline, (found, container.log()[-3000:])
        time.sleep(0.3)


def all_ready(found: dict[str, Any]) -> bool:
    return bool(
        found["units"] and all(u["state"] == "ready" for u in found["units"]) and not found["problems"]
    )


def pids(found: dict[str, Any]) -> dict[str, int]:
    return {u["id"]: u["pid"] for u in found["units"]}


def daemon(container: Container) -> int:
    """The process id of kvtierd, inside."""
    script = "cat /run/kvtierd/kvtierd.lock"
    return int(container.execute("sh", "-c", script).stdout.split()[0])


def kill(container: Container, pid: int) -> None:
    container.execute("sh", "-c", f"kill -9 {pid}")


def zombies(container: Container) -> list[str]:
    script = "cat /proc/[0-9]*/stat 2>/dev/null || true"
    lines = container.execute("sh", "-c", script).stdout.splitlines()
    return [line for line in lines if line.rpartition(")")[2].split()[0] == "Z"]


def ask(container: Container) -> str:
    return container.execute("/usr/lib/kvtierd/bin/python", "-I", "-c", ASK).stdout


@pytest.fixture
def host(tmp_path: Path) -> Path:
    return tmp_path / "host"


def test_the_users_are_there_without_systemd_s_tools(rootfs: Path) -> None:
    entries = (line.split(":") for line in (rootfs / "etc/passwd").read_text().splitlines())
    users = {entry[0]: entry for entry in entries if "kvtier" in entry[0]}
    groups = [line for line in (rootfs / "etc/group").read_text().splitlines() if "kvtier" in line]
    assert sorted(users) == ["kvtier-engine", "kvtier-gateway"]
    engine = users["kvtier-engine"]
    assert (rootfs / engine[5].lstrip("/")).stat().st_uid == int(engine[2])
    assert sorted(line.split(":")[0] for line in groups) == ["kvtier-engine", "kvtier-gateway", "kvtierd"]
    assert all(line.endswith(":") for line in groups), "no user is in another's group"


def test_units_outlive_the_daemon_and_a_stop_is_orderly(fresh: Path, host: Path, tmp_path: Path) -> None:
    run = documented(host, **EMULATION)
    with running(fresh, tmp_path / "first", run) as container:
        found = until(container, all_ready)
        before = pids(found)
        assert found["backend"] == "shim"
        assert "(shim)" in container.execute("kvtierctl", "status").stdout
        answer = ask(container)
        assert answer.strip()

        old = daemon(container)
        kill(container, old)
        until(container, lambda s: all_ready(s) and daemon(container) != old)
        assert pids(status(container)) == before, "the units are the same processes"
        assert "units go on" in container.log()
        assert ask(container) == answer

        container.execute("kvtierctl", "restart", "ref", timeout_seconds=120)
        restarted = pids(until(container, all_ready))
        assert {u for u in before if before[u] != restarted[u]} == {"kvtier-engine-ref"}
        assert zombies(container) == []
        assert ask(container) == answer

        code, seconds = container.stop()
        assert code == 0, container.log()
        assert seconds < 60
    events = [json.loads(line) for line in (host / "var/lib/kvtierd/events.jsonl").read_text().splitlines()]
    stopped = {e["unit"] for e in events if e["kind"] == "stopped"}
    assert stopped >= set(before), events[-12:]
    assert events[-1]["kind"] == "daemon.stopped"

    # The same container started again: a new boot to its units, which begin from nothing.
    with running(fresh, tmp_path / "second", run) as container:
        found = until(container, all_ready)
        assert all(u["restarts"] == 0 for u in found["units"]), found["units"]
        assert ask(container) == answer
        container.kill()
    with running(fresh, tmp_path / "third", run) as container:  # after a kill as well
        until(container, all_ready)
        assert ask(container) == answer


def test_without_the_loop_the_container_ends_with_the_daemon(fresh: Path, host: Path, tmp_path: Path) -> None:
    run = dataclasses.replace(documented(host, **EMULATION), command=["kvtierd"])
    with running(fresh, tmp_path / "bundle", run) as container:
        until(container, lambda s: s["units"])
        kill(container, daemon(container))
        deadline = time.monotonic() + 20
        while container.is_running():
            assert time.monotonic() < deadline
            time.sleep(0.1)


def test_what_docker_does_not_give_is_named(fresh: Path, host: Path, tmp_path: Path) -> None:
    """With docker's own capabilities and system calls, hugepages are read-only."""
    run = documented(host, pool="hugepages = 64", shm_bytes=1024 * MIB)
    with running(fresh, tmp_path / "bundle", run) as container:
        until(container, lambda s: any("hugepages" in p for p in s["problems"]))
        reserve = container.execute("kvtierctl", "hugepages", "reserve", check=False)
        assert reserve.returncode != 0
        assert "read-only" in (reserve.stdout + reserve.stderr).lower()


def test_the_emulation_runs_with_the_defaults_of_docker(fresh: Path, host: Path, tmp_path: Path) -> None:
    """No CAP_SYS_ADMIN, and a /dev/shm that is smaller than the pool."""
    with running(fresh, tmp_path / "bundle", documented(host, shm_bytes=64 * MIB)) as container:
        until(container, lambda s: s["units"] and all(u["state"] == "ready" for u in s["units"]))
        assert "emptied: from L3" in container.execute("kvtierctl", "verify", "ref", "--yes").stdout
