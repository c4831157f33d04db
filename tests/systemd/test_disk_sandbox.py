"""What the daemon can do with a disk from inside the sandbox of kvtierd.service.

The guest enforces capabilities, mounts and system call filters, but not DevicePolicy.
"""

import json
import os
import sys
from pathlib import Path

import pytest

from tests.support.guest import ROOT, CannotBootError, booted, runs_the_checkout
from tests.support.private_dev import private_dev, run

pytestmark = pytest.mark.release
PROBE = """
import asyncio, json, sys
from kvtierd.pool.ssd import smart
from kvtierd.host import disks, view
host, path = view.HostView(), sys.argv[1]
disk = asyncio.run(disks.inspect_disk(host, path, "/var/lib/kvtierd"))
health = asyncio.run(smart.read_health(host, path))
print(json.dumps([disk.problem or disk.holds, health.problem or health.passed]))
"""
# A loop device has no SMART. This stand-in answers only with the rights that the real program needs.
SMARTCTL = f"""#!/bin/sh
for disk; do :; done
grep -q 'CapEff:.*220002' /proc/self/status && : <"$disk" && cat {ROOT}/tests/fixtures/smartctl/nvme.json
"""


@pytest.fixture
def guest():
    try:
        with booted("disks") as made:
            yield made
    except CannotBootError as error:
        pytest.skip(str(error))


@runs_the_checkout
def test_the_daemon_reads_content_and_health(guest, tmp_path):
    lines = (ROOT / "systemd/kvtierd.service").read_text().splitlines()
    sandbox = lines[lines.index("NoNewPrivileges=yes") : lines.index("[Install]")]
    properties = [f"--property={line}" for line in sandbox if line and not line.startswith("#")]
    (guest.shared / "smartctl").write_text(SMARTCTL)
    guest.run("install", "/mnt/smartctl", "/usr/sbin/smartctl")
    with private_dev(tmp_path) as dev:
        path = dev.attach()
        run("mkfs.ext4", "-q", path)
        number = Path(path).stat().st_rdev
        guest.run("mknod", path, "b", str(os.major(number)), str(os.minor(number)))
        done = guest.run("systemd-run", "--pipe", "--wait", *properties, sys.executable, "-c", PROBE, path)
    assert json.loads(done.stdout) == [["ext4 file system"], True]
