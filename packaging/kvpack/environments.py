"""The two Python environments of the packages."""

import dataclasses
import sys

from kvtierd.base import memcache_home
from kvtierd.base.extras import PACKAGE_PREFIX


@dataclasses.dataclass(frozen=True, slots=True)
class Environment:
    """A virtual environment that carries its Python.

    Attributes:
        prefix: Its path on a host.
        x_y: The version of its Python.
        compiler: An interpreter of that version on the building machine, for the byte code.
        feature: What its package provides, and packages that install into it depend on.
    """

    prefix: str
    x_y: str
    compiler: str
    feature: str

    @property
    def home(self) -> str:
        """Its path below a staging root."""
        return self.prefix.lstrip("/")

    @property
    def site(self) -> str:
        return f"{self.home}/lib/python{self.x_y}/site-packages"


_X_Y = f"{sys.version_info.major}.{sys.version_info.minor}"
KVTIERD = Environment(PACKAGE_PREFIX, _X_Y, sys.executable, f"kvtierd-python{_X_Y}")
MEMCACHE = Environment(
    f"{PACKAGE_PREFIX}/{memcache_home.DIRECTORY_NAME}",
    memcache_home.PYTHON_VERSION,
    memcache_home.PYTHON,
    f"kvtierd-memcache-python{memcache_home.PYTHON_VERSION}",
)
