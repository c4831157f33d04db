"""Builds the emulated driver with the system's C compiler, once per source, machine and cache directory.

The result is a directory that MemCache takes for an Ascend installation::

    <cache_dir>/ascend-driver-<hash>-<machine>/
        lib64/libascendcl.so, libascend_hal.so, libra.so, libtsdclient.so, libhccl.so   (one file, five names)
        driver/version.info
        libkvtierd_redirect.so   (preloaded into the units: see ``launch``)

Building is atomic: the directory appears complete under its final name or not at all, and processes that
build at the same time all get a good one.
"""

import contextlib
import dataclasses
import hashlib
import os
import platform
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from importlib import resources
from pathlib import Path

from kvtierd.emulator import REDIRECT_LIBRARY
from kvtierd.errors import EmulatorError

LIBRARY_NAMES = ("libascendcl.so", "libascend_hal.so", "libra.so", "libtsdclient.so", "libhccl.so")
"""What MemFabric 1.x opens, found by its error messages when one is missing. They are hard links of one file,
so that the loader maps a single instance and all names share its state."""

VERSION_INFO = "Innerversion=V100R001C23SPC005B219\n"
"""The content of driver/version.info: MemFabric parses it and picks the symbols it looks up by it."""

_DRIVER_SOURCES = ("ascend_driver.c", "ascend_rdma.c")
_REDIRECT_SOURCE = "redirect.c"
_SOURCE_NAMES = ("ascend_driver.h", "delays.h", *_DRIVER_SOURCES, _REDIRECT_SOURCE)
_DIGEST_FILE = "library.sha256"
_FLAGS = ("-std=gnu11", "-O2", "-shared", "-fPIC", "-fvisibility=hidden", "-Wall", "-pthread")
_BUILD_TIMEOUT_SECONDS = 600.0  # it takes a second; this only ends a compiler that hangs
_MAX_OUTPUT_CHARS = 4000


@dataclasses.dataclass(frozen=True, slots=True)
class EmulatedDriver:
    """A built driver. ``home`` is both ASCEND_HOME_PATH and the driver's installation path."""

    home: Path

    @property
    def library_dir(self) -> Path:
        """Where the libraries are; belongs into LD_LIBRARY_PATH."""
        return self.home / "lib64"

    def env(self) -> dict[str, str]:
        """Returns the variables that a unit needs to find the driver."""
        return {"ASCEND_HOME_PATH": str(self.home), "LD_LIBRARY_PATH": str(self.library_dir)}


def locate_driver(cache_dir: Path) -> EmulatedDriver:
    """Returns the driver for this machine in ``cache_dir``, without building it or checking that it exists."""
    return EmulatedDriver(
        cache_dir.absolute() / driver_directory_name(b"".join(map(_read_packaged_source, _SOURCE_NAMES)))
    )


def _read_packaged_source(name: str) -> bytes:
    return resources.files(__package__).joinpath(name).read_bytes()


def ensure_driver(cache_dir: Path) -> EmulatedDriver:
    """Returns the emulated driver for this machine, and builds it first unless ``cache_dir`` has an intact copy.

    Raises:
        EmulatorError: No compiler (``emulator.no-compiler``), it failed (``emulator.compile``), or the
            cache directory cannot be written (``emulator.cache``).
    """
    driver = locate_driver(cache_dir)
    home = driver.home
    if _is_intact(home):
        return driver
    compiler = _find_compiler()
    try:
        cache_dir.mkdir(parents=True, exist_ok=True)
        building = Path(tempfile.mkdtemp(prefix=".building-", dir=cache_dir))
    except OSError as error:
        raise _cache_error(cache_dir, error) from error
    try:
        _build_into(building, compiler)
        if not _is_intact(home):
            shutil.rmtree(home, ignore_errors=True)
        _publish(building, home)
    except OSError as error:
        raise _cache_error(cache_dir, error) from error
    finally:
        shutil.rmtree(building, ignore_errors=True)
    return EmulatedDriver(home)


def driver_directory_name(source: bytes) -> str:
    """Returns the name of the driver's cache directory, from a hash of source and build options, and the machine."""
    recipe = "\0".join((*_FLAGS, *LIBRARY_NAMES, VERSION_INFO)).encode()
    return f"ascend-driver-{hashlib.sha256(source + recipe).hexdigest()[:16]}-{platform.machine()}"


