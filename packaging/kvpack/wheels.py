"""Downloads hash-pinned wheels for the target platform and builds the project's own."""

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

# The oldest C library that MemCache's wheels take. pip refuses a wheel that needs a newer one.
GLIBC = "2.28"
PLATFORMS = {
    arch: (f"manylinux_{GLIBC.replace('.', '_')}_{arch}", f"manylinux2014_{arch}", f"manylinux_2_17_{arch}")
    for arch in ("x86_64", "aarch64")
}
SOURCE_ONLY = frozenset({"sdnotify"})  # pure Python; PyPI has no wheel of it
SOURCE_ONLY_EPOCH = 315532800  # the time in their wheels: 1980, the earliest that a zip file can hold


def target_options(x_y: str, arch: str) -> list[str]:
    """Returns pip's options for a target with this version of Python and this architecture."""
    options = ["--implementation", "cp", "--python-version", x_y, "--abi", f"cp{x_y.replace('.', '')}"]
    options += ["--abi", "abi3", "--abi", "none"]
    return options + [word for name in PLATFORMS[arch] for word in ("--platform", name)]


def download(entries: Mapping[str, str], x_y: str, arch: str, cache: Path) -> list[Path]:
    """Downloads the wheels of these lock entries into ``cache``, unless already there, and returns their paths.

    The wheels of ``SOURCE_ONLY`` are built from source.

    Raises:
        subprocess.CalledProcessError: pip says why, for example a hash that differs.
    """
    key = hashlib.sha256("".join(entries.values()).encode()).hexdigest()[:16]
    directory = cache / f"wheels-{arch}-{x_y}-{key}"
    done = directory / ".complete"
    if not done.exists():
        directory.mkdir(parents=True, exist_ok=True)
        ready = {name: text for name, text in entries.items() if name not in SOURCE_ONLY}
        _run_pip("download", *_write_requirements(ready, directory), "--dest", str(directory), "--only-binary", ":all:",
             *target_options(x_y, arch))  # fmt: skip
        source = {name: text for name, text in entries.items() if name in SOURCE_ONLY}
        if source:
            # pip's cache may hold a wheel that was built at another time, or by other tools.
            options = ["--wheel-dir", str(directory), "--no-build-isolation", "--no-cache-dir"]
            _run_pip("wheel", *_write_requirements(source, directory), *options, epoch=SOURCE_ONLY_EPOCH)
        done.touch()
    return sorted(directory.glob("*.whl"))


def download_unlocked(requirements: Sequence[str], x_y: str, arch: str, cache: Path) -> list[Path]:
    """Downloads these requirements and their dependencies anew, and returns the wheels' paths."""
    directory = cache / f"wheels-{arch}-{x_y}-unlocked"
    shutil.rmtree(directory, ignore_errors=True)
    options = ["--dest", str(directory), "--only-binary", ":all:", *target_options(x_y, arch)]
    _run_pip("download", *options, *requirements)
    return sorted(directory.glob("*.whl"))


def build(projects: Sequence[Path], directory: Path, epoch: int) -> list[Path]:
    """Builds the projects' wheels into ``directory``, and returns all wheels there.

    ``epoch`` is the time written into the wheels, in Unix seconds.
    """
    directory.mkdir(parents=True, exist_ok=True)
    for project in projects:
        _run_pip(
            "wheel",
            "--no-deps",
            "--no-build-isolation",
            "--wheel-dir",
            str(directory),
            str(project),
            epoch=epoch,
        )
    return sorted(directory.glob("*.whl"))


def install(wheels: Sequence[Path], site: Path, x_y: str, arch: str) -> None:
    """Unpacks wheels into a site directory."""
    if wheels:
        # The reference engine's wheel is made for kvtierd's Python, and also goes into MemCache's.
        options = [
            "--ignore-requires-python",
            "--no-deps",
            "--no-index",
            "--no-compile",
            "--only-binary",
            ":all:",
        ]
        _run_pip("install", *options, "--target", str(site), *target_options(x_y, arch), *map(str, wheels))


def _write_requirements(entries: Mapping[str, str], directory: Path) -> list[str]:
    """Writes the entries as a requirements file in ``directory``, and returns pip's options to use that file."""
    file = directory / ("source.txt" if entries.keys() <= SOURCE_ONLY else "binary.txt")
    file.write_text("".join(entries.values()), encoding="utf-8")
    return ["--no-deps", "--require-hashes", "--requirement", str(file)]


def _run_pip(*arguments: str, epoch: int | None = None) -> None:
    """Runs this interpreter's pip, with ``epoch`` as SOURCE_DATE_EPOCH. Raises ``subprocess.CalledProcessError``."""
    environment = dict(os.environ)
    if epoch is not None:
        environment["SOURCE_DATE_EPOCH"] = str(epoch)
    subprocess.run(
        [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments],
        check=True,
        env=environment,
    )
