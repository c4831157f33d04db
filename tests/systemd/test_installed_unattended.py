"""From the released .deb to this one and on to the purge, with apt-get and nobody to answer a question."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtierd import __version__
from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.support.guest import INSTALLING, CannotBootError, booted
from tests.support.installed import APT_GET, SETTINGS, Host
from tests.support.packages import released

pytestmark = [pytest.mark.release, pytest.mark.root, pytest.mark.timeout(900)]
# Prints a line at the first token, and the stream's last line at its end.
CLIENT = """
import json, urllib.request
body = {"model": "refengine", "prompt": "tell me more " * 20, "max_tokens": 600, "ignore_eos": True, "stream": True}
request = urllib.request.Request(
    "http://127.0.0.1:8113/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
)
with urllib.request.urlopen(request, timeout=120) as response:
    print(response.readline(), flush=True)
    print(response.read().decode().strip().splitlines()[-1])
"""


@pytest.fixture(scope="module")
def host(dist: Path) -> Iterator[Host]:
    """Runs the released version, which is ``this`` here; ``next`` is the checkout's."""
    try:
        with booted("unattended", extra=INSTALLING) as guest:
            made = Host(guest, (released(), dist))
            made.install("this")
            made.allow_emulation(PREVIOUS_RELEASE)
            made.stand_in_for_hugepages()
            made.type(["$EDITOR /etc/kvtierd/kvtierd.toml", "systemctl enable --now kvtierd"])
            yield made
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")


def test_the_upgrade_from_the_release_keeps_settings_units_and_verbs(host: Host) -> None:
    units, old = host.pids(), host.daemon_pid()
    host.install("next")
    host.until_another_daemon(old, 60)
    assert host.pids() == units
    assert host.run("cat", "/etc/kvtierd/kvtierd.toml") == SETTINGS
    assert host.run("kvtierctl", "--version").split() == ["kvtierctl", __version__]
    request = {"timestamp": 0, "input_length": 1024, "output_length": 1, "hash_ids": [1, 2]}
    (host.guest.shared / "trace.jsonl").write_text(f"{json.dumps(request)}\n" * 2)
    host.run(
        "kvtierctl",
        "size",
        "--trace",
        "/mnt/trace.jsonl",
        "--bytes-per-token",
        "1000",
        "--plot",
        "/mnt/plot.png",
    )


def test_removal_lets_the_engine_finish_before_the_pool_goes(host: Host) -> None:
    argv = host.guest.argv(sys.executable, "-c", CLIENT)
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as client:
        assert client.stdout.readline()
        started = time.monotonic()
        host.run(*APT_GET, "remove", "kvtierd")
        print(f"apt-get remove: {time.monotonic() - started:.1f} s")
        assert client.stdout.read().strip() == "data: [DONE]"
    lines = host.run("journalctl", "--output=json", "_PID=1").splitlines()
    entries = [e for e in map(json.loads, lines) if e.get("UNIT", "").startswith("kvtier-")]
    assert [e["MESSAGE"] for e in entries if "SIGKILL" in e["MESSAGE"] or "timed out" in e["MESSAGE"]] == []
    stops = [e["UNIT"].split("-")[1] for e in entries if e.get("JOB_TYPE") == "stop"]
    assert stops[-8:] == [kind for kind in ("engine", "pool", "meta", "endpoint") for _ in ("begins", "ends")]


def test_a_purge_leaves_no_file_and_no_unit(host: Host) -> None:
    host.run("rm", "-r", "/etc/systemd/system/kvtierd.service.d")  # this test's own
    host.run("sh", "-c", "mkdir -p /etc/kvtierd/conf.d; touch /etc/kvtierd/conf.d/mine.toml")
    host.run(*APT_GET, "purge", "kvtierd", "kvtierd-memcache")
    places = ("/etc", "/usr", "/var", "/run", "/tmp", "/dev/shm")
    names = ".*/[^/]*(kvtier|memfabric|memcache|mmc_)[^/]*"
    found = host.run("find", *places, "-xdev", "-regextype", "egrep", "-regex", names, "-prune", check=False)
    # The checkout and the cache, which the guest sees, may be anywhere.
    mounts = host.run("findmnt", "--list", "--noheadings", "--output=TARGET", "--options=ro").split()
    assert [path for path in found.splitlines() if not any(m.startswith(path) for m in mounts)] == []
    assert host.run("systemctl", "list-units", "--all", "--no-legend", "kvtier*") == ""
