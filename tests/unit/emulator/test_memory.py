"""Where the pool's files go."""

import concurrent.futures
import os
import shutil

import pytest

from kvtierd.emulator import memory
from kvtierd.emulator.memory import cleanup, make_memory, room_outside_shm_bytes, share_memory, shm_dir_for

MIB = 1024**2
GIB = 1024**3


@pytest.fixture
def free(tmp_path, monkeypatch):
    """The free bytes of the test's own directories, by name: those of a default container."""
    sizes = {"shm": 64 * MIB, "root": 50 * GIB, "other": 50 * GIB, "cache": 90 * GIB}
    for name in sizes:
        (tmp_path / name).mkdir()
    monkeypatch.setattr(memory, "SHM", tmp_path / "shm")
    monkeypatch.setattr(memory, "_free_bytes", lambda directory: sizes[directory.name])
    return sizes


def make(root):
    """Returns the name of the directory that the memory went to."""
    make_memory(root, root.with_name("cache"))
    return shm_dir_for(root).resolve(strict=True).parent.name


@pytest.mark.parametrize(
    ("changes", "place"),
    [
        ({"shm": 4 * GIB}, "shm"),
        ({}, "root"),
        ({"root": 100 * MIB}, "cache"),
        ({"shm": GIB, "root": 100 * MIB, "cache": 0}, "shm"),
    ],
)
def test_they_go_where_there_is_room_and_are_removed_from_there(tmp_path, free, changes, place):
    free.update(changes)
    root = tmp_path / "root"
    expected_bytes = None if place == "shm" else free[place]
    assert room_outside_shm_bytes(root, tmp_path / "cache") == expected_bytes
    assert make(root) == place
    assert room_outside_shm_bytes(root, tmp_path / "cache") == expected_bytes
    (shm_dir_for(root) / "pool").touch()
    cleanup(root)
    assert list(tmp_path.glob("*/*")) == []


def test_the_memory_of_running_units_stays_where_it_is(tmp_path, free):
    shm_dir_for(tmp_path / "root").mkdir()
    assert make(tmp_path / "root") == "shm"


def test_what_the_pool_has_written_counts_as_its_room(tmp_path, free):
    root = tmp_path / "root"
    make(root)
    with (shm_dir_for(root) / "pool").open("wb", buffering=0) as file:
        file.write(os.urandom(MIB))
        os.fsync(file)
    assert room_outside_shm_bytes(root, tmp_path / "cache") > free["root"]


def test_hosts_that_start_together_share_one_place_that_outlives_either(tmp_path, free):
    roots = [tmp_path / "root", tmp_path / "other"]
    for root in roots:
        share_memory(root, "cluster")
    with concurrent.futures.ThreadPoolExecutor(8) as threads:
        assert set(threads.map(make, roots * 4)) == {"cache"}
    (directory,) = (tmp_path / "cache").iterdir()
    cleanup(roots[0])
    shutil.rmtree(roots[0])
    assert directory.is_dir()
    cleanup(roots[1])
    assert not directory.exists()


def test_a_root_that_was_deleted_by_hand_works_again(tmp_path, free):
    make(tmp_path / "root")
    shutil.rmtree(tmp_path / "root")
    assert make(tmp_path / "root") == "root"


def test_a_host_that_has_joined_a_cluster_leaves_neither_memory(tmp_path, free):
    root = tmp_path / "root"
    make(root)
    share_memory(root, "cluster")
    make(root)
    assert len(list((tmp_path / "shm").iterdir())) == 2
    cleanup(root)
    assert list(tmp_path.glob("*/kvtierd-emulation-*")) == []
