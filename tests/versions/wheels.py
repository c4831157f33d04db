"""Installs the MemCache releases that are tested into the user's cache directory. Run by ``make test-memcache-versions``."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from kvtierd.base import memcache_home

# memcache-hybrid -> memfabric-hybrid
RELEASES = {
    "1.0.0": "1.0.0",
    "1.0.4": "1.0.8",
    "1.1.6": "1.1.6",
    "1.2.0": "1.2.0",
    "1.2.1": "1.2.1",
    "1.3.0": "1.3.0",
}
IMPORTS_TORCH = ("1.1.6", "1.2.0")
# In these releases some joins stall inside MemFabric, also without kvtierd, and more of them on a busy machine.
STALLS_IN_JOINS = ("1.2.0", "1.2.1")
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvtierd" / "memcache"


def directory_of(version: str) -> Path:
    return CACHE / f"{version}-{RELEASES[version]}-{memcache_home.PYTHON_VERSION}"


def pip_install(wheels: Sequence[str], target: Path) -> None:
    pip = [
        sys.executable,
        "-m",
        "pip",
        "--python",
        memcache_home.PYTHON,
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-deps",
    ]
    subprocess.run([*pip, "--only-binary", ":all:", "--target", target, *wheels], check=True, timeout=600)


def install(version: str) -> None:
    """A directory appears whole or not at all, so an interrupted download is made again."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as partial:
        target = Path(partial) / "packages"
        pip_install([f"memcache-hybrid=={version}", f"memfabric-hybrid=={RELEASES[version]}"], target)
        target.rename(directory_of(version))


if __name__ == "__main__":
    for release in RELEASES:
        if not directory_of(release).is_dir():
            print(f"installing MemCache {release} into {directory_of(release)}", flush=True)
            install(release)
