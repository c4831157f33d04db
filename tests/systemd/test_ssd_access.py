"""Under a real systemd, a unit's user can open the unit's own disk and no other, from the host's mount namespace."""

import os
import sys
from pathlib import Path

import pytest

from tests.support.guest import CannotBootError, booted
from tests.support.private_dev import private_dev

pytestmark = [pytest.mark.release, pytest.mark.root, pytest.mark.timeout(600)]
WRITE_AS_UNIT = """
import asyncio, os, pathlib, sys
from kvtierd.plan.model import UnitSpec
from kvtierd.units.systemd.backend import SystemdBackend

async def main(own, other):
    backend = SystemdBackend(pathlib.Path("/run/ssd-test"))
    for name, (target, disks) in enumerate([(own, [own]), (other, [own]), (own, [])]):
        script = '[ "$(readlink /proc/self/ns/mnt)" = "$1" ] || exit 9; dd if=/dev/zero "of=$0" count=1'
        argv = ["/bin/sh", "-c", script, target, os.readlink("/proc/1/ns/mnt")]
        await backend.start(UnitSpec(id=f"kvtier-pool-{name}", kind="pool", name="x", argv=argv, user="nobody", disks=disks))
        while any(p.running for p in await backend.list()):
            await asyncio.sleep(0.1)
    print(*(p.exit.code for p in sorted(await backend.list(), key=lambda p: p.unit_id)))
    await backend.close()

asyncio.run(main(*sys.argv[1:]))
"""


def test_a_user_gets_exactly_its_disk(tmp_path):
    try:
        with booted("ssd") as guest, private_dev(tmp_path) as dev:
            disks = [dev.attach(), dev.attach()]
            for disk in disks:  # the guest's /dev has no others
                number = Path(disk).stat().st_rdev
                guest.run("mknod", "-m660", disk, "b", str(os.major(number)), str(os.minor(number)))
                guest.run("chgrp", "disk", disk)
            assert guest.run(sys.executable, "-c", WRITE_AS_UNIT, *disks).stdout.split() == ["0", "1", "1"]
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")
