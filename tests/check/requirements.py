"""What a stage needs of the machine, and the advice when that is missing."""

import ctypes.util
import os
import shutil
import subprocess
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
# Debian's package for each program and shared library.
PACKAGE_OF_PROGRAM = {
    "ar": "binutils",
    "chromedriver": "chromium-driver",
    "chromium": "chromium",
    "cpio": "cpio",
    "debsig-verify": "debsig-verify",
    "g++": "g++",
    "git": "git",
    "gpg": "gnupg",
    "ip": "iproute2",
    "libibverbs.so": "libibverbs1",
    "lintian": "lintian",
    "mandoc": "mandoc",
    "mmdebstrap": "mmdebstrap",
    "nft": "nftables",
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "qemu-system-aarch64": "qemu-system-arm",
    "rpm": "rpm",
    "rpmlint": "rpmlint",
    "runc": "runc",
    "systemd-analyze": "systemd",
    "systemd-nspawn": "systemd-container",
    "zsh": "zsh",
}


@dataclass(frozen=True)
class Condition:
    """A requirement that no Debian package fulfils."""

    holds: Callable[[], bool]
    advice: str


def _has_history() -> bool:
    if shutil.which("git") is None:
        return True  # the missing program is named instead
    asked = ["git", "-C", str(ROOT), "rev-parse", "--is-shallow-repository"]
    return subprocess.run(asked, capture_output=True, text=True, timeout=60).stdout.strip() == "false"


AS_ROOT = Condition(lambda: os.geteuid() == 0, "needs root")
HISTORY = Condition(_has_history, "needs the releases' commits: clone with git, or git fetch --unshallow")
OUTSIDE_TMP = Condition(
    lambda: not (ROOT.is_relative_to("/tmp") or ROOT.is_relative_to("/var/tmp")),
    "needs a checkout outside /tmp and /var/tmp, which a service's PrivateTmp hides",
)
MICROMAMBA = Condition(lambda: shutil.which("micromamba") is not None, "needs micromamba on PATH")

Requirement = str | Condition  # a string names a program or a shared library


def _is_installed(name: str) -> bool:
    if name.endswith(".so"):
        return ctypes.util.find_library(name.removeprefix("lib").removesuffix(".so")) is not None
    return shutil.which(name) is not None


def find_missing_packages(requirements: Iterable[Requirement]) -> list[str]:
    programs = [program for program in requirements if isinstance(program, str)]
    return sorted({PACKAGE_OF_PROGRAM[program] for program in programs if not _is_installed(program)})


def explain_unmet(requirements: tuple[Requirement, ...]) -> list[str]:
    """Returns a line of advice for the missing packages, and one for each condition that does not hold."""
    advice = [each.advice for each in requirements if isinstance(each, Condition) and not each.holds()]
    if packages := find_missing_packages(requirements):
        advice.insert(0, f"tools are missing: apt-get install {' '.join(packages)}")
    return advice
