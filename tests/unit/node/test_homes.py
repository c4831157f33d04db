"""The homes of units: made before a start, and bounded without loss of weights or of files in use."""

import os
import stat

import pytest

from kvtierd.node.homes import home_logs, prepare_home, trim_logs
from kvtierd.plan.model import UnitSpec

UNIT = UnitSpec(id="kvtier-engine-e", kind="engine", name="e", argv=("x",))


@pytest.fixture
def home(tmp_path):
    prepare_home(str(tmp_path), UNIT)
    return tmp_path / "homes" / UNIT.id


def write(path, size_bytes=100, written_at=1000):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"x" * size_bytes)
    os.utime(path, (written_at, written_at))
    return path


def test_a_home_is_private_and_keeps_its_caches_over_a_start(tmp_path, home):
    kernel = write(home / "kernel_meta/a.o")
    prepare_home(str(tmp_path), UNIT, max_cache_bytes=100)
    assert kernel.exists()
    assert stat.S_IMODE(home.stat().st_mode) == 0o700


def test_caches_that_are_too_large_go_as_a_whole_and_weights_stay(tmp_path, home):
    caches = [write(home / name) for name in (".triton/cache/a/b.so", ".cache/vllm/torch_compile_cache/c")]
    weights = [write(home / name, 1000) for name in (".cache/huggingface/hub/w", ".cache/vllm/assets/w", "w")]
    prepare_home(str(tmp_path), UNIT, max_cache_bytes=150)
    assert not any(path.exists() for path in caches)
    assert all(path.exists() for path in weights)


def test_the_oldest_logs_go_but_not_one_that_is_open(tmp_path, home):
    logs = [write(home / f"ascend/log/run/plog/plog-{n}.log", written_at=n) for n in range(4)]
    with logs[0].open("ab"):
        trim_logs(str(tmp_path), max_bytes=200)
    assert sorted(home_logs(str(tmp_path))) == [logs[0], logs[3]]


@pytest.mark.parametrize(
    ("link", "file"),
    [("ascend", "log/a.log"), ("extra-info", "a.log"), (".cache", "sglang/a"), ("kernel_meta", "a")],
)
def test_nothing_behind_a_link_is_deleted(tmp_path, home, link, file):
    other = write(tmp_path / "elsewhere" / file)
    (home / link).symlink_to(tmp_path / "elsewhere")
    write(home / ".triton/a")
    trim_logs(str(tmp_path), max_bytes=0)
    prepare_home(str(tmp_path), UNIT, max_cache_bytes=0)
    assert other.exists()
    assert not (home / ".triton").exists()


@pytest.mark.parametrize("name", ["extra-info", "ascend", "ascend/log/run", "kernel_meta", ".triton/cache"])
@pytest.mark.parametrize("linked", [False, True])
def test_a_pipe_is_never_opened(tmp_path, home, monkeypatch, name, linked):
    write(home / ".triton/a")
    (home / name).parent.mkdir(parents=True, exist_ok=True)
    os.mkfifo(home / ("pipe" if linked else name))
    if linked:
        (home / name).symlink_to(home / "pipe")
    would_block = []
    real_open = os.open

    def open_without_blocking(path, flags, *args, **kwargs):
        descriptor = real_open(path, flags | os.O_NONBLOCK, *args, **kwargs)
        if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            would_block.append(path)
        return descriptor

    monkeypatch.setattr(os, "open", open_without_blocking)
    os.close(os.open(home / name, os.O_RDONLY))  # the control: an open that does not ask for a directory
    assert would_block.pop() == home / name

    trim_logs(str(tmp_path), max_bytes=0)
    assert home_logs(str(tmp_path)) == []
    prepare_home(str(tmp_path), UNIT, max_cache_bytes=0)
    assert would_block == []
    assert not (home / ".triton").exists()
