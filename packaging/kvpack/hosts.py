"""Says on which systems the result of a build will install."""

from collections.abc import Sequence
from typing import NamedTuple

from packaging.version import Version

from kvpack import wheels


class HostSystem(NamedTuple):
    """A distribution as it comes: its package format, and the version of its glibc."""

    name: str
    form: str
    glibc: str


SYSTEMS = (
    HostSystem("Debian 11", "deb", "2.31"),
    HostSystem("Debian 12", "deb", "2.36"),
    HostSystem("Debian 13", "deb", "2.41"),
    HostSystem("Ubuntu 22.04", "deb", "2.35"),
    HostSystem("Ubuntu 24.04", "deb", "2.39"),
    HostSystem("openEuler 22.03", "rpm", "2.34"),
    HostSystem("openEuler 24.03", "rpm", "2.38"),
    HostSystem("Kylin V10", "rpm", "2.28"),
)


def describe_hosts(architectures: Sequence[str], forms: Sequence[str]) -> str:
    """Returns a text that says what the packages need of a host, and which usual systems have that."""
    lines = [f"These packages are for {' and '.join(architectures)} with glibc {wheels.GLIBC} or later."]
    lines.append("They need no Python on the host.")
    reasons = {system.name: _why_not_install(system, forms) for system in SYSTEMS}
    suited = [name for name, reason in reasons.items() if reason is None]
    if suited:
        lines.append(f"  - For {', '.join(suited)}")
    lines += [f"  - Not for {name}, which {reason}" for name, reason in reasons.items() if reason]
    return "\n".join(lines)


def _why_not_install(system: HostSystem, forms: Sequence[str]) -> str | None:
    reasons = []
    if Version(system.glibc) < Version(wheels.GLIBC):
        reasons.append(f"has glibc {system.glibc}")
    if system.form not in forms:
        reasons.append(f"needs a build with --form {system.form}")
    return " and ".join(reasons) or None
