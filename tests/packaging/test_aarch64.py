"""The arm64 packages on an emulated aarch64 machine with Debian's kernel. Run by ``make test-aarch64``."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.packaging.built import deb, needs
from tests.support.debian import SUITE, CannotHaveError, Debian, debian_image

PACKAGES = "linux-image-arm64,dash,coreutils,mount,iproute2,gcc,libc6-dev,libstdc++6,zlib1g"
RESULT_MARK = "the demo ended with"
INIT = f"""#!/bin/sh
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8
mkdir -p /proc /sys /dev /root /run /tmp
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev
mkdir /dev/shm; mount -t tmpfs tmpfs /dev/shm
echo root:x:0:0::/root:/bin/sh >/etc/passwd; echo root:x:0: >/etc/group
ip link set lo up
kvtierctl demo --no-compare --prompts 1 --length 600 --json >/tmp/demo.json
echo "{RESULT_MARK} $?"
cat /tmp/demo.json
echo "{RESULT_MARK}"
sleep 1
"""
# The guest's clock counts instructions, so kvtierd's own deadlines hold however slow the emulation is.
QEMU = (
    "qemu-system-aarch64 -machine virt -cpu neoverse-n1 -m 8G -icount shift=0,sleep=off"
    " -nic none -display none -monitor none -no-reboot"
)


@pytest.mark.timeout(7200)
def test_the_demo_hits(dist: Path, tmp_path: Path) -> None:
    needs("qemu-system-aarch64", "qemu-system-arm")
    needs("cpio", "cpio")
    root, archive, console = tmp_path / "root", tmp_path / "root.cpio", tmp_path / "console"
    root.mkdir()
    try:
        Debian.unpack(debian_image(f"arm64-{SUITE}-1", PACKAGES, architecture="arm64"), root)
    except CannotHaveError as error:
        pytest.skip(str(error))
    for name in ("kvtierd", "kvtierd-memcache", "kvtierd-plugin-refengine"):
        subprocess.run(["dpkg-deb", "--extract", deb(dist, name, "arm64"), root], check=True)
    shutil.rmtree(root / "lib/modules")  # the root is an initramfs, and needs no driver
    (root / "init").write_text(INIT)
    (root / "init").chmod(0o755)
    names = "\0".join(str(path.relative_to(root)) for path in sorted(root.rglob("*")))
    pack = ["cpio", "--create", "--null", "--format=newc", "--quiet", "-O", archive]
    subprocess.run(pack, input=names.encode(), cwd=root, check=True)
    (kernel,) = root.glob("boot/vmlinuz-*")

    boot = ["-kernel", kernel, "-initrd", archive, "-append", "quiet panic=-1", "-serial", f"file:{console}"]
    subprocess.run([*QEMU.split(), *boot], stdin=subprocess.DEVNULL, check=True)
    said = console.read_text(errors="replace")
    assert f"{RESULT_MARK} 0" in said, said
    demo = json.loads(said.split(RESULT_MARK)[1].partition("\n")[2])
    assert demo["same_output"]
    assert max(each["l3_tokens"] for each in demo["passes"]) > 0
