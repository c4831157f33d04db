"""kvtierctl ssd and the refusal of disks, on loop devices in a private /dev."""

import asyncio
import json
import os
import shlex
import stat
from pathlib import Path

import pytest

from kvtierd.cli import main
from kvtierd.doctor.context import build_context
from kvtierd.doctor.groups import disk as disk_checks
from kvtierd.host import disks
from kvtierd.host.disk_ledger import DiskLedger
from kvtierd.host.view import HostView
from kvtierd.plan.pool.disks import why_not_usable
from kvtierd.plugins import load_plugins
from tests.support.private_dev import private_dev, run

pytestmark = pytest.mark.root
VIEW = HostView()
DOS_TABLE = bytes.fromhex("00000000 83000000 00080000 00800000").ljust(64, b"\0") + b"\x55\xaa"


def write(path, offset, data):
    with open(path, "r+b", buffering=0) as stream:
        os.pwrite(stream.fileno(), data, offset)
        os.fsync(stream)


FORMATS = {
    "ext4": lambda path: run("mkfs.ext4", "-q", path),
    "swap": lambda path: run("mkswap", path),
    "dos": lambda path: write(path, 446, DOS_TABLE),
    "crypto_LUKS": lambda path: write(path, 0, b"LUKS\xba\xbe\0\1"),
    # Metadata 0.90, at the end of the disk.
    "linux_raid_member": lambda path: write(path, 2**26 - 2**16, bytes.fromhex("fc4e2ba9 00000000 5a000000")),
}


@pytest.fixture
def dev(tmp_path):
    with private_dev(tmp_path) as made:
        assert not [node for node in Path("/dev").iterdir() if stat.S_ISBLK(node.lstat().st_mode)]
        yield made


class Operator:
    def __init__(self, directory, capsys):
        self.state, self._file, self._capsys = directory / "state", directory / "k.toml", capsys
        self.configure()

    def configure(self, *names):
        self._file.write_text(
            f'[node]\nseries = "emulated"\n[paths]\nstate = "{self.state}"\n'
            f'[pool]\ndram = "64MiB"\nssd = {json.dumps(names)}\n'
        )

    def ask(self, *words):
        with pytest.raises(SystemExit) as ended:
            main([*words, "--settings", str(self._file), "--json"])
        return ended.value.code, json.loads(self._capsys.readouterr().out)

    def ssd(self, *words):
        status, answer = self.ask("ssd", *words)
        return answer["error"]["code"] if status else "ok"

    def inspect(self, name):
        return asyncio.run(disks.inspect_disk(VIEW, name, str(self.state)))

    def verdict(self, name):
        refused = why_not_usable(self.inspect(name))
        return refused.stable_code if refused else "ok"


@pytest.fixture
def op(dev, tmp_path, capsys):
    return Operator(tmp_path, capsys)


@pytest.mark.parametrize("kind", FORMATS)
def test_content_is_named_and_erased_only_with_yes(dev, op, kind):
    path = dev.attach()
    FORMATS[kind](path)
    written = disks.written_bytes(VIEW, path)
    assert op.verdict(path) == "ssd.not-empty"
    error = op.ask("ssd", "prepare", path)[1]["error"]
    assert error["code"] == "ssd.not-confirmed"
    assert kind in error["why"]
    assert disks.written_bytes(VIEW, path) == written
    assert not op.state.exists()
    assert op.ssd("prepare", path, "--yes") == op.verdict(path) == "ok"
    assert disks.written_bytes(VIEW, path) > written
    FORMATS[kind](path)
    assert op.verdict(path) == "ssd.not-empty"


def test_the_printed_command_erases_only_the_disk_that_was_shown(dev, op):
    path = dev.attach()
    _, _, *command = shlex.split(op.ask("ssd", "prepare", path)[1]["error"]["hint"])
    shown = dev.detach(path)
    dev.attach(path=path)
    written = disks.written_bytes(VIEW, path)
    assert op.ssd(*command) == "ssd.other-disk"
    assert disks.written_bytes(VIEW, path) == written
    dev.detach(path)
    dev.attach(file=shown, path=path)
    assert op.ssd(*command) == "ok"


