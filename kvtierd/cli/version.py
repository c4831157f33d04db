"""kvtierctl version: print the installed and the running versions."""

import contextlib
import importlib.metadata
import platform

from kvtierd import __version__
from kvtierd.base import memcache_home
from kvtierd.cli.common import JsonOption, SettingsOption, SocketOption, connect, print_json, print_text
from kvtierd.errors import KvtierError


def version(
    settings: SettingsOption = None, socket: SocketOption = None, as_json: JsonOption = False
) -> None:
    """Show the versions of kvtierctl, the daemon, Python and MemCache.

    JSON: kvtierctl, daemon (null when it cannot be reached), python, memcache_hybrid, memfabric_hybrid (null when
    not in MemCache's own environment; engines may have their own).
    """
    daemon = None
    with contextlib.suppress(KvtierError), connect(settings, socket, any_release=True) as client:
        daemon = client.version().version
    versions = {
        "kvtierctl": __version__,
        "daemon": daemon,
        "python": platform.python_version(),
        "memcache_hybrid": _installed_version("memcache-hybrid"),
        "memfabric_hybrid": _installed_version("memfabric-hybrid"),
    }
    if as_json:
        print_json(versions)
        return
    for name, value in versions.items():
        print_text(f"{name:<17} {value or '-'}")


def _installed_version(distribution: str) -> str | None:
    found = importlib.metadata.distributions(name=distribution, path=[str(memcache_home.SITE_PACKAGES)])
    return next((each.version for each in found), None)
