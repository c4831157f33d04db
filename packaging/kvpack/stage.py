"""Stages the Python environment of a package under a root directory.

The bundled interpreter directory is a virtual environment at its final path, /usr/lib/kvtierd. It has its own Python
(``own_python``), or else ``bin/python`` links to the distribution's Python X.Y.
"""

from __future__ import annotations

import gzip
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from kvpack import licences, own_python, wheels
from kvtierd.base.extras import LOCAL_PLUGINS, PACKAGE_PREFIX

HOME = PACKAGE_PREFIX.lstrip("/")
X_Y = f"{sys.version_info.major}.{sys.version_info.minor}"
SITE = f"{HOME}/lib/python{X_Y}/site-packages"
# Where other packages and the administrator put plugins; both may be missing.
PLUGIN_DIRECTORIES = ("/usr/lib/kvtierd/plugins", LOCAL_PLUGINS)
PROGRAMS = {"kvtierctl": "kvtierd.cli", "kvtierd": "kvtierd.daemon"}
LAUNCHER = """\
#!/usr/lib/kvtierd/bin/python -I
import sys
from {module} import main

sys.exit(main())
"""
# Parts of libraries that only their own developers use.
NOT_INSTALLED = ("tests", "_pyinstaller", "conftest.py", "include", "pkgconfig", ".agents")
# Kept whole: MemFabric brings sources that it compiles on the host.
KEPT_WHOLE = ("kvtierd", "memcache_hybrid", "memfabric_hybrid")
SOURCES = frozenset({".c", ".h", ".hpp", ".pyx", ".pxd", ".pxi", ".in", ".cc", ".a", ".pc", ".exe"})
# Only for pip, or with the path of the machine that built it.
NOT_KEPT_OF_METADATA = ("RECORD", "direct_url.json", "REQUESTED", "INSTALLER")


def stage_interpreter(root: Path, arch: str, cache: Path, *, own: bool) -> None:
    """Creates the empty virtual environment under ``root``, the launchers, and their links on PATH.

    With ``own``, bundles a Python; otherwise links to the distribution's.
    """
    home = root / HOME
    (home / "bin").mkdir(parents=True)
    (root / SITE).mkdir(parents=True)
    if own:
        own_python.stage(root, arch, cache)
        _normalize_file_modes(home)
    # With its own Python too: that keeps users' site directories out.
    base = f"{PACKAGE_PREFIX}/bin" if own else "/usr/bin"
    (home / "pyvenv.cfg").write_text(
        f"home = {base}\ninclude-system-site-packages = false\nversion = {X_Y}\n", encoding="ascii"
    )
    (home / "bin" / "python").symlink_to(f"python{X_Y}" if own else f"../../../bin/python{X_Y}")
    (home / "bin" / "python3").symlink_to("python")
    for name, module in PROGRAMS.items():
        program = home / "bin" / name
        program.write_text(LAUNCHER.format(module=module), encoding="ascii")
        program.chmod(0o755)
    _create_symlink(root / "usr/bin/kvtierctl", "../lib/kvtierd/bin/kvtierctl")
    _create_symlink(root / "usr/sbin/kvtierd", "../lib/kvtierd/bin/kvtierd")
    (root / SITE / "kvtierd-plugins.pth").write_text("\n".join(PLUGIN_DIRECTORIES) + "\n", encoding="ascii")


def stage_distributions(root: Path, files: Sequence[Path], arch: str, *, directory: str = "") -> None:
    """Unpacks, cleans and compiles wheels, and adds missing licences.

    Drops the wheels' programs. Raises ``MissingLicenceError`` if no licence text is found for a wheel.

    A ``directory`` is one below site-packages, and gets a .pth file that puts it on the import path.
    """
    site = root / SITE / directory
    if directory:
        write_text(root / SITE / f"{directory}.pth", f"{directory}\n")
    wheels.install(files, site, arch)
    for wheel in files:
        licences.add_texts(wheel, site / f"{licences.dist_info_stem(wheel)}.dist-info/licenses")
    shutil.rmtree(site / "bin", ignore_errors=True)  # programs of libraries: none of them is kvtierd's
    _remove_unneeded_files(site)
    _normalize_file_modes(site)
    library = root / HOME / "lib"  # includes the standard library of a bundled Python
    _compile_bytecode(root, site if directory else library)


def _remove_unneeded_files(site: Path) -> None:
    """Deletes bytecode caches, pip's records and, outside ``KEPT_WHOLE``, tests and files for compiling."""
    for path in sorted(site.rglob("*"), key=lambda p: len(p.parts), reverse=True):
        relative = path.relative_to(site)
        whole = relative.parts[0].startswith(KEPT_WHOLE)
        in_metadata = relative.parts[0].endswith(".dist-info")
        unwanted = not whole and not in_metadata and (path.name in NOT_INSTALLED or path.suffix in SOURCES)
        if unwanted or (in_metadata and path.name in NOT_KEPT_OF_METADATA) or path.name == "__pycache__":
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()


def _normalize_file_modes(site: Path) -> None:
    """Sets mode 0755 on directories and ELF executables, and 0644 on all other files, including scripts."""
    for path in sorted(site.rglob("*")):
        if path.is_symlink():
            continue
        if path.is_dir():
            path.chmod(0o755)
            continue
        with path.open("rb") as stream:
            start = stream.read(4)
        # Only ELF executables keep the execute bit.
        program = start == b"\x7fELF" and ".so" not in path.name and path.stat().st_mode & 0o100
        path.chmod(0o755 if program else 0o644)


def _compile_bytecode(root: Path, directory: Path) -> None:
    """Compiles ``directory`` to unchecked bytecode, since packaging changes the mtimes of the sources.

    ``root`` is only stripped from the source paths that the bytecode records.
    """
    subprocess.run(
        [sys.executable, "-m", "compileall", "-q", "-f", "--invalidation-mode", "unchecked-hash",
         "-s", str(root), "-p", "/", str(directory)],
        check=True,
        env={**os.environ, "PYTHONHASHSEED": "0"},
    )  # fmt: skip


def write_gzip(path: Path, text: str) -> None:
    """Writes a reproducible gzip file, without name and timestamp."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(text.encode(), 9, mtime=0))


def write_text(path: Path, text: str, mode: int = 0o644) -> None:
    """Writes a text file, creating its parent directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    path.chmod(mode)


def _create_symlink(path: Path, target: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)
