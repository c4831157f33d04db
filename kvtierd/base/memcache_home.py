"""Says where MemCache's own environment is. Its wheels end at an older Python than kvtierd's."""

import shlex
import sys
from pathlib import Path
from typing import Final

from kvtierd.base.extras import is_packaged, package_hint

PYTHON_VERSION: Final = "3.13"  # the newest for which MemCache has wheels
DIRECTORY_NAME: Final = "memcache"  # in kvtierd's environment
HOME: Final = Path(sys.prefix, DIRECTORY_NAME)
PYTHON: Final = str(HOME / "bin" / "python")
SITE_PACKAGES: Final = HOME / "lib" / f"python{PYTHON_VERSION}" / "site-packages"


def default_python(*, has_pool: bool = True) -> str:
    """Returns the default of ``[meta] python``: MemCache's environment; kvtierd's own if that is unneeded or missing."""
    return PYTHON if has_pool and Path(PYTHON).exists() else sys.executable


def is_own_python(program: str) -> bool:
    """Returns whether this interpreter is part of kvtierd's installation."""
    return program in {sys.executable, PYTHON}


def install_hint() -> str:
    """Returns the advice by which MemCache's environment is made or mended."""
    if is_packaged():
        return package_hint("memcache", "reinstall" if HOME.exists() else "install")
    return f"run: {shlex.join([sys.executable, '-P', '-m', 'kvtierd.memcache.install'])}"