@pytest.mark.parametrize("through_partition", [False, True])
def test_a_disk_in_use_is_never_prepared(dev, op, tmp_path, through_partition):
    path = used = dev.attach()
    if through_partition:
        FORMATS["dos"](path)
        used = dev.add_partition(path, 2048, 32768)
    FORMATS["ext4"](used)
    (mount := tmp_path / "my data").mkdir()
    run("mount", used, mount)
    try:
        assert op.inspect(path).used_by == (f"mounted at {mount}",)
        assert op.ssd("prepare", path, "--yes") == "ssd.in-use"
    finally:
        run("umount", mount)
    with open(os.open(used, os.O_RDONLY | os.O_EXCL), "rb"):
        assert op.verdict(path) == op.ssd("prepare", path, "--yes") == "ssd.in-use"
    with open(used, "rb"):
        assert op.ssd("prepare", path, "--yes") == "ssd.in-use"
    stacked = dev.attach(file=Path(used))
    assert op.ssd("prepare", path, "--yes") == "ssd.in-use"
    dev.detach(stacked)
    assert "ext4" in op.inspect(path).holds[-1]
    assert op.ssd("prepare", path, "--yes") == op.verdict(path) == "ok"


def test_a_prepared_partition_leaves_the_rest_alone(dev, op):
    path = dev.attach()
    FORMATS["dos"](path)
    part = dev.add_partition(path, 2048, 32768)
    with open(path, "rb"):
        assert op.ssd("prepare", part, "--yes") == "ssd.in-use"
    assert op.ssd("prepare", part, "--yes") == op.verdict(part) == "ok"
    assert op.inspect(path).holds == ("dos partition table", f"partition {part}")
    run("resizepart", path, 1, 65536)
    assert op.verdict(part) == "ssd.not-prepared"


def test_ownership_follows_the_disk_and_not_its_name(dev, op):
    first = dev.attach()
    Path("/dev/by-id").symlink_to(first)
    assert op.ssd("prepare", "/dev/by-id", "--yes") == op.verdict(first) == "ok"
    identity = op.inspect(first).identity
    second = dev.attach(file=dev.detach(first))
    dev.attach(path=first)
    op.configure(first)
    status, answer = op.ask("ssd", "list")
    assert status == 1
    assert [(d["path"], d["ours"]) for d in answer["disks"]] == [(first, False), (second, True)]
    assert [op.verdict(p) for p in (first, second)] == ["ssd.not-prepared", "ok"]
    assert [disks.is_same_disk(VIEW, p, identity) for p in (first, second)] == [False, True]
    dev.resize(second, 0)
    assert not disks.is_same_disk(VIEW, second, identity)
    assert op.ask("ssd", "list")[1]["disks"][1]["identity"] == identity
    assert op.ssd("release", identity) == "ok"


def test_the_pool_keeps_a_disk_until_it_has_let_go(dev, op):
    path = dev.attach()
    op.ssd("prepare", path, "--yes")
    with open(path, "r+b"):
        assert op.verdict(path) == "ok"
        assert op.ssd("release", path) == "ssd.in-use"
    op.configure(path)
    assert op.ssd("release", path) == "ssd.in-use"
    op.configure()
    assert op.ssd("release", path) == "ok"
    assert op.verdict(path) == op.ssd("release", path) == "ssd.not-prepared"


def test_what_cannot_be_prepared(dev, op):
    path = dev.attach()
    for name in ("/dev/absent", "/dev/null", "", str(dev.files[path])):
        assert op.ssd("prepare", name, "--yes") == "ssd.missing"
    with DiskLedger(str(op.state)).locked():
        assert op.ssd("prepare", path, "--yes") == "ssd.busy"
    twin = dev.attach(file=dev.files[path])
    assert op.ssd("prepare", path, "--yes") == "ssd.no-identity"
    dev.detach(twin)
    run("blockdev", "--setro", path)
    assert op.ssd("prepare", path, "--yes") == "ssd.read-only"


def test_a_damaged_ledger_owns_nothing(dev, op):
    path = dev.attach()
    op.ssd("prepare", path, "--yes")
    (op.state / "disks.json").write_text('{"disks": 1}')
    assert op.verdict(path) == "ssd.not-prepared"
    assert op.ssd("prepare", path, "--yes") == op.verdict(path) == "ok"
    assert list(op.state.glob("disks.json.damaged-*"))


def test_another_user_learns_the_size_and_that_root_is_needed(dev, op):
    path = dev.attach()
    op.ssd("prepare", path, "--yes")
    os.seteuid(65534)
    try:
        disk = op.inspect(path)
    finally:
        os.seteuid(0)
    assert (disk.size_bytes, why_not_usable(disk).stable_code) == (2**26, "ssd.needs-root")


def test_the_doctor_gives_the_same_verdict(dev, op):
    def severity():
        context = build_context(load_plugins(), settings_file=op.state.with_name("k.toml"))
        return asyncio.run(disk_checks.check_ssd_disks(context)).severity

    path = dev.attach()
    op.configure(path)
    assert severity() == "fail"
    op.ssd("prepare", path, "--yes")
    for rotational, expected in (("1", "warn"), ("0", "ok")):
        Path(f"/sys/block/{Path(path).name}/queue/rotational").write_text(rotational)
        assert severity() == expected
