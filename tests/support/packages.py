"""Packages for the guest: this checkout's, the released ones, and one whose settings file differs."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from kvpack.contents import SETTINGS_FILE
from kvpack.environments import KVTIERD
from kvpack.nfpm import Package, Release, build_package

from kvtierd.base import installer
from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.support.debian import BUILD_SECONDS, build_packages
from tests.support.guest import ROOT, cached, fill_once
from tests.support.releases import RELEASES

NEXT_VERSION, OTHER_VERSION = "99.0.0", "99.1.0"
OTHER_SETTINGS = "# What this version says about its settings.\n"
RELEASED_PYTHON = "3.11"  # which the packages carried up to 0.7.0
BUILDS = ROOT / ".cache" / "test-packages"
NOT_PACKAGED = ("tests", "bench", "plugins/*/tests/*", ".ci", ".github", "Makefile", "CONTRIBUTING.md")


def checkout_release() -> Path:
    """What ``make release`` builds, or the directory that KVTIERD_TEST_DIST names."""
    if named := os.environ.get("KVTIERD_TEST_DIST"):
        return Path(named)
    return _build_once("release", lambda out: build_packages(out, "--complete"))


def next_version() -> Path:
    """This machine's packages under a higher version, or the directory that KVTIERD_TEST_DIST_NEXT names."""
    if named := os.environ.get("KVTIERD_TEST_DIST_NEXT"):
        return Path(named)
    return _build_once("next", lambda out: build(out, "--fast", "--package-version", NEXT_VERSION))


def _build_once(kind: str, fill: Callable[[Path], object]) -> Path:
    """Returns the build that all stages share until a packaged file changes. Removes earlier builds."""
    digest = _digest_sources()
    for earlier in BUILDS.glob("*"):
        if earlier.name != digest:
            shutil.rmtree(earlier, ignore_errors=True)
    return fill_once(BUILDS / digest / kind, fill)


def _digest_sources() -> str:
    exclusions = [f":(exclude){pattern}" for pattern in NOT_PACKAGED]
    list_files = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *exclusions]
    names = subprocess.check_output(list_files, cwd=ROOT, text=True).split("\0")
    digest = hashlib.sha256(sys.version.encode())
    for name in sorted(names):
        if (ROOT / name).is_file():
            digest.update(name.encode() + hashlib.sha256((ROOT / name).read_bytes()).digest())
    return digest.hexdigest()[:12]


def build(out: Path, *arguments: str, source: Path = ROOT, python: str = sys.executable) -> Path:
    """Packages of this machine's architecture."""
    command = [
        python,
        str(source / "packaging/build.py"),
        "--out",
        str(out),
        "--arch",
        os.uname().machine,
    ]
    subprocess.run(
        [*command, *arguments],
        check=True,
        timeout=BUILD_SECONDS,
        env={**os.environ, "PYTHONPATH": str(source)},
    )
    return out


def released(version: str = PREVIOUS_RELEASE, form: str = "deb") -> Path:
    """The packages of a release, built from the history once and kept in the user's cache directory."""
    commit = RELEASES[version]

    def fill(out: Path) -> None:
        archive = subprocess.run(["git", "-C", str(ROOT), "archive", commit], capture_output=True)
        if archive.returncode:
            pytest.skip(f"the released commit {commit} is not in this checkout: git fetch --unshallow")
        with tempfile.TemporaryDirectory(dir=out.parent) as source:
            subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
            # The build reads the dependencies from what is installed, so a release needs its own environment.
            base = installer.find_python(RELEASED_PYTHON, out.parent / f"python-{RELEASED_PYTHON}", print)
            set_up = ["make", "-C", source, ".venv/.packages-ready", "VENV=.venv", f"PYTHON={base}"]
            subprocess.run(set_up, check=True, timeout=900)
            python = f"{source}/.venv/bin/python"
            wheels = str(ROOT / ".cache/packages")
            build(out, "--form", form, "--cache", wheels, "--fast", source=Path(source), python=python)

    return cached(f"packaging/released-{commit}-{RELEASED_PYTHON}-{form}", fill)


def with_other_settings(deb: Path, directory: Path, form: str) -> Path:
    """The package kvtierd once more as a yet higher version, whose settings file differs by one line."""
    root = directory / "root"
    root.mkdir(parents=True)
    subprocess.run(["dpkg-deb", "--raw-extract", str(deb), str(root)], check=True)
    with (root / SETTINGS_FILE["deb"]).open("a") as settings:
        settings.write(OTHER_SETTINGS)
    if form == "deb":
        control = root / "DEBIAN/control"
        control.write_text(re.sub(r"(?m)^Version: .*", f"Version: {OTHER_VERSION}-1", control.read_text()))
        path = directory / f"kvtierd_{OTHER_VERSION}.deb"
        build_it = ["dpkg-deb", "-Znone", "--root-owner-group", "--build", str(root), str(path)]
        subprocess.run(build_it, check=True, capture_output=True)
        return path
    shutil.rmtree(root / "DEBIAN")
    (root / SETTINGS_FILE["deb"]).rename(root / SETTINGS_FILE["rpm"])
    package = Package(
        "kvtierd",
        os.uname().machine,
        "For a test",
        "For a test.",
        with_scripts=True,
        provides=(KVTIERD.feature,),
    )
    release = Release(OTHER_VERSION, "1", 1_700_000_000, "Test <test@example.org>", fast=True)
    return build_package(
        package, release, form, [root], ROOT / "packaging/scripts", directory / "work", directory
    )


if __name__ == "__main__":
    print(checkout_release())
    print(next_version())