def _find_compiler() -> list[str]:
    """Returns the compiler's argv: $CC (which may have options, as make allows) or the first of cc and gcc.

    Raises ``EmulatorError`` if there is none.
    """
    named = os.environ.get("CC", "").strip()
    try:
        candidates = [shlex.split(named)] if named else [["cc"], ["gcc"]]
    except ValueError as error:
        raise EmulatorError(
            f"$CC is not a command line: {named!r}",
            why=str(error),
            hint="correct the quoting in CC, or unset it",
            code="emulator.no-compiler",
        ) from None
    for argv in candidates:
        if argv and shutil.which(argv[0]):
            return argv
    tried = " and ".join(repr(argv[0]) for argv in candidates if argv)
    raise EmulatorError(
        f"no C compiler to build the emulated Ascend driver with: tried {tried}",
        why="$CC names it" if named else "neither is in PATH",
        hint="install gcc (Debian: apt install gcc; openEuler: dnf install gcc) or set CC to a C compiler",
        code="emulator.no-compiler",
    )


def _compile_library(compiler: list[str], sources: Iterable[Path], library: Path) -> None:
    """Compiles C sources into a shared library. Raises ``EmulatorError``."""
    # Before glibc 2.34, dlsym is in a library of its own.
    argv = [*compiler, *_FLAGS, "-o", str(library), *map(str, sources), "-ldl"]
    try:
        result = subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=_BUILD_TIMEOUT_SECONDS, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise EmulatorError(
            f"the C compiler did not finish within {_BUILD_TIMEOUT_SECONDS:.0f} s",
            why=shlex.join(argv),
            hint="run that command by hand",
            code="emulator.compile",
        ) from error
    except OSError as error:
        raise EmulatorError(
            f"cannot run the C compiler {compiler[0]!r}: {error.strerror}",
            hint="set CC to a C compiler that runs",
            code="emulator.compile",
        ) from error
    if result.returncode != 0 or not library.is_file():
        output = (result.stderr + result.stdout).decode(errors="replace").strip()[:_MAX_OUTPUT_CHARS]
        raise EmulatorError(
            f"the C compiler failed on the emulated Ascend driver (exit {result.returncode})",
            why=output or "it printed nothing and wrote no library",
            hint=f"check the compiler: {shlex.join(argv[: len(compiler)])} --version",
            code="emulator.compile",
        )
    library.chmod(0o755)


def _build_into(directory: Path, compiler: list[str]) -> None:
    """Builds the driver in ``directory`` (libraries, version file and digest), and syncs it to disk."""
    libraries = directory / "lib64"
    libraries.mkdir()
    for name in _SOURCE_NAMES:
        (directory / name).write_bytes(_read_packaged_source(name))
    first = libraries / LIBRARY_NAMES[0]
    redirect = directory / REDIRECT_LIBRARY
    _compile_library(compiler, [directory / name for name in _DRIVER_SOURCES], first)
    _compile_library(compiler, [directory / _REDIRECT_SOURCE], redirect)
    for name in LIBRARY_NAMES[1:]:
        os.link(first, libraries / name)
    version = directory / "driver" / "version.info"
    version.parent.mkdir()
    version.write_text(VERSION_INFO, encoding="ascii")
    # mkdtemp makes the directory private; units of other users read it.
    for path in (directory, libraries, version.parent):
        path.chmod(0o755)
    digest = directory / _DIGEST_FILE
    digest.write_text(_libraries_digest(directory), encoding="ascii")
    for file in (version, digest):
        file.chmod(0o644)
    _fsync_paths((first, redirect, version, digest, libraries, version.parent, directory))


def _libraries_digest(home: Path) -> str:
    """Returns the SHA-256 of the driver's library and the redirect library, in hex."""
    libraries = (home / "lib64" / LIBRARY_NAMES[0], home / REDIRECT_LIBRARY)
    return hashlib.sha256(b"".join(library.read_bytes() for library in libraries)).hexdigest()


def _is_intact(home: Path) -> bool:
    """Returns whether the libraries exist and match their saved digest.

    A power cut can leave them empty, and the pool would then hang.
    """
    try:
        return _libraries_digest(home) == (home / _DIGEST_FILE).read_text(encoding="ascii")
    except OSError, UnicodeDecodeError:
        return False


def _publish(building: Path, home: Path) -> None:
    """Renames the finished directory to ``home``. If another process was faster, that result stays."""
    try:
        building.rename(home)
    except OSError:
        if not home.is_dir():
            raise
    else:
        _fsync_paths((home.parent,))


def _fsync_paths(paths: Iterable[Path]) -> None:
    """Syncs each file or directory. A failed sync is ignored, but a path that cannot be opened raises ``OSError``."""
    for path in paths:
        handle = os.open(path, os.O_RDONLY)
        try:
            # Some file systems refuse to sync a directory; there is nothing better to do then.
            with contextlib.suppress(OSError):
                os.fsync(handle)
        finally:
            os.close(handle)


def _cache_error(cache_dir: Path, error: OSError) -> EmulatorError:
    return EmulatorError(
        f"cannot write the emulated Ascend driver to {cache_dir}: {error.strerror or error}",
        hint="choose a cache directory that this user may write",
        code="emulator.cache",
    )
