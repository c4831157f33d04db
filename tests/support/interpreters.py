"""MemCache's interpreter, and environments that are derived from it or from the tests' own."""

import importlib.metadata
import subprocess
import sysconfig
import venv
from pathlib import Path

from kvtierd.base import memcache_home

MEMCACHE_PYTHON = memcache_home.PYTHON


def memcache_distribution(name):
    (found,) = importlib.metadata.distributions(name=name, path=[str(memcache_home.SITE_PACKAGES)])
    return found


def site_of(environment):
    (site,) = Path(environment).glob("lib/python*/site-packages")
    return site


def empty_memcache_python(directory):
    """Makes an environment on MemCache's version of Python, in place of any other, and returns its interpreter."""
    command = [MEMCACHE_PYTHON, "-m", "venv", "--clear", "--without-pip", directory]
    subprocess.run(command, check=True, timeout=60)
    return Path(directory, "bin/python")


def memcache_python_with(directory, *front):
    """Makes an interpreter like MemCache's, which finds the packages in the directories ``front`` first."""
    python = empty_memcache_python(directory)
    write_paths(directory, *front, memcache_home.SITE_PACKAGES)
    return python


def own_python_with(directory, *front, memcache=memcache_home.HOME):
    """Makes an interpreter like the tests' own, which finds the packages in the directories ``front`` first.

    ``memcache`` is the environment in which its kvtierd runs MemCache.
    """
    venv.create(directory, symlinks=True, clear=True)
    write_paths(directory, *front)
    ours = sysconfig.get_path("purelib")
    (site_of(directory) / "the-tests.pth").write_text(f"import site; site.addsitedir({ours!r})\n")
    Path(directory, memcache_home.DIRECTORY_NAME).symlink_to(memcache)
    return Path(directory, "bin/python")


def write_paths(environment, *directories):
    (site_of(environment) / "paths.pth").write_text("".join(f"{each}\n" for each in directories))
