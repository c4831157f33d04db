"""Makes an interpreter that has one release of MemCache."""

import shutil

import pytest

from tests.support import stand_in_torch
from tests.support.interpreters import memcache_python_with
from tests.versions.wheels import IMPORTS_TORCH, directory_of


def interpreter(version, directory):
    """An environment with this release in front of the packages that the tests run with."""
    wheels = directory_of(version)
    if not wheels.is_dir():
        pytest.skip(f"MemCache {version} is not installed: make test-memcache-versions does it")
    python = memcache_python_with(directory, wheels)
    if version in IMPORTS_TORCH:
        (packages,) = directory.glob("lib/*/site-packages")
        shutil.copy(stand_in_torch.__file__, packages / "torch.py")
    return python
