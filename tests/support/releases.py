"""The releases' own code, from the history."""

import subprocess
import sysconfig
import venv
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[2]
RELEASES = {"0.1.0": "d7d3cdf", "0.2.0": "cd3b8ac"}


def unpack(version, directory):
    """Writes a release's source to ``directory``, and returns that."""
    commit = RELEASES[version]
    argv = ["git", "-C", str(CHECKOUT), "archive", commit, "kvtierd", "plugins"]
    archive = subprocess.run(argv, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the released commit {commit} is not in this checkout: git fetch --unshallow")
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory


def install(source, environment):
    """Makes this interpreter import kvtierd and its plugins from ``source``, and the libraries from ours."""
    if not environment.exists():
        venv.create(environment, symlinks=True)
    (site,) = environment.glob("lib/python*/site-packages")
    paths = [source, *source.glob("plugins/*/src"), sysconfig.get_path("purelib")]
    (site / "kvtierd.pth").write_text("".join(f"{path}\n" for path in paths))
    return str(environment / "bin" / "python")
