"""Keeps a test host up for trying things by hand, with this checkout's code on it.

    python tests/host/by_hand.py DIRECTORY [--series A3] [--client podman] [--release COMMIT]

DIRECTORY/run COMMAND runs a command inside, and DIRECTORY/update installs the checkout's code again. The usual
settings are written, and the daemon is not started. SIGTERM or Ctrl-C ends it and leaves nothing.
"""

import argparse
import os
import shlex
import shutil
import signal
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path.append(str(TESTS.parent / "packaging"))  # for kvpack

from kvpack.contents import SYSTEMD_FILES  # noqa: E402
from kvpack.environments import KVTIERD  # noqa: E402

from tests.host.engine_image import write  # noqa: E402
from tests.host.npu_host import SETTINGS, npu_host  # noqa: E402
from tests.support.packages import checkout_release, released  # noqa: E402

SOURCES = [TESTS.parent / "kvtierd", TESTS.parent / "plugins/kvtierd-vllm/src/kvtierd_vllm"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--series", choices=["A2", "A3"], default="A2")
    parser.add_argument("--client", choices=["docker", "podman"], default="docker")
    parser.add_argument("--release", metavar="VERSION")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    given.directory.mkdir()
    try:
        with npu_host("by-hand", None, given.series, given.client) as host:
            host.install(released(given.release) if given.release else checkout_release())
            host.write("/etc/kvtierd/kvtierd.toml", SETTINGS)
            write(given.directory, "run", f'#!/bin/sh\nexec {shlex.join(host.argv())} "$@"\n', 0o755)
            write(given.directory, "update", f"#!/bin/sh\nexec {shlex.join(host.argv(*_update()))}\n", 0o755)
            print(f"up; end it with: kill {os.getpid()}", flush=True)
            signal.pause()
    finally:
        shutil.rmtree(given.directory)


def _update() -> list[str]:
    """A command that copies the checkout, which the guest sees, over what is installed."""
    copies = [["cp", "-a", str(source), f"/{KVTIERD.site}"] for source in SOURCES]
    copies += [
        ["cp", str(TESTS.parent / "systemd" / file), f"/{target}"] for file, target in SYSTEMD_FILES.items()
    ]
    removals = [["rm", "-r", f"/{KVTIERD.site}/{source.name}"] for source in SOURCES]
    return ["sh", "-ec", "\n".join(map(shlex.join, [*removals, *copies, ["systemctl", "daemon-reload"]]))]


if __name__ == "__main__":
    main()
