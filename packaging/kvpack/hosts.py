"""Says on which systems the result of a build will install."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from typing import NamedTuple

from packaging.version import Version

from kvpack import own_python, wheels

MICROMAMBA_PAGE = "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"


class HostSystem(NamedTuple):
    """A distribution as it comes: its package format, and the versions of its python3 and its glibc."""

    name: str
    form: str
    python: str
    glibc: str


SYSTEMS = (
    HostSystem("Debian 11", "deb", "3.9", "2.31"),
    HostSystem("Debian 12", "deb", "3.11", "2.36"),
    HostSystem("Debian 13", "deb", "3.13", "2.41"),
    HostSystem("Ubuntu 22.04", "deb", "3.10", "2.35"),
    HostSystem("Ubuntu 24.04", "deb", "3.12", "2.39"),
    HostSystem("openEuler 22.03", "rpm", "3.9", "2.34"),
    HostSystem("openEuler 24.03", "rpm", "3.11", "2.38"),
    HostSystem("Kylin V10", "rpm", "3.7", "2.28"),
)


def why_not_own_python(python: str, *, wants_host_python: bool) -> str | None:
    """Returns the steps that a build run by Python X.Y needs in order to bundle a Python; ``None`` if none."""
    steps = []
    if wants_host_python:
        steps.append("leave out --host-python")
    if python != own_python.X_Y:
        steps.append(f"run make without PYTHON=, so that Python {own_python.X_Y} builds them")
    if shutil.which("micromamba") is None:
        steps.append(f"put micromamba on PATH ({MICROMAMBA_PAGE})")
    if not steps:
        return None
    return f"For packages that carry their own Python, {', and '.join(steps)}."


def describe_hosts(
    architectures: Sequence[str], forms: Sequence[str], python: str, *, has_own_python: bool
) -> str:
    """Returns a text that says what the packages need of a host, and which usual systems have that."""
    lines = [f"These packages are for {' and '.join(architectures)} with glibc {wheels.GLIBC} or later."]
    if has_own_python:
        lines.append(f"They carry their own Python {python}.")
    else:
        lines.append(f"They have no Python: they install only where the distribution has Python {python}.")
    needed_python = None if has_own_python else python
    reasons = {system.name: _why_not_install(system, forms, needed_python) for system in SYSTEMS}
    suited = [name for name, reason in reasons.items() if reason is None]
    if suited:
        lines.append(f"  - For {', '.join(suited)}")
    lines += [f"  - Not for {name}, which {reason}" for name, reason in reasons.items() if reason]
    return "\n".join(lines)


def _why_not_install(system: HostSystem, forms: Sequence[str], needed_python: str | None) -> str | None:
    reasons = []
    if Version(system.glibc) < Version(wheels.GLIBC):
        reasons.append(f"has glibc {system.glibc}")
    if needed_python not in (None, system.python):
        reasons.append(f"comes with Python {system.python}")
    if system.form not in forms:
        reasons.append(f"needs a build with --form {system.form}")
    return " and ".join(reasons) or None
