"""The launcher, against the real kernel: what a launched command sees, and that the host sees nothing of it."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import kvtierd
from kvtierd.emulator import REDIRECT_LIBRARY
from kvtierd.emulator.launch import EXIT_CANNOT_ENTER, prepare
from kvtierd.emulator.memory import cleanup, share_memory, shm_dir_for
from tests.support.mentions import Mentions
from tests.support.other_user import require_own_python_for_every_user

REPOSITORY = Path(kvtierd.__file__).parent.parent
LOOK = """
import glob, json, os, sys, tempfile
from pathlib import Path
Path("/dev/shm/mark").write_text(sys.argv[1])
Path(tempfile.gettempdir(), "private-to-the-host").write_text("")
Path("/var/log/memcache_hybrid/a.log").write_text(sys.argv[1])
Path("/tmp/mmc_meta_service.lock").write_text(sys.argv[1])
print(json.dumps({
    "pid": os.getpid(), "uid": os.getuid(), "cwd": os.getcwd(),
    "install": Path("/etc/ascend_install.info").read_text(),
    "shm": glob.glob("/dev/shm/*"), "namespace": os.readlink("/proc/self/ns/mnt"),
    "hosts": Path("/etc/hosts").read_text(), "localtime": os.path.islink("/etc/localtime"),
    "hugepages": os.listdir("/dev/hugepages"),
}))
"""


def succeeds(*argv: str, env: dict[str, str] | None = None) -> bool:
    return (
        subprocess.run(argv, env=env, cwd="/", capture_output=True, check=False, timeout=240).returncode == 0
    )


@pytest.fixture
def ascend_home(emulated_driver) -> Path:
    return emulated_driver.home


def launch(
    root: Path, ascend_home: Path, *argv: str, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "kvtierd.emulator.launch", "--root", str(root), *argv],
        env={"PATH": os.environ["PATH"], "ASCEND_HOME_PATH": str(ascend_home)},
        cwd=cwd,
        check=False,
        capture_output=True,
        text=True,
        timeout=240,
    )


def test_what_a_unit_sees(tmp_path: Path, ascend_home: Path) -> None:
    root = tmp_path / "root"
    try:
        done = launch(root, ascend_home, "--", sys.executable, "-c", LOOK, "one", cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        seen = json.loads(done.stdout)
        assert seen["install"] == f"Driver_Install_Path_Param={ascend_home}\n"
        assert seen["uid"] == os.getuid()
        assert seen["cwd"] == str(tmp_path)
        assert seen["shm"] == ["/dev/shm/mark"]
        assert seen["namespace"] == os.readlink("/proc/self/ns/mnt")
        assert seen["hosts"] == Path("/etc/hosts").read_text()
        assert seen["localtime"] == Path("/etc/localtime").is_symlink()
        assert seen["hugepages"] == []
        assert (root / "log/memcache_hybrid/a.log").read_text() == "one"
        assert (root / "mmc_meta_service.lock").read_text() == "one"
        assert (shm_dir_for(root) / "mark").read_text() == "one"
        assert (root / "tmp/private-to-the-host").exists()
        assert not Path("/dev/shm/mark").exists()
    finally:
        cleanup(root)
    assert not shm_dir_for(root).exists()


@pytest.mark.slow
def test_one_root_is_shared_and_two_are_apart(tmp_path: Path, ascend_home: Path) -> None:
    roots = [tmp_path / "a", tmp_path / "b"]
    try:
        for root, word in zip(roots, ("one", "two"), strict=True):
            assert launch(root, ascend_home, sys.executable, "-c", LOOK, word).returncode == 0
        for root, word in zip(roots, ("one", "two"), strict=True):
            again = launch(root, ascend_home, "cat", "/dev/shm/mark", "/tmp/mmc_meta_service.lock")
            assert again.stdout == word * 2
    finally:
        for root in roots:
            cleanup(root)


def test_it_becomes_the_command(tmp_path: Path, ascend_home: Path) -> None:
    process = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "kvtierd.emulator.launch",
            "--root",
            str(tmp_path / "r"),
            "sh",
            "-c",
            "echo $$; exit 7",
        ],
        env={"PATH": os.environ["PATH"], "ASCEND_HOME_PATH": str(ascend_home)},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        output, _ = process.communicate(timeout=240)
        assert int(output) == process.pid
        assert process.returncode == 7
    finally:
        cleanup(tmp_path / "r")


def test_relative_root_means_the_same_place(tmp_path: Path, ascend_home: Path) -> None:
    try:
        done = launch(Path("r"), ascend_home, "sh", "-c", "echo x > /dev/shm/x", cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        assert (shm_dir_for(tmp_path / "r") / "x").exists()
    finally:
        cleanup(tmp_path / "r")


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("prepared", [False, True], ids=["alone", "in a directory of root's"])
def test_an_ordinary_user_gets_the_same(prepared: bool, ascend_home: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip(
            "needs root to become another user; every other test here already runs as an ordinary one"
        )
    nobody = 65534
    python = require_own_python_for_every_user()
    become = ["setpriv", f"--reuid={nobody}", f"--regid={nobody}", "--clear-groups"]
    env = {"PATH": "/usr/bin:/bin", "PYTHONPATH": str(REPOSITORY), "PYTHONDONTWRITEBYTECODE": "1"}
    # pytest's tmp_path is closed to others.
    base = Path(tempfile.mkdtemp(prefix="kvtierd-test-nobody-", dir="/tmp"))
    base.chmod(0o755)
    try:
        shutil.copytree(ascend_home, base / "ascend")
        if prepared:
            prepare(base / "root", base / "ascend")
        else:
            os.chown(base, nobody, nobody)
        done = subprocess.run(
            [
                *become,
                python,
                "-m",
                "kvtierd.emulator.launch",
                "--root",
                str(base / "root"),
                python,
                "-c",
                LOOK,
                "mine",
            ],
            env={**env, "ASCEND_HOME_PATH": str(base / "ascend")},
            cwd="/",
            check=False,
            capture_output=True,
            text=True,
            timeout=240,
        )
        assert done.returncode == 0, done.stderr
        seen = json.loads(done.stdout)
        assert seen["uid"] == nobody
        assert seen["install"] == f"Driver_Install_Path_Param={base / 'ascend'}\n"
        assert shm_dir_for(base / "root").stat().st_uid == (0 if prepared else nobody)
        assert (base / "root/log/memcache_hybrid/a.log").read_text() == "mine"
    finally:
        cleanup(base / "root")
        shm_dir_for(base / "root").unlink(missing_ok=True)  # cleanup does not follow the link of another user
        shutil.rmtree(base)


@pytest.mark.parametrize("cache_name", ["cache", "a cache with spaces"])
def test_the_library_is_found_for_every_driver(tmp_path, ascend_home, cache_name):
    home = shutil.copytree(ascend_home, tmp_path / cache_name / ascend_home.name)
    try:
        done = launch(tmp_path / "r", home, "cat", "/etc/ascend_install.info")
    finally:
        cleanup(tmp_path / "r")
    assert done.stderr == ""
    assert done.stdout == f"Driver_Install_Path_Param={home}\n"


def test_nothing_runs_without_the_library(tmp_path, ascend_home):
    home = shutil.copytree(ascend_home, tmp_path / "cache" / ascend_home.name)
    (home / REDIRECT_LIBRARY).unlink()
    try:
        done = launch(tmp_path / "r", home, "echo", "ran")
    finally:
        cleanup(tmp_path / "r")
    assert (done.returncode, done.stdout) == (77, "")
    assert str(home / REDIRECT_LIBRARY) in done.stderr


@pytest.mark.slow
def test_engines_of_two_hosts_can_give_their_sockets_one_name(tmp_path, ascend_home):
    listen = (
        "import socket, tempfile; socket.socket(socket.AF_UNIX).bind(tempfile.gettempdir() + '/' + 'n' * 40)"
    )
    roots = [tmp_path / ("deep" * 30) / name for name in "ab"]
    try:
        for root in roots:
            share_memory(root, f"sockets-{tmp_path}")
            assert launch(root, ascend_home, sys.executable, "-c", listen).stderr == ""
        assert "already in use" in launch(roots[0], ascend_home, sys.executable, "-c", listen).stderr
    finally:
        for root in roots:
            cleanup(root)


def test_usage(tmp_path: Path, ascend_home: Path) -> None:
    nothing = launch(tmp_path / "r", ascend_home)
    assert nothing.returncode == 2
    assert "--root DIR [--] COMMAND" in nothing.stderr


def test_missing_driver_is_said(tmp_path: Path) -> None:
    done = launch(tmp_path / "r", tmp_path, "true")
    assert done.returncode == EXIT_CANNOT_ENTER
    assert "driver/version.info is missing" in done.stderr
    assert "Traceback" not in done.stderr


def test_root_inside_shared_memory_is_refused(ascend_home: Path) -> None:
    done = launch(Path("/dev/shm/kvtierd-no-such-root"), ascend_home, "true")
    assert done.returncode == EXIT_CANNOT_ENTER
    assert "choose another directory" in done.stderr
    assert not Path("/dev/shm/kvtierd-no-such-root").exists()


def test_missing_command_is_said(tmp_path: Path, ascend_home: Path) -> None:
    try:
        done = launch(tmp_path / "r", ascend_home, "/no/such/command")
    finally:
        cleanup(tmp_path / "r")
    assert done.returncode == EXIT_CANNOT_ENTER
    assert done.stderr == Mentions("/no/such/command", "No such file")


def test_a_strangers_shared_memory_is_refused(tmp_path: Path, ascend_home: Path) -> None:
    """Its name can be guessed: a symbolic link there must not be followed."""
    root = tmp_path / "r"
    shm = shm_dir_for(root)
    shm.symlink_to(tmp_path)
    try:
        done = launch(root, ascend_home, "true")
        cleanup(root)
        assert shm.is_symlink()
    finally:
        shm.unlink()
    assert done.returncode == EXIT_CANNOT_ENTER
    assert done.stderr == Mentions("directory", "user or root")


def test_cleanup_of_nothing_is_fine(tmp_path: Path) -> None:
    cleanup(tmp_path / "never used")


def test_the_memory_of_a_cluster_goes_with_its_last_host(tmp_path):
    (tmp_path / "driver").mkdir()
    (tmp_path / "driver" / "version.info").touch()
    a, b, stranger = roots = [tmp_path / name for name in ("a", "b", "stranger")]
    for root, cluster in zip(roots, ("one", "one", "another"), strict=True):
        share_memory(root, f"{cluster}-{tmp_path}")
        prepare(root, tmp_path)
    assert shm_dir_for(a) == shm_dir_for(b) != shm_dir_for(stranger)
    cleanup(a)
    cleanup(stranger)
    assert shm_dir_for(b).exists()
    cleanup(b)
    assert not any(shm_dir_for(root).exists() for root in roots)


def test_roots_of_one_pool_share_memory_and_nothing_else(tmp_path):
    owner, other = tmp_path / "owner", tmp_path / "other"
    owner.mkdir()
    other.mkdir()
    (other / "memory-of").symlink_to(owner)
    assert shm_dir_for(other) == shm_dir_for(owner)
    shm_dir_for(owner).mkdir()
    cleanup(other)
    assert shm_dir_for(owner).exists(), "only its owner removes it"
    cleanup(owner)
    assert not shm_dir_for(owner).exists()
