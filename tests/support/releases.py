"""The releases' own code, from the history."""

import fcntl
import os
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

import pytest

from kvtierd.base import installer, memcache_home
from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.support.interpreters import (
    MEMCACHE_PYTHON,
    empty_memcache_python,
    own_python_with,
    site_of,
    write_paths,
)

CHECKOUT = Path(__file__).parents[2]
RELEASES = {
    "0.1.0": "d7d3cdf",
    "0.2.0": "cd3b8ac",
    "0.3.0": "8dcd927",
    "0.4.0": "db51fff",
    "0.5.0": "3d34c8b",
    "0.6.0": "19439cf",
    "0.7.0": "f36681c",
}
LAST_RELEASE = list(RELEASES)[-1]
LIVE_UPGRADES = list(RELEASES)[list(RELEASES).index(PREVIOUS_RELEASE) :]  # from the floor on
TOO_OLD_RELEASE = list(RELEASES)[list(RELEASES).index(PREVIOUS_RELEASE) - 1]  # it gets the refusal
BEFORE_0_3 = ("0.1.0", "0.2.0")
BEFORE_0_4 = (*BEFORE_0_3, "0.3.0")
LIBRARIES_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvtierd" / "releases"
LOCK = "requirements.lock"


def unpack(version, directory):
    """Writes the source of a release or commit to ``directory``, and returns that."""
    commit = RELEASES.get(version, version)
    argv = ["git", "-C", str(CHECKOUT), "archive", commit, "kvtierd", "plugins"]
    archive = subprocess.run(argv, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the released commit {commit} is not in this checkout: git fetch --unshallow")
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory


def install(source, environment):
    """Makes or replaces an environment that imports kvtierd and its plugins from ``source``. Returns its interpreter.

    Up to 0.7.0, kvtierd ran in MemCache's interpreter. Such a source gets that Python and 0.7.0's libraries.
    """
    paths = [source, *source.glob("plugins/*/src")]
    if (source / "kvtierd/base/memcache_home.py").exists():
        return str(own_python_with(environment, *paths))
    python = empty_memcache_python(environment)
    write_paths(environment, *paths, _fetch_libraries("0.7.0"))
    for metadata in Path(sysconfig.get_path("purelib")).glob("kvtierd*.dist-info"):  # for the entry points
        (site_of(environment) / metadata.name).symlink_to(metadata)
    return str(python)


def _fetch_libraries(version: str) -> Path:
    """Returns the cached directory with the libraries of a release's lock. The first call downloads them."""
    cached = LIBRARIES_CACHE / f"{RELEASES[version]}-{memcache_home.PYTHON_VERSION}"
    LIBRARIES_CACHE.mkdir(parents=True, exist_ok=True)
    with (LIBRARIES_CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not cached.is_dir():
            with tempfile.TemporaryDirectory(dir=LIBRARIES_CACHE) as partial:
                requirements = Path(partial, LOCK)
                show = ["git", "-C", CHECKOUT, "show", f"{RELEASES[version]}:{LOCK}"]
                requirements.write_bytes(subprocess.check_output(show))
                target = Path(partial, "libraries")
                installer.install(
                    MEMCACHE_PYTHON, ["--require-hashes", f"--target={target}", f"-r{requirements}"]
                )
                target.rename(cached)  # whole or not at all
    return cached


def build_driver(version, cache):
    """Builds a release's emulated driver in ``cache``. It looks for it under a hash of its own source."""
    code = (
        "import pathlib, sys, kvtierd.emulator.build as build; build.ensure_driver(pathlib.Path(sys.argv[1]))"
    )
    with tempfile.TemporaryDirectory() as directory:
        source = unpack(version, Path(directory, "source"))
        subprocess.run([sys.executable, "-c", code, cache], cwd=source, check=True, timeout=120)
