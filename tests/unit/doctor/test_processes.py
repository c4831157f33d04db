"""Engines and their workers in a made-up /proc."""

import os
from unittest import mock

import pytest

from kvtierd.doctor.processes import (
    ancestors,
    engine_processes,
    find_orphaned_workers,
    group_by_server,
    read_processes,
)
from kvtierd.host.view import HostView
from tests.unit.doctor.fake_host import examined, written
from tests.unit.doctor.sample_processes import SERVE, process


@pytest.mark.parametrize(
    ("comm", "argv", "role"),
    [
        ("python3", ("python3", "-m", "vllm.entrypoints.openai.api_server", "--model", "/m"), "server"),
        ("vllm", SERVE, "server"),
        ("vllm", ("/opt/bin/vllm", "serve", "/m"), "server"),
        ("python", ("python", "-m", "sglang.launch_server"), "server"),
        ("bash", ("bash", "-c", "vllm serve /m"), ""),
        ("docker", ("docker", "run", "image", "vllm", "serve", "/m"), ""),
        ("VLLM::EngineCor", ("VLLM::EngineCore_DP0",), "worker"),
        ("VLLM::Worker_TP", ("VLLM::Worker_TP0_EP0",), "worker"),
        ("sglang::schedul", ("sglang::scheduler_TP3",), "worker"),
        ("python3", ("python3", "worker.py"), ""),
        ("Worker", ("/usr/bin/Worker", "--daemon"), ""),
    ],
)
def test_who_is_what(tmp_path, comm, argv, role):
    process(tmp_path, 7, 1, comm, *argv)
    found = read_processes(HostView(tmp_path))[7]
    assert ("server" if found.is_server else "worker" if found.is_worker else "") == role


def test_workers_whose_server_was_killed_are_left(tmp_path):
    process(tmp_path, 1, 0, "systemd")
    process(tmp_path, 20, 1, "VLLM::EngineCor", "VLLM::EngineCore")
    process(tmp_path, 21, 20, "VLLM::Worker_TP", "VLLM::Worker_TP0")
    assert [p.pid for p in find_orphaned_workers(read_processes(HostView(tmp_path)))] == [20, 21]


@pytest.mark.parametrize(
    "parents",
    [
        [(10, 1, "python3", SERVE)],
        # A script that uses vLLM as a library.
        [(10, 1, "python3", ("python3", "bench.py"))],
        [(9, 1, "systemd", ("systemd", "--user")), (10, 9, "vllm", SERVE)],
    ],
)
def test_workers_below_somebody_who_can_end_them_are_not_left(tmp_path, parents):
    process(tmp_path, 1, 0, "systemd")
    for pid, ppid, comm, argv in parents:
        process(tmp_path, pid, ppid, comm, *argv)
    process(tmp_path, 20, 10, "VLLM::EngineCor", "VLLM::EngineCore")
    process(tmp_path, 21, 20, "VLLM::Worker_TP", "VLLM::Worker_TP0")
    assert find_orphaned_workers(read_processes(HostView(tmp_path))) == ()


def test_process_1_of_a_container_may_be_the_server_itself(tmp_path):
    process(tmp_path, 1, 0, "vllm", *SERVE)
    process(tmp_path, 20, 1, "VLLM::EngineCor", "VLLM::EngineCore")
    table = read_processes(HostView(tmp_path))
    assert find_orphaned_workers(table) == ()
    assert [p.pid for p in group_by_server(table)[1]] == [1, 20]


def test_many_servers_get_their_workers_with_one_walk_for_each_process(tmp_path):
    for pid in range(10, 50, 2):
        process(tmp_path, pid, 1, "vllm", *SERVE)
        process(tmp_path, pid + 1, pid, "VLLM::EngineCor", "VLLM::EngineCore")
    table = read_processes(HostView(tmp_path))
    with mock.patch("kvtierd.doctor.processes.ancestors", wraps=ancestors) as walk:
        groups = group_by_server(table)
    assert [[p.pid for p in group] for group in groups.values()] == [
        [pid, pid + 1] for pid in range(10, 50, 2)
    ]
    assert walk.call_count == len(table)


def test_a_workers_parent_that_is_a_subreaper_is_nobody(tmp_path):
    process(tmp_path, 1, 0, "systemd")
    process(tmp_path, 9, 1, "containerd-shim", "/usr/bin/containerd-shim-runc-v2")
    process(tmp_path, 20, 9, "VLLM::EngineCor", "VLLM::EngineCore")
    assert [p.pid for p in find_orphaned_workers(read_processes(HostView(tmp_path)))] == [20]


def test_a_loop_of_parents_ends(tmp_path):
    process(tmp_path, 20, 21, "VLLM::EngineCor", "VLLM::EngineCore")
    process(tmp_path, 21, 20, "VLLM::Worker_TP", "VLLM::Worker_TP0")
    assert len(find_orphaned_workers(read_processes(HostView(tmp_path)))) == 2


def test_zombies_and_nonsense_are_left_out(tmp_path):
    process(tmp_path, 20, 1, "VLLM::EngineCor", "VLLM::EngineCore", state="Z")
    written(tmp_path, {"/proc/21/stat": "", "/proc/22/stat": "22 (x", "/proc/23/stat": b"\xff\xfe"})
    (tmp_path / "proc/24/stat").mkdir(parents=True)
    assert read_processes(HostView(tmp_path)) == {}


def test_only_the_wanted_variables_are_kept(tmp_path):
    process(tmp_path, 20, 1, "vllm", *SERVE, env=["PYTHONHASHSEED=0", "HF_TOKEN=secret"])
    process(tmp_path, 30, 1, "sshd", env=["MMC_META_CONFIG_PATH=/m.conf", "PASSWORD=secret"])
    process(tmp_path, 40, 1, "sshd")
    table = read_processes(HostView(tmp_path))
    assert table[20].env == {"PYTHONHASHSEED": "0"}
    assert table[30].env == {"MMC_META_CONFIG_PATH": "/m.conf"}
    assert table[40].env is None
    assert [p.pid for p in engine_processes(table)] == [20]


def test_the_container_of_a_process(tmp_path):
    identity = "4f1c0de5a9b8" * 5
    process(tmp_path, 20, 1, "vllm", *SERVE, cgroup=f"0::/system.slice/docker-{identity}.scope\n")
    process(tmp_path, 21, 1, "vllm", *SERVE, cgroup="0::/user.slice/user-0.slice/session-1.scope\n")
    table = read_processes(HostView(tmp_path))
    assert (table[20].container, table[21].container) == ("4f1c0de5a9b8", "")


def test_a_command_line_is_never_shown(tmp_path):
    process(tmp_path, 20, 1, "vllm", *SERVE, "--api-key", "secret")
    assert read_processes(HostView(tmp_path))[20].label == "vllm (pid 20)"


def test_a_root_without_proc(tmp_path):
    assert examined("engine.stale-workers", tmp_path).severity == "unknown"


def test_the_command_line_that_doctor_was_given_is_no_engine_that_runs():
    others = read_processes(HostView())
    assert len(others[os.getpid()].argv) == 1  # its name only, which pytest-xdist may have changed
    assert os.getppid() in others
