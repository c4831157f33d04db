"""The releases' own code, from the history."""

import hashlib
import os
import re
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

import pytest

from kvtierd.base.releases import PREVIOUS_RELEASE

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
DROPPED_LIBRARIES = "dropped-libraries"  # a link in a release's source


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


def unpack_with_gateway(version: str, directory: Path) -> Path:
    """As ``unpack``, and adds the libraries that only the release's lock has, such as the SMG of 0.7.0's gateway.

    The first call on a machine downloads them.
    """
    source = unpack(version, directory)
    argv = ["git", "-C", str(CHECKOUT), "show", f"{RELEASES.get(version, version)}:{LOCK}"]
    theirs = _read_lock(subprocess.check_output(argv, text=True))
    ours = _read_lock((CHECKOUT / LOCK).read_text())
    if dropped := "".join(entry for name, entry in theirs.items() if name not in ours):
        (source / DROPPED_LIBRARIES).symlink_to(_fetch_libraries(dropped))
    return source


def _read_lock(text: str) -> dict[str, str]:
    """Returns each library's entries, with their hashes."""
    entries: dict[str, str] = {}
    for entry in re.finditer(r"^([\w.-]+)==.*\n(?: .*\n)*", text, re.MULTILINE):
        entries[entry[1]] = entries.get(entry[1], "") + entry[0]
    return entries


def _fetch_libraries(lock: str) -> Path:
    """Returns the cached directory with these libraries. It appears whole or not at all."""
    digest = hashlib.sha256(lock.encode()).hexdigest()[:16]
    cached = LIBRARIES_CACHE / f"{digest}-{sysconfig.get_config_var('SOABI')}"
    if cached.is_dir():
        return cached
    LIBRARIES_CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=LIBRARIES_CACHE) as partial:
        requirements = Path(partial, LOCK)
        requirements.write_text(lock)
        target = Path(partial, "libraries")
        installer = [sys.executable, "-I", CHECKOUT / "packaging" / "install.py"]
        options = ["--quiet", "--require-hashes", "--target", target, "-r", requirements]
        subprocess.run([*installer, *options], check=True, timeout=500)
        try:
            target.rename(cached)
        except OSError:
            if not cached.is_dir():  # otherwise another test was faster
                raise
    return cached


def install(source, environment):
    """Makes this interpreter import kvtierd and its plugins from ``source``, and the libraries from ours."""
    if not environment.exists():
        venv.create(environment, symlinks=True)
    (site,) = environment.glob("lib/python*/site-packages")
    paths = [
        source,
        *source.glob("plugins/*/src"),
        sysconfig.get_path("purelib"),
        *source.glob(DROPPED_LIBRARIES),
    ]
    (site / "kvtierd.pth").write_text("".join(f"{path}\n" for path in paths))
    return str(environment / "bin" / "python")


def build_driver(version, cache):
    """Builds a release's emulated driver in ``cache``. It looks for it under a hash of its own source."""
    code = (
        "import pathlib, sys, kvtierd.emulator.build as build; build.ensure_driver(pathlib.Path(sys.argv[1]))"
    )
    with tempfile.TemporaryDirectory() as directory:
        source = unpack(version, Path(directory, "source"))
        subprocess.run([sys.executable, "-c", code, cache], cwd=source, check=True, timeout=120)
