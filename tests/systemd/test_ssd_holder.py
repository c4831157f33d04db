"""The SSD tier as deployed: kvtierd.service with its sandbox, and UBS IO in a holder that is not root."""

import json
import os
import re
import sys
from pathlib import Path

import pytest

from kvtierd.node.planning.inputs import emulator_cache_directory
from kvtierd.quantities import GIB
from tests.support.guest import ROOT, CannotBootError, booted, runs_the_checkout
from tests.support.private_dev import private_dev

pytestmark = [pytest.mark.release, pytest.mark.real, pytest.mark.root, pytest.mark.timeout(900)]
USER = "kvtier-engine"
SETTINGS = """
[node]
series = "emulated"
[pool]
dram = "8MiB"
host_reserve = "1GiB"
ssd = ["{disk}"]
ssd_memory = "5GiB"
[meta]
user = "{user}"
[[engine]]
name = "ref"
plugin = "refengine"
model = "refengine"
user = "{user}"
port = 8113
args = {{ preset = "tiny", l1 = "640KiB" }}
"""
# What the packages do, from the checkout. Its interpreter may be in root's home.
INSTALL = """
chmod 755 /root
systemd-sysusers "$1/kvtierd.sysusers"
systemd-tmpfiles --create "$1/kvtierd.tmpfiles"
cp "$1/kvtierd.service" "$1/kvtierd.slice" /etc/systemd/system/
install -Dm644 -t /etc/kvtierd /mnt/kvtierd.toml
ln -s "$2/kvtierd" /usr/sbin/
ln -s "$2/kvtierctl" /usr/bin/
mkdir -p /var/cache/kvtierd
cp -a "$3" /var/cache/kvtierd/
"""
# Asks for more KV than the DRAM holds, then for the first prompt again.
CLIENT = """
import asyncio, os, sys
from kvtierd.memcache.rest import MetaClient
from kvtierd.tools.load.stream import complete
prompts = [os.urandom(250).hex() for _ in range(60)]
cold, *_, warm = (complete("127.0.0.1", 8113, model="refengine", prompt=p, max_tokens=2) for p in prompts + prompts[:1])
assert warm.text == cold.text and warm.usage["kvtier"]["l3_tokens"], warm
print(asyncio.run(MetaClient(sys.argv[1]).metrics_text()))
"""


@pytest.fixture
def guest():
    try:
        with booted("holder") as made:
            yield made
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")


@pytest.fixture
def disk(guest, tmp_path):
    with private_dev(tmp_path) as dev:
        path = dev.attach(GIB)
        number = Path(path).stat().st_rdev
        guest.run("mknod", "-m600", path, "b", str(os.major(number)), str(os.minor(number)))
        yield path
        print(guest.run("kvtierctl", "status", check=False).stdout)
        print(guest.run("journalctl", "-ocat", "-n30", "-ukvtierd", "-ukvtier-pool-0").stdout)
        guest.stop()


@runs_the_checkout
def test_a_holder_that_is_not_root_serves_from_its_disk(guest, disk):
    (guest.shared / "kvtierd.toml").write_text(SETTINGS.format(disk=disk, user=USER))
    sources = ROOT / "systemd", Path(sys.executable).parent, emulator_cache_directory()
    guest.run("sh", "-ec", INSTALL, "install", *map(str, sources))
    guest.run("kvtierctl", "ssd", "prepare", disk, "--yes")
    url = json.loads(guest.run("kvtierctl", "plan", "--json").stdout)["meta"]["metrics_url"]
    guest.run("systemctl", "start", "kvtierd")

    def ssd_hits():
        guest.run("kvtierctl", "apply", "--wait", timeout=240)
        metrics = guest.run(sys.executable, "-c", CLIENT, url, timeout=180).stdout
        return int(re.search(r"^memcache_get_hits_ssd_total (\d+)", metrics, re.MULTILINE)[1])

    hits = ssd_hits()
    assert hits > 0
    pid = guest.run("systemctl", "show", "-PMainPID", "kvtier-pool-0").stdout.strip()
    assert guest.run("stat", "-c%U", f"/proc/{pid}", disk).stdout.split() == [USER, "root"]
    guest.run("kvtierctl", "purge", "--yes")
    guest.run("kvtierctl", "restart", "pool-0", timeout=240)
    assert ssd_hits() > hits
    # This stands for /var/log/ubsio, which the user could not create outside the emulation.
    assert not guest.run("ls", "-A", "/run/kvtierd/emulation/log/ubsio").stdout
    guest.run("kvtierctl", "stop", "pool-0")
    assert guest.run("find", "/dev", "-type", "b").stdout.split() == [disk]
