"""Adds to the packages what a release for hosts without internet needs: wheels and checksums."""

from __future__ import annotations

import hashlib
import importlib.metadata
import shutil
from collections.abc import Sequence
from pathlib import Path

from kvpack import closure, wheels

CHECKSUMS = "SHA256SUMS"


def collect_wheels(source: Path, architectures: Sequence[str], out: Path, cache: Path, epoch: int) -> None:
    """Puts kvtierd, its plugins and the libraries of all extras into ``out``, for this version of Python.

    The architectures share the directory, since pip chooses by a wheel's name.
    """
    plugins = [source / "plugins" / name for name in sorted(closure.OURS - {"kvtierd"})]
    wheels.build([source, *plugins], out, epoch)
    extras = frozenset(importlib.metadata.metadata("kvtierd").get_all("Provides-Extra", []))
    libraries = closure.locked(source / "requirements.lock", closure.closure(closure.OURS, extras=extras))
    for arch in architectures:
        for wheel in wheels.download(libraries, arch, cache):
            shutil.copyfile(wheel, out / wheel.name)


def write_checksums(directory: Path) -> None:
    """Lists every file below ``directory`` in the form that ``sha256sum --check`` reads there."""
    lines = []
    for path in sorted(filter(Path.is_file, directory.rglob("*"))):
        with path.open("rb") as stream:
            digest = hashlib.file_digest(stream, "sha256").hexdigest()
        lines.append(f"{digest}  {path.relative_to(directory)}\n")
    (directory / CHECKSUMS).write_text("".join(lines), encoding="utf-8")
