"""Makes an interpreter that has one release of MemCache."""

import shutil
import site
import venv

import pytest

from tests.support import stand_in_torch
from tests.versions.wheels import IMPORTS_TORCH, directory_of


def interpreter(version, directory):
    """An environment with this release in front of the packages that the tests run with."""
    wheels = directory_of(version)
    if not wheels.is_dir():
        pytest.skip(f"MemCache {version} is not installed: make test-memcache-versions does it")
    python = make_interpreter(wheels, directory)
    if version in IMPORTS_TORCH:
        (packages,) = directory.glob("lib/*/site-packages")
        shutil.copy(stand_in_torch.__file__, packages / "torch.py")
    return python


def make_interpreter(wheels, directory):
    """An environment with the packages in ``wheels`` in front of those that the tests run with."""
    venv.create(directory, symlinks=True)
    (packages,) = directory.glob("lib/*/site-packages")
    ours = site.getsitepackages()[0]
    (packages / "memcache.pth").write_text(f"{wheels}\nimport site; site.addsitedir({ours!r})\n")
    return directory / "bin" / "python"
